//! `--cairn-follow` and the flags that go with it.

use std::{path::PathBuf, time::Duration};

use crate::{Client, Error, FlagValues, KeyPair, flags::default_of};

/// The flags that make sense only with `--cairn-follow`.
const DEPENDENT_FLAGS: [&str; 6] = [
    "cairn-follow-cacert",
    "cairn-follow-cert",
    "cairn-follow-key",
    "cairn-follow-insecure-skip-tls-verify",
    "cairn-follow-user",
    "cairn-follow-password-file",
];
/// The timeouts for the source, as etcdctl's defaults.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The etcd that a member copies until a cut-over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Follow {
    /// How to connect to it, without credentials.
    pub source: Client,
    /// The user to log in as.
    pub user: String,
    /// The file with the user's password; without it there is no login.
    pub password_file: Option<PathBuf>,
}

impl Follow {
    /// Reads the flags; `None` without `--cairn-follow`.
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Option<Self>, Error> {
        let invalid = |problem: &str| Err(Error::Invalid(problem.to_owned()));
        let is_changed = |name: &str| flags.text(name) != default_of(name);
        let endpoints = split_endpoints(&flags.text("cairn-follow"));
        if endpoints.is_empty() {
            // Without this refusal, the member would start an empty cluster that looks like the migrated one.
            return match DEPENDENT_FLAGS.into_iter().find(|name| is_changed(name)) {
                Some(name) => invalid(&format!("--{name} needs --cairn-follow")),
                None => Ok(None),
            };
        }

        let certificate = match (
            flags.path("cairn-follow-cert"),
            flags.path("cairn-follow-key"),
        ) {
            (Some(certificate), Some(key)) => Some(KeyPair { certificate, key }),
            (None, None) => None,
            _ => {
                return invalid(
                    "--cairn-follow-cert and --cairn-follow-key belong together: give both",
                );
            }
        };
        let password_file = flags.path("cairn-follow-password-file");
        if is_changed("cairn-follow-user") && password_file.is_none() {
            return invalid("--cairn-follow-user needs --cairn-follow-password-file");
        }

        let ca = flags.path("cairn-follow-cacert");
        let insecure_skip_verify = flags.bool("cairn-follow-insecure-skip-tls-verify");
        let source = Client {
            endpoints,
            secure: certificate.is_some() || ca.is_some() || insecure_skip_verify,
            certificate,
            ca,
            insecure_skip_verify,
            credentials: None,
            dial_timeout: DIAL_TIMEOUT,
            command_timeout: COMMAND_TIMEOUT,
            // Zero selects the client's defaults.
            keepalive_time: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
        };
        Ok(Some(Self {
            source,
            user: flags.text("cairn-follow-user"),
            password_file,
        }))
    }
}

/// Splits a list of endpoints at its commas.
pub(crate) fn split_endpoints(text: &str) -> Vec<String> {
    let endpoints = text.split(',').map(str::trim);
    let endpoints = endpoints.filter(|endpoint| !endpoint.is_empty());
    endpoints.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn incomplete_flags_are_refused() {
        for (line, expected) in [
            ("--cairn-follow-cacert=c", "needs --cairn-follow"),
            ("--cairn-follow=a:1 --cairn-follow-cert=c", "give both"),
            ("--cairn-follow=a:1 --cairn-follow-user=u", "password-file"),
        ] {
            let args = line.split(' ').map(str::to_owned);
            let parsed = crate::parse(args, std::iter::empty(), |_| unreachable!("no file"));
            let error = parsed.unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
