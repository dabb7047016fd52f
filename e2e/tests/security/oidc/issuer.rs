//! A real issuer over HTTPS: oidc-provider, as `e2e/clients/oidc-issuer` pins it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use e2e::{Authority, CertificateSpec, Process, client::LIMIT, free_port, replace, tool};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::clients::libraries::run;

/// The audience of tokens for the store.
pub const AUDIENCE: &str = "urn:cairn";

pub struct Issuer {
    process: Option<Process>,
    port: u16,
    folder: TempDir,
}

impl Issuer {
    /// Starts an issuer with the named keys, and signs with the first. A key whose name begins with "ec" is P-256, and
    /// the others are RSA.
    pub fn start(keys: &[&str]) -> Self {
        let mut issuer = Self {
            process: None,
            port: free_port(),
            folder: tempfile::tempdir().unwrap(),
        };
        let ca = Authority::new("ca");
        replace(&issuer.ca_file(), ca.pem().as_bytes());
        ca.issue(issuer.folder.path(), "issuer", &CertificateSpec::default());
        issuer.restart(keys);
        issuer
    }

    /// Starts the issuer again at the same URL, with these keys.
    pub fn restart(&mut self, keys: &[&str]) {
        self.stop();
        let port = self.port.to_string();
        let folder = self.folder.path();
        let script = tool("clients/oidc-issuer").join("main.js");
        let program = [script.to_str().unwrap(), &port, folder.to_str().unwrap()];
        let path = std::env::var("PATH").unwrap();
        let node = Command::new("node");
        let log = folder.join("log");
        let mut process =
            Process::spawn(node, &log, &[&program, keys].concat(), &[("PATH", &path)]);
        process.wait_for("the issuer is ready");
        self.process = Some(process);
    }

    pub fn stop(&mut self) {
        self.process = None;
    }

    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    pub fn ca_file(&self) -> PathBuf {
        self.folder.path().join("ca.crt")
    }

    /// Writes a member's OIDC file, with this issuer under the name `corp`. `extra_lines` are YAML for its entry.
    pub fn write_file(&self, path: &Path, audience: &str, extra_lines: &[&str]) {
        let url = self.url();
        let ca = self.ca_file();
        let mut text = format!(
            "issuers:\n- name: corp\n  url: {url}\n  audiences: ['{audience}']\n  caFile: {}\n",
            ca.display()
        );
        text.extend(extra_lines.iter().map(|line| format!("  {line}\n")));
        replace(path, text.as_bytes());
    }

    /// A token for `client` with the store's audience, valid for an hour.
    pub fn token(&self, client: &str) -> String {
        self.token_for(client, AUDIENCE, 3600)
    }

    /// A token that expires in `seconds`. With a negative number it has already expired.
    pub fn token_for(&self, client: &str, audience: &str, seconds: i64) -> String {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--noproxy", "*", "--cacert"])
            .arg(self.ca_file())
            .args(["--user", &format!("{client}:secret")])
            .args([
                "--data",
                &format!("grant_type=client_credentials&lifetime={seconds}"),
            ])
            .args(["--data-urlencode", &format!("resource={audience}")])
            .arg(format!("{}/token", self.url()));
        let response: Value = serde_json::from_str(&run(curl, self.folder.path(), LIMIT)).unwrap();
        let log = || fs::read_to_string(self.folder.path().join("log")).unwrap();
        response["access_token"]
            .as_str()
            .unwrap_or_else(|| panic!("{response}\n{}", log()))
            .to_owned()
    }
}

/// A token with the same claims, but with the algorithm `none` and no signature.
pub fn unsigned(token: &str) -> String {
    let header = BASE64_URL_SAFE_NO_PAD.encode(json!({"alg": "none"}).to_string());
    format!("{header}.{}.", token.split('.').nth(1).unwrap())
}

/// The lines of a server's log that report a refused token, as JSON.
pub fn refusals(log: &str) -> Vec<Value> {
    log.lines()
        .filter(|line| line.contains("refused an OIDC token"))
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}
