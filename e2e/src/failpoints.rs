//! Controls a server's failpoints over gofail's protocol.

use std::path::PathBuf;

use crate::{
    http::HttpRequest,
    server::{free_port, target_folder},
};

/// What the server prints before a failpoint kills it.
const PANIC_PREFIX: &str = "failpoint panic: ";

/// The server binary whose failpoints can be enabled.
pub fn program() -> PathBuf {
    target_folder().join("cairn-failpoints")
}

/// A client for the failpoints of one server.
pub struct Failpoints {
    /// The port of the server's gofail HTTP endpoint.
    port: u16,
    /// The failpoints to enable at later starts.
    at_start: String,
}

impl Failpoints {
    /// Picks a free port. `at_start` lists the failpoints to enable at the start.
    pub fn new(at_start: &str) -> Self {
        Self {
            port: free_port(),
            at_start: at_start.to_owned(),
        }
    }

    /// Environment variables for the server.
    pub fn environment(&self) -> [(&'static str, String); 2] {
        [
            ("GOFAIL_HTTP", format!("127.0.0.1:{}", self.port)),
            ("GOFAIL_FAILPOINTS", self.at_start.clone()),
        ]
    }

    /// Sets the failpoints to enable at later starts, as `name=terms;name=terms`.
    pub fn at_start(&mut self, failpoints: &str) {
        failpoints.clone_into(&mut self.at_start);
    }

    /// The names of all failpoints.
    pub fn names(&self) -> Vec<String> {
        // A GET without a failpoint's name lists all failpoints, one `name=terms` on each line.
        let (_, list) = self.request("GET", "", "").unwrap();
        let names = list.lines().filter_map(|line| line.split_once('='));
        names.map(|(name, _)| name.to_owned()).collect()
    }

    /// Enables a failpoint with `terms`, the action in gofail's syntax. Returns `false` if the server is unreachable.
    ///
    /// # Panics
    /// If the server rejects the name or the terms.
    pub fn enable(&self, name: &str, terms: &str) -> bool {
        match self.request("PUT", name, terms) {
            Some((code, text)) => {
                assert_eq!(code, 204, "{name}={terms}: {text}");
                true
            }
            None => false,
        }
    }

    /// Disables a failpoint. Returns whether it was enabled.
    pub fn disable(&self, name: &str) -> bool {
        matches!(self.request("DELETE", name, ""), Some((204, _)))
    }

    /// Sends an HTTP request for the failpoint `name`. Returns the status code and body, or `None` without a response.
    pub fn request(&self, method: &str, name: &str, body: &str) -> Option<(u16, String)> {
        let path = format!("/{name}");
        let request = HttpRequest {
            body,
            ..HttpRequest::new(method, &path)
        };
        let response = request.begin(self.port).ok()?.finish().ok()?;
        Some((response.status, response.body))
    }
}

/// Searches a server's log for the name of the failpoint that killed it.
pub fn died_at(log: &str) -> Option<&str> {
    log.lines()
        .rev()
        .find_map(|line| line.strip_prefix(PANIC_PREFIX))
}
