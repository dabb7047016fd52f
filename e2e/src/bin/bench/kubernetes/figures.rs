//! What the load generator and the kernel have observed in one run.

use std::{cmp::Reverse, fs, os::unix::fs::MetadataExt, path::Path, process::Command};

use e2e::{Kind, Server, process::Memory};
use rustix::fs::{major, minor};
use serde::Deserialize;

use crate::report::Report;

const MIB: f64 = (1 << 20) as f64;
const GIB: f64 = (1 << 30) as f64;
/// The place of the written sectors in a block device's statistics, and their size on any device.
const WRITTEN_SECTORS_FIELD: usize = 6;
const SECTOR_BYTES: f64 = 512.0;
/// The report names this many of the seconds with the slowest writes.
const WORST_SECONDS: usize = 5;

/// Latencies count from the time at which a request was due.
#[derive(Debug, Deserialize)]
pub struct Figures {
    seconds: f64,
    pub generator_cpu_share: f64,
    pub writes: u32,
    /// The writes that took over 100 ms.
    pub slow_writes: u32,
    reads: u32,
    pub expired_events: u32,
    pub write_p50_millis: f64,
    write_p99_millis: f64,
    watch_p99_millis: f64,
    read_p99_millis: f64,
    max_millis_by_second: Vec<u32>,
    /// The slowest of each kind.
    compaction_seconds: f64,
    full_list_seconds: f64,
    namespace_list_seconds: f64,
    /// Whether the run ended early, because requests failed or too many were slow.
    pub is_overloaded: bool,
    #[serde(skip)]
    pub usage: Usage,
}

/// What all members have used. CPU and writes include the work that was left at the end of the run.
#[derive(Debug, Default)]
pub struct Usage {
    pub cpu_seconds: f64,
    pub written_gib: f64,
    /// The highest of one sample a second, in the second half of the run.
    pub anonymous_mib: f64,
    /// The members' files in the kernel's cache, and on the disk, at the end.
    pub cached_mib: f64,
    pub stored_mib: f64,
}

impl Figures {
    /// The higher p99, of writes or of their events. It is infinite if the run proves none.
    pub fn p99_millis(&self) -> f64 {
        if self.is_overloaded || self.writes == 0 {
            return f64::INFINITY;
        }
        self.write_p99_millis.max(self.watch_p99_millis)
    }

    pub fn print(&self, report: &mut Report, kind: Kind, nodes: u32) {
        let mut worst: Vec<_> = self.max_millis_by_second.iter().zip(0..).collect();
        worst.sort_by_key(|(millis, _)| Reverse(**millis));
        let worst = worst.iter().take(WORST_SECONDS);
        let worst: Vec<_> = worst
            .map(|(millis, second): &(_, u32)| format!("{millis} ms at {second} s"))
            .collect();
        let ending = if self.is_overloaded {
            ", ended early: overloaded"
        } else {
            ""
        };

        let Self { seconds, usage, .. } = self;
        report.print(&format!(
            "  {kind:?}, {nodes} nodes, {seconds:.0} s{ending}
    {:.0} writes and {:.0} gets a second, {} events expired, generator {:.0} %
    writes: p50 {:.1} ms, p99 {:.1} ms, {} over 100 ms; the slowest: {}
    p99 of watch events {:.1} ms, of gets {:.1} ms
    slowest compaction {:.1} s, full list {:.1} s, list of a namespace {:.2} s
    core {:.0} %, written to disk {:.2} GiB, on disk {:.0} MiB
    anonymous memory {:.0} MiB, cached files {:.0} MiB",
            f64::from(self.writes) / seconds,
            f64::from(self.reads) / seconds,
            self.expired_events,
            self.generator_cpu_share * 100.0,
            self.write_p50_millis,
            self.write_p99_millis,
            self.slow_writes,
            worst.join(", "),
            self.watch_p99_millis,
            self.read_p99_millis,
            self.compaction_seconds,
            self.full_list_seconds,
            self.namespace_list_seconds,
            usage.cpu_seconds / seconds * 100.0,
            usage.written_gib,
            usage.stored_mib,
            usage.anonymous_mib,
            usage.cached_mib,
        ));
    }
}

/// What all programs have written to the device with `folder`, including what waited in the kernel's cache. NaN if the
/// folder is on no block device.
pub fn written_gib(folder: &Path) -> f64 {
    rustix::fs::sync();
    let device = folder.metadata().unwrap().dev();
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    fs::read_to_string(path).map_or(f64::NAN, |statistics| {
        let sectors = statistics.split_whitespace().nth(WRITTEN_SECTORS_FIELD);
        sectors.unwrap().parse::<f64>().unwrap() * SECTOR_BYTES / GIB
    })
}

/// The resident memory that no file backs.
pub fn anonymous_mib(server: &Server) -> f64 {
    let bytes = Memory::of(server.pid()).anonymous();
    bytes.expect("the member has ended") as f64 / MIB
}

/// The sum of a column of `fincore` over the files in `folder`: `RES` has the cached bytes, and `SIZE` all.
pub fn files_mib(folder: &Path, column: &str) -> f64 {
    // `find` fails if a file is deleted meanwhile, but still prints the others.
    let output = Command::new("find")
        .arg(folder)
        .args(["-type", "f", "-exec", "fincore", "--bytes", "--noheadings"])
        .args(["--output", column, "{}", "+"])
        .output()
        .unwrap();
    let sizes = String::from_utf8(output.stdout).unwrap();
    assert!(!sizes.is_empty(), "fincore is missing");
    let bytes = sizes.split_whitespace().map(|size| size.parse::<f64>());
    bytes.map(Result::unwrap).sum::<f64>() / MIB
}
