//! A store with mutual TLS on one core, and the load generator on another.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::Duration,
};

use e2e::{Authority, CertificateSpec, Kind, Member, tool};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tempfile::TempDir;

use super::figures::{Figures, Usage, anonymous_mib, files_mib, written_gib};
use crate::cluster::{Cluster, QUOTA_FLAG, VALUE_BYTES};

const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// A store and its load.
#[derive(Clone, Copy)]
pub struct Setup {
    pub members: usize,
    pub sync_delay: Duration,
    pub nodes: u32,
    pub length: Duration,
    /// Whether the run ends as soon as its p99 can no longer be below 100 ms.
    pub ends_when_failed: bool,
}

/// It panics when the store loses a write, a watcher misses one, or a list is incomplete.
pub struct LoadedStore {
    // Declared first, so that it ends first.
    generator: Kubeload,
    pub cluster: Cluster,
    sync_delay: Duration,
    /// The folder with `ca.crt`, `tls.crt` and `tls.key` of the clients.
    pub pki: TempDir,
}

impl LoadedStore {
    /// Starts a store, and fills it with the cluster's objects, events and revision history.
    pub async fn fill(kind: Kind, setup: Setup) -> Self {
        let pki = tempfile::tempdir().unwrap();
        let mut flags = issue_certificates(pki.path());
        flags.push(QUOTA_FLAG.to_owned());
        let members = (0..setup.members).map(|number| {
            Member::new(kind, &format!("m{number}"))
                .with_tls(flags.clone())
                .with_sync_delay(setup.sync_delay)
                // As Go chooses in a pod with a limit of one CPU. With 1, a sync would hold up all of etcd.
                .with_environment(vec![("GOMAXPROCS", "2".to_owned())])
        });
        let cluster = on_core(Core::Store, || {
            Cluster::start_unconnected(kind, members.collect(), VALUE_BYTES)
        });

        let addresses = cluster.servers().iter();
        let addresses = addresses.map(|server| server.url().trim_start_matches("https://"));
        let max_slow_share = if setup.ends_when_failed { 0.01 } else { 1.0 };
        let arguments = [
            format!("--endpoints={}", addresses.collect::<Vec<_>>().join(",")),
            format!("--pki={}", pki.path().display()),
            format!("--nodes={}", setup.nodes),
            format!("--length={}ms", setup.length.as_millis()),
            format!("--max-slow-share={max_slow_share}"),
        ];
        let mut generator = on_core(Core::Generator, || Kubeload::start(&arguments));
        assert_eq!(generator.read_line(), "filled");
        cluster.wait_until_idle().await;
        Self {
            generator,
            cluster,
            sync_delay: setup.sync_delay,
            pki,
        }
    }

    /// Runs the load, and waits for the work that it leaves.
    pub async fn run(&mut self) -> Figures {
        let (cluster, generator) = (&self.cluster, &mut self.generator);
        let written_before = written_gib(cluster.folder());
        let cpu_before = cluster.cpu_seconds();
        writeln!(generator.child.stdin.as_mut().unwrap()).unwrap();

        let mut memory_mib: Vec<f64> = Vec::new();
        let line = thread::scope(|scope| {
            let line = scope.spawn(|| generator.read_line());
            while !line.is_finished() {
                memory_mib.push(cluster.servers().iter().map(anonymous_mib).sum());
                thread::sleep(MEMORY_SAMPLE_INTERVAL);
            }
            line.join().unwrap()
        });
        cluster.wait_until_idle().await;

        let mut figures: Figures = serde_json::from_str(&line).unwrap();
        let is_delayed = figures.write_p50_millis >= self.sync_delay.as_secs_f64() * 1e3;
        assert!(
            is_delayed || figures.is_overloaded,
            "strace has not delayed the syncs"
        );
        // At first, etcd still holds the large transactions of the filling in its memory.
        let later_half = memory_mib.split_off(memory_mib.len() / 2);
        figures.usage = Usage {
            cpu_seconds: cluster.cpu_seconds() - cpu_before,
            written_gib: written_gib(cluster.folder()) - written_before,
            anonymous_mib: later_half.into_iter().fold(0.0, f64::max),
            cached_mib: files_mib(cluster.folder(), "RES"),
            stored_mib: files_mib(cluster.folder(), "SIZE"),
        };
        figures
    }
}

/// The generator's process, which is killed on drop. Its errors go to this program's standard error.
struct Kubeload {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Kubeload {
    fn start(arguments: &[String]) -> Self {
        let mut child = Command::new(tool("kubeload"))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    fn read_line(&mut self) -> String {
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

/// Writes the certificates of the members and of the API servers. Returns the flags of a member.
fn issue_certificates(folder: &Path) -> Vec<String> {
    let authority = Authority::new("ca");
    let ca = folder.join("ca.crt");
    fs::write(&ca, authority.pem()).unwrap();
    authority.issue(folder, "tls", &CertificateSpec::default());

    let member = authority.issue(folder, "member", &CertificateSpec::default());
    let flags = ["", "peer-"].map(|port| {
        [
            format!("--{port}cert-file={}", member.certificate.display()),
            format!("--{port}key-file={}", member.key.display()),
            format!("--{port}trusted-ca-file={}", ca.display()),
            format!("--{port}client-cert-auth"),
        ]
    });
    flags.concat()
}

enum Core {
    Store,
    Generator,
}

/// The programs that `start` starts may use only that core. They inherit this from a thread of their own.
fn on_core<T: Send>(core: Core, start: impl FnOnce() -> T + Send) -> T {
    let allowed = sched_getaffinity(None).unwrap();
    let cores: Vec<usize> = (0..CpuSet::MAX_CPU)
        .filter(|core| allowed.is_set(*core))
        .collect();
    let [first, .., last] = cores[..] else {
        panic!("this benchmark needs two cores: one for the store, and one for its load");
    };
    let mut only = CpuSet::new();
    only.set(match core {
        Core::Store => last,
        Core::Generator => first,
    });
    thread::scope(|scope| {
        let pinned = scope.spawn(|| {
            sched_setaffinity(None, &only).unwrap();
            start()
        });
        pinned.join().unwrap()
    })
}
