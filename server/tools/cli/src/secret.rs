//! The secret that guards a port on loopback, which every user of the machine can reach: that of `cairn ui`, and that
//! of `cairn mcp` without other logins.
//!
//! It must never get into a log, the arguments of a process or a cookie. So the type has no `Debug` and no `Display`.

use std::{
    env,
    fs::{DirBuilder, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::http::{HeaderMap, Uri, header::AUTHORIZATION};
use rustix::process::geteuid;
use tempfile::NamedTempFile;

/// The parameter of a URL that has the secret, for a client that cannot send a header.
const PARAMETER: &str = "secret=";
/// The length of 128 bits in hexadecimal.
const MIN_CHARS: usize = 32;

#[derive(Clone)]
pub(crate) struct Secret(String);

impl Secret {
    pub fn random() -> Self {
        Self(format!("{:032x}", rand::random::<u128>()))
    }

    /// Reads the secret in a private file. If the file is missing, it is created with a new secret.
    pub fn from_file(path: &Path) -> Result<Self> {
        if !path.exists() {
            create_file(path).context("could not create it")?;
        }
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let owner = metadata.uid();
        ensure!(
            owner == geteuid().as_raw() || owner == 0,
            "it belongs to another user"
        );
        // Only root may share its file with a group, which is how systemd and Kubernetes pass one to a service.
        let forbidden = if owner == geteuid().as_raw() {
            0o077
        } else {
            0o037
        };
        ensure!(
            metadata.mode() & forbidden == 0,
            "other users have access to it. Delete it to get a new secret, or run 'chmod 600' on it"
        );

        let text = io::read_to_string(file)?;
        let text = text.trim();
        // These characters need no escape in a header or a URL.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        ensure!(
            text.len() >= MIN_CHARS && text.bytes().all(is_plain),
            "it must have one line of at least {MIN_CHARS} letters, digits, - and _. Delete it to get a new secret"
        );
        Ok(Self(text.to_owned()))
    }

    /// The link to the first page at `origin`, with the secret.
    pub fn link(&self, origin: &str) -> String {
        format!("{origin}/?{PARAMETER}{}", self.0)
    }

    /// Whether a request has the secret, as a bearer token or as a parameter.
    pub fn is_in(&self, headers: &HeaderMap, uri: &Uri) -> bool {
        let token = headers
            .get(AUTHORIZATION)
            .and_then(|header| mcp::parse_bearer(header.as_bytes()));
        let mut pairs = uri.query().unwrap_or_default().split('&');
        let parameter = pairs.find_map(|pair| pair.strip_prefix(PARAMETER));
        token
            .into_iter()
            .chain(parameter)
            .any(|given| verify_slices_are_equal(given.as_bytes(), self.0.as_bytes()).is_ok())
    }
}

/// The file appears whole and private. Of two processes that start at once, both get the first one's secret.
fn create_file(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let folder = path.parent().unwrap_or(&path);
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(folder)?;
    let mut file = NamedTempFile::new_in(folder)?;
    writeln!(file, "{}", Secret::random().0)?;
    file.as_file().sync_all()?;
    match file.persist_noclobber(&path) {
        Err(failed) if failed.error.kind() != ErrorKind::AlreadyExists => Err(failed.error),
        _ => File::open(folder)?.sync_all(),
    }
}

/// The user's home, for files with a secret. `None` if it belongs to another user, as it can with sudo.
pub(crate) fn own_home() -> Option<PathBuf> {
    env::home_dir().filter(|home| {
        home.metadata()
            .is_ok_and(|found| found.uid() == geteuid().as_raw())
    })
}

#[cfg(test)]
mod tests {
    use std::{
        fs::{self, Permissions},
        os::unix::fs::PermissionsExt,
        thread,
    };

    use super::*;

    #[test]
    fn only_the_whole_secret_is_accepted() {
        let secret = Secret::random();
        let (text, other) = (&*secret.0, &*Secret::random().0);
        let is_accepted = |header: &str, query: &str| {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, header.parse().unwrap())]);
            secret.is_in(&headers, &format!("/?{query}").parse().unwrap())
        };
        for (given, expected) in [
            (text, true),
            (other, false),
            (&text[..MIN_CHARS - 1], false),
            (&format!("{text}0"), false),
            ("", false),
        ] {
            assert_eq!(is_accepted(&format!("Bearer {given}"), ""), expected);
            assert_eq!(is_accepted("", &format!("a=b&secret={given}")), expected);
        }
        assert!(!is_accepted(text, &format!("nosecret={text}")));
    }

    #[test]
    fn concurrent_starts_share_one_private_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/secret");
        let secrets = thread::scope(|scope| {
            let starts = [(); 8].map(|()| scope.spawn(|| Secret::from_file(&path).unwrap().0));
            starts.map(|start| start.join().unwrap())
        });
        let stored = fs::read_to_string(&path).unwrap();
        assert!(secrets.iter().all(|secret| secret == stored.trim()));
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn shared_or_weak_file_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        let good = &*Secret::random().0;
        for (text, mode, expected) in [
            (good, 0o604, "other users"),
            (good, 0o640, "other users"),
            ("", 0o600, "at least 32"),
            (&good[1..], 0o600, "at least 32"),
            (&format!("{good}\n{good}"), 0o600, "one line"),
        ] {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            let error = Secret::from_file(&path).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
