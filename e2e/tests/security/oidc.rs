//! Logins with the tokens of a real OIDC issuer. `mcp/oauth.rs` tests the logins of `cairn mcp`, and
//! `server/frontend/oidc/tests` has the cases that a real issuer does not produce.

mod clients;
mod clusters;
pub(crate) mod issuer;
mod keys;
mod streams;

use std::path::{Path, PathBuf};

use e2e::{
    Etcdctl, Kind, Server,
    etcdctl::{Outcome, assert_success},
    process::page,
    tool,
};
use tempfile::TempDir;
use tonic::Request;

use self::issuer::{AUDIENCE, Issuer, refusals};

const ROOT_USER_FLAG: &str = "--user=root:pw";
const INVALID_TOKEN_ERROR: &str = "Error: etcdserver: invalid auth token\n";

/// One member that trusts one issuer, with the users of [`enable_auth`].
struct Fixture {
    server: Server,
    issuer: Issuer,
    folder: TempDir,
}

impl Fixture {
    /// Starts an issuer that signs with `key` (see [`Issuer::start`]), and a member with default settings.
    fn with_signing_key(key: &str) -> Self {
        let (entry_lines, flags) = (&[], &[]);
        Self::start_with(key, entry_lines, flags)
    }

    /// Like `with_signing_key`, with more YAML lines for the issuer's entry in the OIDC file, and more member flags.
    fn start_with(key: &str, entry_lines: &[&str], flags: &[&str]) -> Self {
        let issuer = Issuer::start(&[key]);
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("oidc.yaml");
        issuer.write_file(&file, AUDIENCE, entry_lines);
        let common = [&*oidc_flag(&file), "--bcrypt-cost=4"];
        let server = Server::start(Kind::Cairn, folder.path(), &[&common, flags].concat());
        enable_auth(&server);
        Self {
            server,
            issuer,
            folder,
        }
    }

    fn file(&self) -> PathBuf {
        self.folder.path().join("oidc.yaml")
    }

    /// Writes `app/k` with a token.
    fn put_with_token(&self, token: &str) -> Outcome {
        etcdctl_with_token(&self.server, token, "put app/k v")
    }

    /// Asserts that the client learns only that the token is invalid, and that the log has `reason` but not the claims.
    #[track_caller]
    fn assert_refused(&self, token: &str, reason: &str) {
        assert_eq!(self.put_with_token(token).errors, INVALID_TOKEN_ERROR);
        let log = self.server.log();
        assert_eq!(refusals(&log).last().unwrap()["reason"], reason, "{log}");
        let claims = token.split('.').nth(1).unwrap();
        assert!(!log.contains(claims));
    }

    fn port(&self) -> u16 {
        let (_, port) = self.server.url().rsplit_once(':').unwrap();
        port.parse().unwrap()
    }

    #[track_caller]
    fn metric(&self, series: &str) -> f64 {
        let (_, text) = page(self.port(), "/metrics").unwrap();
        text.lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))
            .unwrap()
            .parse()
            .unwrap()
    }
}

fn oidc_flag(file: &Path) -> String {
    format!("--cairn-oidc-file={}", file.display())
}

/// Runs etcdctl with a command line that is split at spaces.
fn etcdctl(server: &Server, line: &str) -> Outcome {
    let arguments: Vec<&str> = line
        .split(' ')
        .chain(["--command-timeout=20s", "--dial-timeout=20s"])
        .collect();
    Etcdctl::new(&tool("etcdctl"), server.url()).run(&arguments)
}

fn etcdctl_with_token(server: &Server, token: &str, line: &str) -> Outcome {
    etcdctl(server, &format!("--auth-jwt-token={token} {line}"))
}

/// Creates users and enables authentication. `corp:app` may use `app/`, and `corp:admin` everything. `corp:locked` has
/// a password, so no OIDC token may act as it. There is no user `corp:guest`.
fn enable_auth(server: &Server) {
    for line in [
        "user add root:pw",
        "user grant-role root root",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "user add corp:app --no-password",
        "user grant-role corp:app app",
        "user add corp:admin --no-password",
        "user grant-role corp:admin root",
        "user add corp:locked --new-user-password=pw",
        "user grant-role corp:locked app",
        "auth enable",
    ] {
        assert_success(etcdctl(server, line));
    }
}

fn request<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    request
}
