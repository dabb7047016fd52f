//! Logins with the tokens of a real OIDC issuer. `mcp/oauth.rs` has those of `cairn mcp`, and `server/frontend/oidc/tests` the
//! cases that a real issuer does not produce.

mod clients;
mod clusters;
pub(crate) mod issuer;
mod keys;
mod streams;

use std::path::{Path, PathBuf};

use e2e::{
    Etcdctl, Kind, Server,
    etcdctl::{Outcome, ok},
    process::page,
    tool,
};
use tempfile::TempDir;
use tonic::Request;

use self::issuer::{AUDIENCE, Issuer, refusals};

const ROOT: &str = "--user=root:pw";
const INVALID_TOKEN_ERROR: &str = "Error: etcdserver: invalid auth token\n";

/// One member that trusts one issuer, with the users of [`enable_auth`].
struct Fixture {
    server: Server,
    issuer: Issuer,
    folder: TempDir,
}

impl Fixture {
    /// `entry` has more lines for the issuer's entry in the file.
    fn start(key: &str, entry: &[&str], flags: &[&str]) -> Self {
        let issuer = Issuer::start(&[key]);
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("oidc.yaml");
        issuer.write_file(&file, AUDIENCE, entry);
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

    fn put(&self, token: &str) -> Outcome {
        with_token(&self.server, token, "put app/k v")
    }

    /// Checks that the client learns only that a token is invalid, and the log why.
    #[track_caller]
    fn assert_refused(&self, token: &str, reason: &str) {
        assert_eq!(self.put(token).errors, INVALID_TOKEN_ERROR);
        let log = self.server.log();
        assert_eq!(refusals(&log).last().unwrap()["reason"], reason, "{log}");
        assert!(!log.contains(token.split('.').nth(1).unwrap()));
    }

    fn port(&self) -> u16 {
        self.server
            .url()
            .rsplit_once(':')
            .unwrap()
            .1
            .parse()
            .unwrap()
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

fn etcdctl(server: &Server, line: &str) -> Outcome {
    let arguments: Vec<&str> = line
        .split(' ')
        .chain(["--command-timeout=20s", "--dial-timeout=20s"])
        .collect();
    Etcdctl::new(&tool("etcdctl"), server.url()).run(&arguments)
}

fn with_token(server: &Server, token: &str, line: &str) -> Outcome {
    etcdctl(server, &format!("--auth-jwt-token={token} {line}"))
}

/// `corp:app` may use `app/`, and `corp:admin` everything. `corp:locked` has a password, and `corp:guest` is missing.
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
        ok(etcdctl(server, line));
    }
}

fn request<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    request
}
