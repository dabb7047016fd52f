//! Handshake errors with the texts of Go's library. etcd logs these texts, and users search for them.

use std::{cell::Cell, error::Error, io};

use rustls::{AlertDescription, Error as TlsError, InvalidMessage, PeerIncompatible};
use x509::X509;

/// An error that can cross task boundaries.
pub(crate) type BoxError = Box<dyn Error + Send + Sync>;

/// A rejected certificate, and the reason for rejecting it.
struct Rejection {
    reason: String,
    certificate: Option<X509>,
}

tokio::task_local! {
    /// Carries a rejection from the certificate verifier to the task that runs the handshake.
    static REJECTION: Cell<Option<Rejection>>;
}

/// Records why a certificate is rejected. The TLS library's error kinds select the alert and cannot carry a reason, so
/// the verifier passes the reason through a task-local.
pub(crate) fn record_rejection(reason: String, certificate: Option<X509>) {
    let rejection = Rejection {
        reason,
        certificate,
    };
    // Outside of `capture_rejection` there is no slot, and the reason is not needed.
    let _ = REJECTION.try_with(|slot| slot.set(Some(rejection)));
}

/// Runs a handshake, and replaces its error by the text that Go would log.
///
/// # Errors
/// The handshake's errors.
pub async fn with_go_errors<T, E: Into<BoxError>>(
    handshake: impl Future<Output = Result<T, E>>,
) -> Result<T, BoxError> {
    capture_rejection(handshake)
        .await
        .map_err(|(error, _)| error)
}

/// Like [`with_go_errors`], and also returns the peer's certificate if it was rejected.
pub(crate) async fn capture_rejection<T, E: Into<BoxError>>(
    handshake: impl Future<Output = Result<T, E>>,
) -> Result<T, (BoxError, Option<X509>)> {
    // During the handshake, the certificate verifier fills `REJECTION` through `record_rejection`.
    let handshake_with_rejection = async {
        let result = handshake.await;
        (result, REJECTION.with(Cell::take))
    };
    let (result, rejection) = REJECTION
        .scope(Cell::default(), handshake_with_rejection)
        .await;
    // Prefer the verifier's own reason. Otherwise translate the TLS library's error, if there is one.
    result.map_err(|error| match rejection {
        Some(rejection) => (rejection.reason.into(), rejection.certificate),
        None => {
            let error = error.into();
            let go_text = find_tls_error(error.as_ref()).map(go_error_text);
            (go_text.map_or(error, BoxError::from), None)
        }
    })
}

/// Finds the TLS library's error in a chain of wrapped errors.
fn find_tls_error<'a>(mut error: &'a (dyn Error + 'static)) -> Option<&'a TlsError> {
    loop {
        if let Some(tls_error) = error.downcast_ref::<TlsError>() {
            return Some(tls_error);
        }
        // For an `io::Error` that wraps an error, `source` skips the wrapped one.
        let wrapped = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        error = match wrapped {
            Some(wrapped) => wrapped,
            None => error.source()?,
        };
    }
}

/// Whether an I/O error means that the connection closed during the handshake.
pub(crate) fn is_unexpected_eof(error: &(dyn Error + 'static)) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == io::ErrorKind::UnexpectedEof)
}

fn go_error_text(error: &TlsError) -> String {
    match error {
        TlsError::AlertReceived(alert) => format!("remote error: tls: {}", alert_text(*alert)),
        // This error occurs when a client rejects the server's certificate and sends its alert before keys are agreed.
        TlsError::DecryptError => "local error: tls: bad record MAC".to_owned(),
        TlsError::NoCertificatesPresented => "tls: client didn't provide a certificate".to_owned(),
        TlsError::InvalidMessage(
            InvalidMessage::InvalidContentType
            | InvalidMessage::UnknownProtocolVersion
            | InvalidMessage::MessageTooLarge,
        ) => "tls: first record does not look like a TLS handshake".to_owned(),
        TlsError::PeerIncompatible(reason) => match reason {
            PeerIncompatible::NoCipherSuitesInCommon => {
                "tls: no cipher suite supported by both client and server".to_owned()
            }
            // Clients of TLS 1.1 and older do not send the signature algorithms extension.
            PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled
            | PeerIncompatible::SupportedVersionsExtensionRequired => {
                "tls: client offered only unsupported versions".to_owned()
            }
            PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig => {
                "tls: server selected unsupported protocol version".to_owned()
            }
            _ => format!("tls: {error}"),
        },
        _ => format!("tls: {error}"),
    }
}

/// Go's name of an alert.
fn alert_text(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::CloseNotify => "close notify",
        AlertDescription::UnexpectedMessage => "unexpected message",
        AlertDescription::BadRecordMac => "bad record MAC",
        AlertDescription::RecordOverflow => "record overflow",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::IllegalParameter => "illegal parameter",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InsufficientSecurity => "insufficient security level",
        AlertDescription::InternalError => "internal error",
        AlertDescription::InappropriateFallback => "inappropriate fallback",
        AlertDescription::UserCanceled => "user canceled",
        AlertDescription::NoRenegotiation => "no renegotiation",
        AlertDescription::MissingExtension => "missing extension",
        AlertDescription::UnsupportedExtension => "unsupported extension",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        other => return format!("alert({})", u8::from(other)),
    };
    text.to_owned()
}
