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

use crate::kubernetes::operator::{LIMIT, NS, Story, text};

/// The key prefix of a [`Writer`].
pub const WRITTEN: &str = "written/";

/// A running load. Nothing else may write to its cluster meanwhile.
pub struct Load<'a> {
    story: &'a Story,
    program: Child,
    output_file: NamedTempFile,
    certificates: TempDir,
}

/// Writes the files of a Secret, each one atomically, because a client may be reading it.
pub fn write_secret_files(secret: &Value, folder: &Path) {
    for (file, data) in secret["data"].as_object().unwrap() {
        let draft = folder.join("draft");
        fs::write(&draft, BASE64_STANDARD.decode(text(data)).unwrap()).unwrap();
        fs::rename(draft, folder.join(file)).unwrap();
    }
}

/// A writer in the tools pod, for periods without a quorum, which exceed the read timeout of a [`Load`]. Each write
/// uses a new key, so a write with an unknown outcome cannot affect another.
pub struct Writer<'a> {
    story: &'a Story,
    cluster: String,
}

impl Story {
    /// Starts clients that read, write, watch and hold leases, with the cluster's current client credentials.
    pub fn load(&self, cluster: &str) -> Load<'_> {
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
            story: self,
            program: program.spawn().unwrap(),
            output_file,
            certificates,
        }
    }

    /// Starts a writer that runs until it is stopped, and waits for its first write.
    pub fn start_writer(&self, cluster: &str) -> Writer<'_> {
        let flags = self.copy_client_files(cluster).join(" ");
        let put = format!("etcdctl {flags} --command-timeout=3s put {WRITTEN}$n yes");
        let each = format!("n=$((n + 1)); {put} && echo {WRITTEN}$n >> answered");
        self.shell(&format!(
            "cd /tmp; rm -f answered end ended; n=0; \
             (until [ -e end ]; do {each}; done; touch ended) > /dev/null 2>&1 < /dev/null & \
             until [ -s /tmp/answered ]; do sleep 1; done"
        ));
        Writer {
            story: self,
            cluster: cluster.to_owned(),
        }
    }
}

impl Writer<'_> {
    /// Stops the writer, and checks that every acknowledged write exists.
    pub fn end(self) {
        let stop_script = "cd /tmp; touch end; until [ -e ended ]; do sleep 1; done; cat answered";
        let acknowledged = self.story.shell(stop_script);
        let keys = ["get", "--prefix", WRITTEN, "--keys-only"];
        let output = self.story.etcdctl(&self.cluster, &keys);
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
    pub fn renew(&self, cluster: &str) {
        let secret = self.story.client_secret(cluster).unwrap();
        write_secret_files(&secret, self.certificates.path());
    }

    /// Waits for `requests` more requests.
    pub fn wait(&self, requests: usize) {
        let before = self.request_count();
        let more = || Ok((self.request_count() >= before + requests).then_some(()));
        self.story.k8s.wait_for("the load", LIMIT, more).unwrap();
    }

    /// Stops the load and checks that its history is valid for etcd: no acknowledged write is lost, and every read got
    /// a response. Client wait times are printed, not checked.
    pub fn end(mut self, scenario: &str) {
        self.wait(50);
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
