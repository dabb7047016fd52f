//! A store with mutual TLS on one core, and the tenants that work on it from another.

use std::{fmt, fs, path::Path, thread, time::Duration};

use e2e::{Authority, CertificateSpec, Kind, Member};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Deserialize;
use tempfile::TempDir;

use super::kubeload::Kubeload;
use crate::cluster::{Cluster, QUOTA_FLAG, VALUE_BYTES};

const FLOODING_TENANT: &str = "tenant-flood";
/// The flood shares the generator's core, and must not delay the other tenants there.
const FLOOD_NICENESS: i32 = 19;

/// A store and its load.
#[derive(Clone, Copy)]
pub struct Setup<'a> {
    pub members: usize,
    pub sync_delay: Duration,
    /// Cairn's file of limits, if it has one.
    pub limits: Option<&'a str>,
    pub recording: &'a Path,
    pub tenants: u32,
    /// The length of a turn, and of the history before the first.
    pub turn: Duration,
}

/// It panics when a comparison has the wrong result, or a watcher misses a put.
pub struct LoadedStore {
    // Declared first, so that it ends first.
    replay: Kubeload,
    pub cluster: Cluster,
    pub pki: TempDir,
    turn: Duration,
}

/// What was observed in one turn. Latencies count from the time at which a request was due.
#[derive(Clone, Copy, Default, Deserialize)]
pub struct Turn {
    pub seconds: f64,
    pub compaction_seconds: f64,
    pub generator_cpu_share: f64,
    pub requests: u32,
    pub events: u32,
    pub write_p50_millis: f64,
    pub write_p99_millis: f64,
    pub event_p99_millis: f64,
    pub read_p99_millis: f64,
    /// Whether the turn ended early, because requests failed or took seconds.
    pub is_overloaded: bool,
    #[serde(skip)]
    pub cpu_seconds: f64,
    #[serde(skip)]
    pub memory_mib: f64,
}

impl Turn {
    /// The higher p99, of writes or of their events. It is infinite if the turn proves none.
    pub fn p99_millis(&self) -> f64 {
        if self.is_overloaded || self.events == 0 {
            return f64::INFINITY;
        }
        self.write_p99_millis.max(self.event_p99_millis)
    }

    pub fn cpu_micros_per_request(&self) -> f64 {
        self.cpu_seconds * 1e6 / f64::from(self.requests)
    }
}

impl fmt::Display for Turn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>5.0}/s, p50 {:>5.1} ms, p99 {:>6.1} ms, events {:>6.1} ms, reads {:>6.1} ms, {:>4.0} us, {:>4.0} MiB, \
             compaction {:>4.1} s, generator {:>2.0} %{}",
            f64::from(self.requests) / self.seconds,
            self.write_p50_millis,
            self.write_p99_millis,
            self.event_p99_millis,
            self.read_p99_millis,
            self.cpu_micros_per_request(),
            self.memory_mib,
            self.compaction_seconds,
            self.generator_cpu_share * 100.0,
            if self.is_overloaded {
                ", overloaded"
            } else {
                ""
            },
        )
    }
}

impl LoadedStore {
    /// Starts a store, and fills it with the objects and the history of all tenants.
    pub async fn fill(kind: Kind, setup: Setup<'_>) -> Self {
        let pki = tempfile::tempdir().unwrap();
        let mut flags = issue_certificates(pki.path(), setup.tenants);
        flags.push(QUOTA_FLAG.to_owned());
        if let Some(limits) = setup.limits {
            let file = pki.path().join("limits.yaml");
            fs::write(&file, limits).unwrap();
            flags.push(format!("--cairn-limits-file={}", file.display()));
        }
        let members = (0..setup.members).map(|number| {
            Member::new(kind, &format!("m{number}"))
                .with_tls(flags.clone())
                .with_sync_delay(setup.sync_delay)
        });
        let cluster = on_core(Core::Store, || {
            Cluster::start_unconnected(kind, members.collect(), VALUE_BYTES)
        });

        let [endpoints, pki_flag] = target_flags(&cluster, pki.path());
        let mut replay = on_core(Core::Generator, || {
            Kubeload::start(&[
                "replay",
                &endpoints,
                &pki_flag,
                &format!("--recording={}", setup.recording.display()),
                &format!("--tenants={}", setup.tenants),
                &format!("--history={}ms", setup.turn.as_millis()),
            ])
        });
        assert_eq!(replay.read_line(), "filled");
        cluster.wait_until_idle().await;
        Self {
            replay,
            cluster,
            pki,
            turn: setup.turn,
        }
    }

    /// Replays the next turn, at the recorded pace.
    pub fn run(&mut self) -> Turn {
        self.run_command("")
    }

    /// The same, and compacts all earlier history. The turn goes on until that has ended.
    pub fn run_over_compaction(&mut self) -> Turn {
        self.run_command(" compact")
    }

    fn run_command(&mut self, suffix: &str) -> Turn {
        let cpu_before = self.cluster.cpu_seconds();
        self.replay
            .write_line(&format!("{}ms{suffix}", self.turn.as_millis()));
        let turn = serde_json::from_str(&self.replay.read_line()).unwrap();
        Turn {
            cpu_seconds: self.cluster.cpu_seconds() - cpu_before,
            memory_mib: self.cluster.rss_mib(),
            ..turn
        }
    }

    /// Replays a turn while one more tenant floods the store. Also returns that one's puts per second.
    pub fn run_beside_flood(&mut self) -> (Turn, f64) {
        let [endpoints, pki] = target_flags(&self.cluster, self.pki.path());
        let mut flood = on_core(Core::Generator, || {
            rustix::process::nice(FLOOD_NICENESS).unwrap();
            Kubeload::start(&["flood", &endpoints, &pki, "--name", FLOODING_TENANT])
        });
        let mut count_puts = || {
            flood.write_line("");
            flood.read_line().parse::<f64>().unwrap()
        };
        let before = count_puts();
        let turn = self.run();
        (turn, (count_puts() - before) / turn.seconds)
    }
}

fn target_flags(cluster: &Cluster, pki: &Path) -> [String; 2] {
    let addresses = cluster
        .servers()
        .iter()
        .map(|server| server.url().trim_start_matches("https://"));
    [
        format!("--endpoints={}", addresses.collect::<Vec<_>>().join(",")),
        format!("--pki={}", pki.display()),
    ]
}

/// Writes the certificates of members and tenants. Returns the flags of a member.
fn issue_certificates(folder: &Path, tenants: u32) -> Vec<String> {
    let authority = Authority::new("ca");
    let ca = folder.join("ca.crt");
    fs::write(&ca, authority.pem()).unwrap();
    let names = (0..tenants).map(|number| &*format!("tenant-{number}").leak());
    for name in names.chain([FLOODING_TENANT]) {
        authority.issue(
            folder,
            name,
            &CertificateSpec {
                name,
                ..CertificateSpec::default()
            },
        );
    }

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
