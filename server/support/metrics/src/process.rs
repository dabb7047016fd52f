//! The standard process metrics of Prometheus, read from `/proc` where available.

use super::text::Text;

/// Positions in `/proc/self/stat`, counted from 0 after the process name. The field numbers in proc(5) are three higher.
const USER_TIME_FIELD: usize = 11;
const SYSTEM_TIME_FIELD: usize = 12;
const START_TIME_FIELD: usize = 19;
const VIRTUAL_BYTES_FIELD: usize = 20;
const RESIDENT_PAGES_FIELD: usize = 21;

/// Starts a page of Prometheus metrics with the standard metrics of this process.
pub fn process_metrics() -> Text {
    let mut text = Text::default();
    write_process_metrics(&mut text);
    text
}

/// Adds the metrics of this process to a page.
pub fn write_process_metrics(text: &mut Text) {
    let open_files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as f64;
    let max_files = soft_limit("Max open files");

    text.gauge(
        "os_fd_used",
        "The number of used file descriptors.",
        open_files,
    );
    text.gauge("os_fd_limit", "The file descriptor limit.", max_files);
    text.gauge(
        "process_open_fds",
        "Number of open file descriptors.",
        open_files,
    );
    text.gauge(
        "process_max_fds",
        "Maximum number of open file descriptors.",
        max_files,
    );
    text.gauge(
        "process_virtual_memory_max_bytes",
        "Maximum amount of virtual memory available in bytes.",
        soft_limit("Max address space"),
    );

    write_network_metrics(text);
    write_stat_metrics(text);
}

/// The fields of `/proc/self/stat` after the name.
struct Stat(Vec<f64>);

impl Stat {
    fn read() -> Option<Self> {
        let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
        // Split after the program's name, which is in parentheses and may contain spaces.
        let (_, fields) = stat.rsplit_once(") ")?;
        let fields = fields
            .split(' ')
            .map(|field| field.parse().unwrap_or_default());
        Some(Self(fields.collect()))
    }

    fn field(&self, index: usize) -> f64 {
        self.0.get(index).copied().unwrap_or_default()
    }

    fn cpu_seconds(&self) -> f64 {
        let ticks = self.field(USER_TIME_FIELD) + self.field(SYSTEM_TIME_FIELD);
        ticks / rustix::param::clock_ticks_per_second() as f64
    }
}

/// Seconds of CPU that the process has used; 0 without `/proc`.
pub fn cpu_seconds() -> f64 {
    Stat::read().map_or(0.0, |stat| stat.cpu_seconds())
}

fn write_stat_metrics(text: &mut Text) {
    let Some(stat) = Stat::read() else {
        return;
    };

    let ticks_per_second = rustix::param::clock_ticks_per_second() as f64;
    let page_bytes = rustix::param::page_size() as f64;

    text.counter(
        "process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.",
        stat.cpu_seconds(),
    );
    text.gauge(
        "process_resident_memory_bytes",
        "Resident memory size in bytes.",
        stat.field(RESIDENT_PAGES_FIELD) * page_bytes,
    );
    text.gauge(
        "process_virtual_memory_bytes",
        "Virtual memory size in bytes.",
        stat.field(VIRTUAL_BYTES_FIELD),
    );
    if let Some(boot_seconds) = boot_time() {
        text.gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
            boot_seconds + stat.field(START_TIME_FIELD) / ticks_per_second,
        );
    }
}

/// The boot time, in seconds since the epoch.
fn boot_time() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    line.trim().parse().ok()
}

/// Reads the soft resource limit with this name. Go reports "unlimited" as the largest `u64`, so Cairn does too.
fn soft_limit(name: &str) -> f64 {
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let line = limits.lines().find_map(|line| line.strip_prefix(name));
    let soft = line.and_then(|line| line.split_whitespace().next());
    match soft {
        Some("unlimited") => u64::MAX as f64,
        soft => soft.and_then(|text| text.parse().ok()).unwrap_or_default(),
    }
}

/// Writes the network traffic. Like Go's collector, it counts the whole network namespace, not only this process.
fn write_network_metrics(text: &mut Text) {
    let Ok(netstat) = std::fs::read_to_string("/proc/self/net/netstat") else {
        return;
    };

    // Two lines start with "IpExt: ". The first has the names of the counters, and the second their values.
    let mut lines = netstat
        .lines()
        .filter_map(|line| line.strip_prefix("IpExt: "));
    let (Some(names), Some(values)) = (lines.next(), lines.next()) else {
        return;
    };
    let pairs = names.split(' ').zip(values.split(' '));
    let counter = |counter_name: &str| -> Option<f64> {
        let (_, value) = pairs.clone().find(|(name, _)| *name == counter_name)?;
        value.parse().ok()
    };

    if let (Some(received), Some(sent)) = (counter("InOctets"), counter("OutOctets")) {
        text.counter(
            "process_network_receive_bytes_total",
            "Number of bytes received by the process over the network.",
            received,
        );
        text.counter(
            "process_network_transmit_bytes_total",
            "Number of bytes sent by the process over the network.",
            sent,
        );
    }
}
