//! Runs the Go program `e2e/kubeload`, which records and replays the requests of a Kubernetes API server. It is written
//! in Go so that the store meets the gRPC client that the API server has, with its pings and window updates.

use std::{
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    time::Duration,
};

use e2e::{Kind, Server, k8s::ApiServer, target_folder, tool};

/// The flags of the recorded API server.
const API_SERVER_FLAGS: [&str; 3] = [
    // With the default of an hour, the store would grow for that long before any run could be level.
    "--event-ttl=5m",
    // The later pages of a list then reach the store, as they do up to Kubernetes 1.33.
    "--feature-gates=ListFromCacheSnapshot=false",
    // This check lists all objects every five minutes of the recording machine's time, so a slow one would record more.
    "--feature-gates=DetectCacheInconsistency=false",
];

/// The recording of a cluster with this many nodes, `length` of its time long. It is made on first use, and kept with
/// the build's output.
pub fn recording(nodes: u32, length: Duration) -> PathBuf {
    let seconds = length.as_secs();
    let path = target_folder().join(format!("kubernetes-{nodes}-nodes-{seconds}s.recording"));
    if path.exists() {
        return path;
    }

    let folder = tempfile::tempdir().unwrap();
    // The API server chooses its requests by the features of its store, so they are recorded with etcd.
    let store = Server::start(
        Kind::Etcd,
        folder.path(),
        &["--quota-backend-bytes=8000000000"],
    );
    let api_folder = folder.path().join("api");
    let mut recorder = Kubeload::start(&[
        "record",
        &format!("--store={}", store.url().trim_start_matches("http://")),
        &format!("--pki={}", api_folder.join("pki").display()),
        &format!("--nodes={nodes}"),
        &format!("--length={seconds}s"),
        &format!("--output={}", path.display()),
    ]);
    let proxy_url = recorder.read_line();
    let api_server = ApiServer::start(&api_folder, &[&proxy_url], &API_SERVER_FLAGS).unwrap();
    recorder.write_line(api_server.url());
    assert!(
        recorder.child.wait().unwrap().success(),
        "the recording failed"
    );
    path
}

/// Writes a recording of 500 updates a second, of 2 to 20 KB each, with three watchers.
pub fn large_objects(folder: &Path) -> PathBuf {
    let path = folder.join("large-objects.recording");
    let mut program = Kubeload::start(&["large-objects", &format!("--output={}", path.display())]);
    assert!(program.child.wait().unwrap().success());
    path
}

/// The program's process, which is killed on drop. Its errors go to this program's standard error.
pub struct Kubeload {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Kubeload {
    pub fn start(arguments: &[&str]) -> Self {
        let mut child = Command::new(tool("kubeload"))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    pub fn write_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
    }

    pub fn read_line(&mut self) -> String {
        let line = (&mut self.output).lines().next();
        line.expect("kubeload has failed; its error is above")
            .unwrap()
    }
}

impl Drop for Kubeload {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
