//! The CPU time of each thread of a server. Raft and apply each run on a single thread, so their CPU time per put
//! limits the throughput on a machine with many cores.

use std::{collections::BTreeMap, fs};

/// Threads below this many microseconds per request are not shown.
const MIN_SHOWN_MICROS_PER_REQUEST: f64 = 0.05;

/// A sample of the CPU time of all threads of a process.
#[derive(Debug, Default)]
pub struct ThreadCpuSample {
    by_id: BTreeMap<String, ThreadCpu>,
}

#[derive(Debug)]
struct ThreadCpu {
    name: String,
    seconds: f64,
}

/// The CPU time that threads used over several measurements, and the number of requests that they served meanwhile.
#[derive(Debug, Default)]
pub struct ThreadUsage {
    seconds_by_name: BTreeMap<String, f64>,
    requests: f64,
}

impl ThreadCpuSample {
    /// Samples the threads of a process. A thread that exits during the read is left out.
    pub fn read(pid: u32) -> Self {
        let threads = fs::read_dir(format!("/proc/{pid}/task"))
            .unwrap()
            .flatten()
            .filter_map(|thread| {
                let read = |file| fs::read_to_string(thread.path().join(file)).ok();
                // The first field of `schedstat` is the thread's CPU time in nanoseconds.
                let nanos: f64 = read("schedstat")?.split(' ').next()?.parse().ok()?;
                let name = read("comm")?.trim_end().to_owned();
                let id = thread.file_name().into_string().ok()?;
                Some((
                    id,
                    ThreadCpu {
                        name,
                        seconds: nanos / 1e9,
                    },
                ))
            });
        Self {
            by_id: threads.collect(),
        }
    }

    /// The CPU time of all its threads.
    pub fn seconds(&self) -> f64 {
        self.by_id.values().map(|thread| thread.seconds).sum()
    }
}

impl ThreadUsage {
    /// Adds the CPU time between two samples, during which the server handled `requests` requests.
    pub fn add(&mut self, before: &ThreadCpuSample, after: ThreadCpuSample, requests: f64) {
        self.requests += requests;
        for (id, thread) in after.by_id {
            // A thread that is missing from the first sample was started in between.
            let seconds_before = before.by_id.get(&id).map_or(0.0, |earlier| earlier.seconds);
            *self.seconds_by_name.entry(thread.name).or_default() +=
                thread.seconds - seconds_before;
        }
    }

    /// Lists each thread name with its microseconds of CPU per request, the busiest first.
    pub fn to_text(&self) -> String {
        let mut threads: Vec<_> = self
            .seconds_by_name
            .iter()
            .map(|(name, seconds)| (name, seconds * 1e6 / self.requests))
            .collect();
        threads.retain(|(_, micros)| *micros >= MIN_SHOWN_MICROS_PER_REQUEST);
        threads.sort_by(|(_, left_micros), (_, right_micros)| right_micros.total_cmp(left_micros));
        let threads = threads
            .iter()
            .map(|(name, micros)| format!("{name} {micros:.1}"));
        threads.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_is_summed_by_thread_name() {
        let sample = |rows: &[(&str, &str, f64)]| {
            let threads = rows.iter().map(|(id, name, seconds)| {
                (
                    id.to_string(),
                    ThreadCpu {
                        name: name.to_string(),
                        seconds: *seconds,
                    },
                )
            });
            ThreadCpuSample {
                by_id: threads.collect(),
            }
        };
        // (thread ID, name, seconds of CPU)
        let before = sample(&[
            ("1", "apply", 1.0),
            ("2", "worker", 5.0),
            ("3", "idle", 9.0),
        ]);
        let after = [
            ("1", "apply", 3.0),
            ("2", "worker", 7.0),
            ("3", "idle", 9.0),
            ("4", "worker", 1.0),
        ];
        let mut usage = ThreadUsage::default();
        // With a million requests, each second of CPU is one microsecond per request. The workers used 2 + 1 seconds.
        let requests = 1e6;
        usage.add(&before, sample(&after), requests);
        assert_eq!(usage.to_text(), "worker 3.0, apply 2.0");
        assert!(!ThreadCpuSample::read(std::process::id()).by_id.is_empty());
    }
}
