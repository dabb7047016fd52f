//! The CPU of each thread of a server. Raft and apply are one thread each, so their CPU for a put bounds what a machine
//! with many cores can do.

use std::{collections::BTreeMap, fs};

/// Threads below this many microseconds per request are not shown.
const MIN_MICROS: f64 = 0.05;

/// The name and the seconds of CPU of each thread, by its ID.
#[derive(Debug, Default)]
pub struct Threads(BTreeMap<String, (String, f64)>);

/// Seconds of CPU by the name of the threads, summed over several turns, and the requests of those turns.
#[derive(Debug, Default)]
pub struct ThreadUsage {
    seconds: BTreeMap<String, f64>,
    requests: f64,
}

impl Threads {
    /// Reads the threads of a process. One that ends meanwhile is left out.
    pub fn read(pid: u32) -> Self {
        let threads = fs::read_dir(format!("/proc/{pid}/task"))
            .unwrap()
            .flatten()
            .filter_map(|thread| {
                let read = |file| fs::read_to_string(thread.path().join(file)).ok();
                let nanos: f64 = read("schedstat")?.split(' ').next()?.parse().ok()?;
                let name = read("comm")?.trim_end().to_owned();
                Some((thread.file_name().into_string().ok()?, (name, nanos / 1e9)))
            });
        Self(threads.collect())
    }
}

impl ThreadUsage {
    /// Adds a turn.
    pub fn add(&mut self, before: &Threads, after: Threads, requests: f64) {
        self.requests += requests;
        for (id, (name, seconds)) in after.0 {
            let earlier = before.0.get(&id).map_or(0.0, |(_, seconds)| *seconds);
            *self.seconds.entry(name).or_default() += seconds - earlier;
        }
    }

    /// Microseconds per request, the busiest first.
    pub fn to_text(&self) -> String {
        let mut threads: Vec<_> = self
            .seconds
            .iter()
            .map(|(name, seconds)| (name, seconds * 1e6 / self.requests))
            .collect();
        threads.retain(|(_, micros)| *micros >= MIN_MICROS);
        threads.sort_by(|one, other| other.1.total_cmp(&one.1));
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
        let threads = |all: &[(&str, &str, f64)]| {
            let all = all
                .iter()
                .map(|(id, name, cpu)| (id.to_string(), (name.to_string(), *cpu)));
            Threads(all.collect())
        };
        let before = threads(&[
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
        usage.add(&before, threads(&after), 1e6);
        assert_eq!(usage.to_text(), "worker 3.0, apply 2.0");
        assert!(!Threads::read(std::process::id()).0.is_empty());
    }
}
