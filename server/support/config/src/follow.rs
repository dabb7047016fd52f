//! `--cairn-follow` and `--cairn-remote`, and the flags that go with each.

use std::{path::PathBuf, time::Duration};

use crate::{Client, Error, FlagValues, KeyPair, flags::default_of};

/// The endings of the flags that make sense only with the one that names the endpoints.
const DEPENDENT_FLAGS: [&str; 6] = [
    "cacert",
    "cert",
    "key",
    "insecure-skip-tls-verify",
    "user",
    "password-file",
];
/// The timeouts for the source, as etcdctl's defaults.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Another cluster that a member calls: the etcd that it copies until a cut-over, or the cluster at the other site.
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
    /// Reads the flag with this name, and those that begin with it. `None` without the former.
    pub(crate) fn from_flags(flags: &FlagValues<'_>, flag: &str) -> Result<Option<Self>, Error> {
        let invalid = |problem: String| Err(Error::Invalid(problem));
        let name = |ending: &str| format!("{flag}-{ending}");
        let is_changed = |ending: &str| flags.text(&name(ending)) != default_of(&name(ending));
        let endpoints = split_endpoints(&flags.text(flag));
        if endpoints.is_empty() {
            // Without this refusal, the member would start an empty cluster that looks like the migrated one.
            return match DEPENDENT_FLAGS
                .into_iter()
                .find(|ending| is_changed(ending))
            {
                Some(ending) => invalid(format!("--{flag}-{ending} needs --{flag}")),
                None => Ok(None),
            };
        }

        let certificate = match (flags.path(&name("cert")), flags.path(&name("key"))) {
            (Some(certificate), Some(key)) => Some(KeyPair { certificate, key }),
            (None, None) => None,
            _ => {
                return invalid(format!(
                    "--{flag}-cert and --{flag}-key belong together: give both"
                ));
            }
        };
        let password_file = flags.path(&name("password-file"));
        if is_changed("user") && password_file.is_none() {
            return invalid(format!("--{flag}-user needs --{flag}-password-file"));
        }

        let ca = flags.path(&name("cacert"));
        let insecure_skip_verify = flags.bool(&name("insecure-skip-tls-verify"));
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
            user: flags.text(&name("user")),
            password_file,
        }))
    }
}

/// Splits a list of endpoints at its commas.
pub fn split_endpoints(text: &str) -> Vec<String> {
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
