//! Clients that use a cluster through its Service, and whose history is checked.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Child, Stdio},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;
use tempfile::{NamedTempFile, TempDir};

use crate::kubernetes::operator::{Fixture, NS, TIMEOUT, text};

/// The key prefix of a [`Writer`].
pub const WRITER_PREFIX: &str = "written/";

/// A running `load` program, whose clients record their requests. Nothing else may write to its cluster meanwhile.
pub struct Load<'a> {
    fixture: &'a Fixture,
    program: Child,
    output_file: NamedTempFile,
    certificates: TempDir,
}

/// Writes the files of a Secret, each one atomically, because a client may be reading it.
pub fn write_secret_files(secret: &Value, folder: &Path) {
    for (file, data) in secret["data"].as_object().unwrap() {
        let temporary_file = folder.join("draft");
        fs::write(&temporary_file, BASE64_STANDARD.decode(text(data)).unwrap()).unwrap();
        fs::rename(temporary_file, folder.join(file)).unwrap();
    }
}

/// A loop of `etcdctl put` in the tools pod. It is for periods without a quorum, which exceed the read timeout of a
/// [`Load`]. Each write uses a new key, so a write with an unknown outcome cannot affect another.
pub struct Writer<'a> {
    fixture: &'a Fixture,
    cluster: String,
}

impl Fixture {
    /// Starts clients that read, write, watch and hold leases, with the cluster's current client credentials.
    pub fn start_load(&self, cluster: &str) -> Load<'_> {
        let certificates = tempfile::tempdir().unwrap();
        let service = format!("{cluster}-client.{NS}.svc:2379");
        let mut program = self.k8s.command(env!("CARGO_BIN_EXE_load"));
        if let Some(secret) = self.client_secret(cluster) {
            write_secret_files(&secret, certificates.path());
            program.arg(format!("https://{service}"));
            program.arg("--certificates").arg(certificates.path());
        } else {
            program.arg(format!("http://{service}"));
        }
        let output_file = NamedTempFile::new().unwrap();
        program
            .stdin(Stdio::piped())
            .stdout(output_file.reopen().unwrap());
        Load {
            fixture: self,
            program: program.spawn().unwrap(),
            output_file,
            certificates,
        }
    }

    /// Starts a writer that runs until it is stopped, and waits for its first write.
    pub fn start_writer(&self, cluster: &str) -> Writer<'_> {
        let flags = self.prepare_etcdctl_flags(cluster).join(" ");
        let put = format!("etcdctl {flags} --command-timeout=3s put {WRITER_PREFIX}$n yes");
        let write_next_key = format!("n=$((n + 1)); {put} && echo {WRITER_PREFIX}$n >> answered");
        // The loop appends each acknowledged key to the file `answered`, and runs until the file `end` exists.
        self.shell(&format!(
            "cd /tmp; rm -f answered end ended; n=0; \
             (until [ -e end ]; do {write_next_key}; sleep 0.1; done; touch ended) > /dev/null 2>&1 < /dev/null & \
             until [ -s /tmp/answered ]; do sleep 1; done"
        ));
        Writer {
            fixture: self,
            cluster: cluster.to_owned(),
        }
    }
}

impl Writer<'_> {
    /// Stops the writer, and checks that every acknowledged write exists.
    pub fn stop_and_verify(self) {
        let stop_script = "cd /tmp; touch end; until [ -e ended ]; do sleep 1; done; cat answered";
        let acknowledged = self.fixture.shell(stop_script);
        let get_keys = ["get", "--prefix", WRITER_PREFIX, "--keys-only"];
        let output = self.fixture.etcdctl(&self.cluster, &get_keys);
        let stored: BTreeSet<&str> = output.lines().collect();
        let lost: Vec<&str> = acknowledged
            .lines()
            .filter(|key| !stored.contains(key))
            .collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
        println!("{} writes were acknowledged", acknowledged.lines().count());
    }
}

impl Load<'_> {
    /// The number of requests so far, which the program prints as its last complete line.
    fn request_count(&self) -> usize {
        let output = fs::read_to_string(self.output_file.path()).unwrap();
        let complete_lines = output
            .rsplit_once('\n')
            .map_or("", |(complete_lines, _)| complete_lines);
        complete_lines
            .lines()
            .next_back()
            .map_or(0, |count| count.parse().unwrap())
    }

    /// Updates the load's files from the cluster's current client Secret, as a kubelet does after a while.
    pub fn update_certificates(&self, cluster: &str) {
        let secret = self.fixture.client_secret(cluster).unwrap();
        write_secret_files(&secret, self.certificates.path());
    }

    /// Waits for `requests` more requests.
    pub fn wait_for_requests(&self, requests: usize) {
        let before = self.request_count();
        let has_progressed = || Ok((self.request_count() >= before + requests).then_some(()));
        self.fixture
            .k8s
            .wait_for("the load", TIMEOUT, has_progressed)
            .unwrap();
    }

    /// Stops the load and checks that its history is valid for etcd: no acknowledged write is lost, and every read got
    /// a response. Client wait times are printed, not checked.
    pub fn stop_and_verify(mut self, scenario: &str) {
        self.wait_for_requests(50);
        // Closing its input makes the program stop, and print its verdict as the last line.
        drop(self.program.stdin.take());
        let status = self.program.wait().unwrap();
        let output = fs::read_to_string(self.output_file.path()).unwrap();
        let verdict = output.lines().next_back().unwrap_or_default();
        assert!(status.success(), "{scenario}: {verdict}");
        println!("{scenario}: {verdict}");
    }
}

impl Drop for Load<'_> {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}
