//! Why an archive cannot be read or written.

use std::error::Error as StdError;

use crate::seal::DecryptionError;

/// The reason in the error for a call that timed out.
pub(crate) const NO_ANSWER: &str = "the store did not answer in time";
/// Maximum number of characters of a store's reason. A proxy may answer with a whole web page.
const MAX_REASON_CHARS: usize = 600;

/// Why an archive cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location cannot hold an archive, or its settings are incomplete.
    #[error("{0}")]
    Config(String),
    /// Nothing was ever written to the location.
    #[error("there is no archive in {0}")]
    NoArchive(String),
    /// The object store refused a request, or did not answer.
    #[error("could not {action}: {reason}{}", kind.advice())]
    Store {
        /// The action that failed, with the object's path.
        action: String,
        /// The reason, as the store gave it.
        reason: String,
        /// What the reason means.
        kind: Failure,
    },
    /// S3 has named this region for the bucket, and the request went to another one.
    #[error(
        "the bucket is in the region {0}: set AWS_REGION to that, and AWS_ENDPOINT_URL if there is one"
    )]
    OtherRegion(String),
    /// An object does not hold what was written to it.
    #[error(
        "{path} is damaged: {problem}. Copy it back from another copy of the archive, if there is one"
    )]
    Damaged {
        /// The path of the object.
        path: String,
        /// What is wrong with its content.
        problem: String,
    },
    /// A file of this machine could not be read or written.
    #[error("{0}")]
    File(#[from] std::io::Error),
    /// An object is encrypted, and there is no key.
    #[error("{0} is encrypted: give the key that it was written with, by --encryption-key-file")]
    KeyMissing(String),
    /// There is no key, and the archive has encrypted backups.
    #[error(
        "{0} has encrypted backups, and this one would not be encrypted: give the key by --encryption-key-file. To stop encrypting, give --allow-unencrypted"
    )]
    Unencrypted(String),
    /// There is no key, and the bucket has no archive yet.
    #[error(
        "a new archive in {0} would hold all values and password hashes in clear text. Make a key with 'openssl rand -base64 32', and give it by --encryption-key-file or spec.backup.encryptionKeySecretRef. Or choose clear text with --allow-unencrypted or spec.backup.allowUnencrypted"
    )]
    NewUnencrypted(String),
    /// An object was encrypted with another key, or was modified after it was encrypted.
    #[error(
        "{0} cannot be decrypted with this key: give the key that it was written with, by --former-encryption-key-file. If the key is correct, the object is damaged"
    )]
    WrongKey(String),
    /// The archive was written by a newer version.
    #[error(
        "the archive has the format {0}, which this version does not know: use the version of cairn that wrote it"
    )]
    NewerFormat(String),
}

/// Why a request to a store has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The object does not exist.
    Missing,
    /// The store knows the user, and its policy forbids the request.
    Denied,
    /// Any other reason.
    Other,
}

impl Failure {
    fn advice(self) -> &'static str {
        match self {
            Self::Denied => {
                ". Check the credentials, and that they may read, write and list there: 'cairn backup check' names what is missing"
            }
            Self::Missing | Self::Other => "",
        }
    }
}

/// A source of credentials has failed, so no request was sent to the store.
#[derive(Debug, thiserror::Error)]
#[error("got no credentials from {name}: {reason}")]
pub(crate) struct NoCredentials {
    pub name: String,
    pub reason: String,
}

impl Error {
    /// Converts an error of `object_store` into one with a short reason. `action` is the action that failed.
    pub(crate) fn store(action: String, error: &object_store::Error) -> Self {
        if let Some(Self::OtherRegion(region)) = find_cause(error) {
            return Self::OtherRegion(region.clone());
        }
        // This reads the XML of the response, because for a listing `object_store` reports only a generic error.
        let text = innermost_reason(error);
        let kind = match xml_element(&text, "Code") {
            Some("AccessDenied" | "AuthorizationPermissionMismatch") => Failure::Denied,
            // A missing bucket or upload also has status 404, but does not prove that the object is missing. Azure
            // sends ResourceNotFound where it hides whether something exists.
            Some("NoSuchBucket" | "NoSuchUpload" | "ContainerNotFound" | "ResourceNotFound") => {
                Failure::Other
            }
            // The results of a bulk delete have no XML, at Amazon and at Azure.
            None if ["(code: AccessDenied)", "(code: 403)"]
                .iter()
                .any(|code| text.contains(code)) =>
            {
                Failure::Denied
            }
            _ if matches!(error, object_store::Error::NotFound { .. }) => Failure::Missing,
            _ => Failure::Other,
        };
        if kind == Failure::Missing {
            return Self::missing(action);
        }
        Self::Store {
            action,
            reason: reason_of(error),
            kind,
        }
    }

    /// The error for an object that does not exist.
    pub(crate) fn missing(action: String) -> Self {
        Self::Store {
            action,
            reason: "it does not exist".to_owned(),
            kind: Failure::Missing,
        }
    }

    /// The error for an object whose content cannot be decrypted or decompressed.
    pub(crate) fn content(path: &str, error: &std::io::Error) -> Self {
        if error
            .get_ref()
            .is_some_and(|cause| cause.is::<DecryptionError>())
        {
            Self::WrongKey(path.to_owned())
        } else {
            Self::Damaged {
                path: path.to_owned(),
                problem: error.to_string(),
            }
        }
    }

    /// The error for a store that did not answer in time.
    pub(crate) fn timeout(action: String) -> Self {
        Self::Store {
            action,
            reason: NO_ANSWER.to_owned(),
            kind: Failure::Other,
        }
    }

    /// Whether an object does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(
            self,
            Self::Store {
                kind: Failure::Missing,
                ..
            }
        )
    }

    /// Whether the store's policy forbids the request.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(
            self,
            Self::Store {
                kind: Failure::Denied,
                ..
            }
        )
    }

    /// The message without the action and the advice.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Store { reason, .. } => reason.clone(),
            other => other.to_string(),
        }
    }

    /// Whether an object is missing or damaged. A failed decryption counts, because a wrong key and a modified object
    /// look the same.
    pub fn is_damage(&self) -> bool {
        self.is_missing() || matches!(self, Self::Damaged { .. } | Self::WrongKey(_))
    }

    /// Whether the error is from the object store, so a retry may succeed. That includes a missing object.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Store { .. })
    }
}

/// Why a call has failed, in one short line.
pub(crate) fn reason_of(error: &object_store::Error) -> String {
    if let Some(cause) = find_cause::<NoCredentials>(error) {
        return cause.to_string();
    }
    let text = innermost_reason(error);
    extract_xml_error(&text).unwrap_or_else(|| {
        // Drop the part before " - ", which only repeats the request, and the name of the library's module.
        let (_, reason) = text
            .split_once(" - ")
            .or_else(|| text.strip_prefix("Generic ")?.split_once(" error: "))
            .unwrap_or(("", &text));
        shorten(reason)
    })
}

/// The first cause of an error that has this type.
pub(crate) fn find_cause<'a, T: StdError + 'static>(
    error: &'a (dyn StdError + 'static),
) -> Option<&'a T> {
    std::iter::successors(Some(error), |&error| error.source())
        .find_map(|error| error.downcast_ref())
}

/// The content of the first XML element with this name, unless it is empty.
fn xml_element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    let (content, _) = rest.split_once(&format!("</{name}>"))?;
    Some(content).filter(|content| !content.is_empty())
}

/// Extracts the store's message and code from a text that also has the whole request and the store's XML.
fn extract_xml_error(text: &str) -> Option<String> {
    let code = shorten(xml_element(text, "Code")?);
    // Azure's message speaks of headers, and its details change with each request.
    if code == "AuthenticationFailed" {
        return Some(format!(
            "the key is wrong, or the signature is invalid or has expired ({code})"
        ));
    }
    // Google names the missing permission only in the details.
    let Some(message) = xml_element(text, "Details").or_else(|| xml_element(text, "Message"))
    else {
        return Some(code);
    };
    // Azure adds the request's ID and time, with which a lasting problem would look new each time.
    let (message, _) = message.split_once("\nRequestId:").unwrap_or((message, ""));
    let entities = [
        ("&quot;", "\""),
        ("&#34;", "\""),
        ("&apos;", "'"),
        ("&#39;", "'"),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ];
    let unescape = |text: String, (entity, plain)| text.replace(entity, plain);
    let message = entities.into_iter().fold(shorten(message), unescape);
    Some(format!("{message} ({code})"))
}

/// Reduces the object store's error message to one line of at most `MAX_REASON_CHARS`.
fn shorten(text: &str) -> String {
    text.trim()
        .chars()
        .take(MAX_REASON_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// The message of the deepest cause of an error. A cause is skipped if the error that wraps it already quotes it.
fn innermost_reason(error: &dyn StdError) -> String {
    let mut texts = vec![error.to_string()];
    let mut source = error.source();
    while let Some(cause) = source {
        texts.push(cause.to_string());
        source = cause.source();
    }
    texts.dedup_by(|inner, outer| outer.contains(inner.as_str()));
    texts.pop().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error for a response with this status and body, as `object_store` wraps it.
    fn store_error(status: u16, body: &str) -> Error {
        let text = format!("Error performing PUT http://127.0.0.1:1/b/o in 7ms - {status}: {body}");
        let path = "o".to_owned();
        let source = text.into();
        let error = match status {
            403 => object_store::Error::PermissionDenied { path, source },
            404 => object_store::Error::NotFound { path, source },
            _ => object_store::Error::Generic {
                store: "S3",
                source,
            },
        };
        Error::store("write o".to_owned(), &error)
    }

    #[test]
    fn store_errors_show_code_and_message() {
        // Only the start of each message is compared. "o" is the name of the object.
        for (status, code, message, expected) in [
            (
                403,
                "RequestTimeTooSkewed",
                "Skewed.",
                "Skewed. (RequestTimeTooSkewed)",
            ),
            (
                403,
                "AccessDenied",
                "no &quot;kms&quot;",
                "no \"kms\" (AccessDenied). Check",
            ),
            (403, "AccessDenied", "", "AccessDenied. Check"),
            (
                404,
                "NoSuchBucket",
                "No bucket.",
                "No bucket. (NoSuchBucket)",
            ),
            (404, "NoSuchKey", "No key.", "it does not exist"),
            (
                404,
                "ContainerNotFound",
                "None.\nRequestId:1\nTime:2",
                "None. (ContainerNotFound)",
            ),
            (
                403,
                "AuthorizationPermissionMismatch",
                "No.",
                "No. (AuthorizationPermissionMismatch). Check",
            ),
            (
                403,
                "AccessDenied",
                "No.</Message><Details>x lacks y</Details><Message>",
                "x lacks y (AccessDenied). Check",
            ),
            (503, "SlowDown", "Later.", "Later. (SlowDown)"),
        ] {
            let xml = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
            let error = store_error(status, &xml);
            let expected = format!("could not write o: {expected}");
            assert!(error.to_string().starts_with(&expected), "{error}");
            assert_eq!(error.is_damage(), code == "NoSuchKey", "{error}");
        }

        assert!(store_error(404, "").is_missing());
        // A proxy's long web page is shortened to one line.
        let message = store_error(403, &"Blocked - ask\n".repeat(1000)).to_string();
        assert!(
            message.starts_with("could not write o: 403: Blocked - ask Blocked"),
            "{message}"
        );
        assert!(message.len() < 2 * MAX_REASON_CHARS);
    }
}
