//! Logins with the tokens of OIDC issuers. The crate `oidc` verifies a token, and this file matches it to an etcd user.
//!
//! Each member verifies tokens on its own. Raft entries hold only the user's name and the auth revision, as for any
//! user, so etcd members can apply them.

use std::sync::Arc;

use api::Backend;
use metrics::Text;
use oidc::{IssuerStatus, Reason, Refusal, Verifier};
use proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse, ResponseHeader};
use state::{AuthInfo, AuthReply, Error};

use super::backend::NodeBackend;

/// The folder that caches each issuer's most recently fetched keys. It is beside `member`, which has etcd's layout.
const KEY_FOLDER: &str = "oidc-keys";

/// Reads `--cairn-oidc-file`, if it is set.
///
/// # Errors
/// The file is unreadable or invalid.
pub(super) fn open(config: &config::Config) -> Result<Option<Arc<Verifier>>, oidc::Error> {
    let open_verifier = |path| Verifier::open(path, Some(config.data_dir.join(KEY_FOLDER)));
    config.oidc_file.as_deref().map(open_verifier).transpose()
}

impl NodeBackend {
    /// The user of a token, at the current auth revision.
    pub(super) async fn oidc_user(
        &self,
        verifier: &Verifier,
        token: &str,
    ) -> Result<AuthInfo, Refusal> {
        let name = verifier.verify(token).await?;
        if let Ok(user) = self.passwordless_user(&name) {
            return Ok(user);
        }
        // The user may just have been added through another member. Without a quorum, the local state decides.
        let _ = self.wait_linearizable().await;
        self.passwordless_user(&name)
    }

    /// Finds the etcd user for a token's name. Only a user without a password qualifies: one with a password belongs to
    /// the holder of that password, even if its name has an issuer's prefix.
    fn passwordless_user(&self, name: &str) -> Result<AuthInfo, Refusal> {
        let published = self.shared().published.load();
        let problem = match published.auth.password_of(name) {
            // A user without a password is the good case. If authentication was just disabled, the name has no effect.
            Err(Error::NoPasswordUser | Error::AuthNotEnabled) => {
                return Ok(AuthInfo {
                    username: name.to_owned(),
                    revision: published.auth.revision(),
                });
            }
            Ok(_) => "has a password: delete it, and add it again",
            Err(_) => "does not exist: add it",
        };
        Err(Reason::User.because(format!(
            "its user {name:?} {problem} with cairn user add --no-password"
        )))
    }

    /// Answers `Authenticate` with an OIDC token as the password. The reply is that same token, so its expiry time
    /// stays the same, and no raft entry is needed.
    pub(super) async fn authenticate_by_token(
        &self,
        verifier: &Verifier,
        request: AuthenticateRequest,
    ) -> Result<AuthReply, Error> {
        let token = request.password;
        let user = self
            .oidc_user(verifier, &token)
            .await
            .and_then(|user| {
                if user.username == request.name {
                    return Ok(user);
                }
                let token_user = user.username;
                let problem = format!(
                    "it was sent as the password of another user: log in as {token_user:?}"
                );
                Err(Reason::User.because(problem))
            })
            .map_err(|refusal| {
                verifier.report(&token, &refusal);
                Error::AuthFailed
            })?;
        let response = AuthenticateResponse {
            header: Some(ResponseHeader {
                revision: self.shared().published.load().view.revision(),
                ..ResponseHeader::default()
            }),
            token,
        };
        Ok(AuthReply::Authenticated(response, user.revision))
    }
}

/// Writes the metrics of OIDC. A member without it has none.
pub(super) fn write_metrics(verifier: Option<&Arc<Verifier>>, text: &mut Text) {
    let Some(status) = verifier.map(|verifier| verifier.status()) else {
        return;
    };
    text.counter(
        "cairn_oidc_tokens_verified_total",
        "OIDC tokens that passed a full check. A cached token needs none.",
        status.verified as f64,
    );

    let refused_metric = "cairn_oidc_tokens_refused_total";
    text.family(refused_metric, "counter", "Failed checks of OIDC tokens.");
    for (reason, count) in status.refused {
        let label = format!("reason=\"{}\"", reason.label());
        text.value(refused_metric, &label, count as f64);
    }

    text.gauge(
        "cairn_oidc_reload_failing",
        "Whether the OIDC file that is there now cannot be used. 1 if so, 0 otherwise.",
        f64::from(u8::from(status.is_reload_failing)),
    );

    let mut write_per_issuer = |name, kind, help, value: fn(&IssuerStatus) -> f64| {
        text.family(name, kind, help);
        for issuer in &status.issuers {
            text.value(name, &format!("issuer=\"{}\"", issuer.name), value(issuer));
        }
    };
    write_per_issuer(
        "cairn_oidc_keys",
        "gauge",
        "Signing keys of an OIDC issuer that are in use.",
        |issuer| issuer.keys as f64,
    );
    write_per_issuer(
        "cairn_oidc_key_fetch_failures_total",
        "counter",
        "Failed fetches of an OIDC issuer's keys.",
        |issuer| issuer.failures as f64,
    );
    write_per_issuer(
        "cairn_oidc_keys_fetched_timestamp_seconds",
        "gauge",
        "Time of the last successful fetch of an OIDC issuer's keys, in seconds since 1970. 0 if there was none.",
        |issuer| issuer.fetched_at,
    );
}
