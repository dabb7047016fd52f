//! Measures how one client's flood of requests delays a quiet client, which sends one request at a time. It compares
//! servers with and without client limits. It also measures the overhead of client limits and of the audit log.

use std::{
    cell::Cell,
    net::Ipv4Addr,
    path::Path,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use e2e::Kind;
use proto::etcdserverpb::{
    RangeRequest, RequestOp, TxnRequest, kv_client::KvClient, request_op::Request,
};
use tokio::{
    task::{LocalSet, spawn_blocking, spawn_local},
    time::sleep,
};
use tonic::transport::Endpoint;

use crate::{
    MANY_KEYS, PAGE_KEYS, WARM_UP,
    cluster::{Cluster, SINGLE_MEMBER, VALUE_BYTES, put},
    report::{Measurement, Report, median},
    workload::{self, Workload},
};

/// The names that select these two benchmarks with `--only`.
pub const FLOOD: &str = "flood";
pub const AUDIT: &str = "audit";

/// The source address of the flood. The server identifies clients by address, so it differs from the measured client's.
const FLOOD_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const FLOOD_CONNECTIONS: usize = 10;
/// (name, kind of request, number of concurrent callers)
const FLOODS: [(&str, Flood, usize); 5] = [
    ("puts", Flood::Puts, 1000),
    ("gets", Flood::Gets, 1000),
    ("txns", Flood::Txns, 100),
    ("lists", Flood::Lists, 100),
    ("scans", Flood::Scans, 32),
];
/// The puts in each transaction of a flood.
const TXN_PUTS: u64 = 100;
/// The share of one core that the flooding client may use. With more, it would starve the quiet client of CPU, whatever
/// the server does.
const FLOOD_CPU_SHARE: f64 = 0.5;
/// The quiet client pauses this long after each request.
const REQUEST_PAUSE: Duration = Duration::from_millis(2);
/// The client limits that are compared, as (name in the report, content of the limits file).
const LIMITS: [(&str, &str); 2] = [
    ("fair share", "fairShare: {}"),
    (
        "and a rate",
        "{fairShare: {}, clients: [{name: 127.0.0.2, requestsPerSecond: 200}]}",
    ),
];
/// Limits of every kind, set so high that no request is throttled. They show the cost of checking limits.
const HIGH_LIMITS: &str = "
clients: [{name: '*', requestsPerSecond: 10000000, bytesPerSecond: 100GiB, concurrentRequests: 10000}]
prefixes: [{prefix: put/, requestsPerSecond: 10000000}, {prefix: many/, requestsPerSecond: 10000000}]
fairShare: {}";

/// The requests of a flood. Puts and gets cost the client more CPU than the server. Scans cost the client almost none.
#[derive(Clone, Copy)]
enum Flood {
    Puts,
    Gets,
    Txns,
    /// Lists of [`PAGE_KEYS`] keys.
    Lists,
    /// Lists of [`MANY_KEYS`] keys with a filter that none of them passes.
    Scans,
}

async fn start_filled_cluster(kind: Kind, flags: &[String]) -> Cluster {
    let cluster = Cluster::start_with(kind, SINGLE_MEMBER, VALUE_BYTES, flags).await;
    cluster.fill("page/", PAGE_KEYS).await;
    cluster.fill("many/", MANY_KEYS).await;
    cluster
}

/// Writes a limits file, and returns the server flag that loads it.
fn write_limits_and_get_flag(folder: &Path, name: &str, limits: &str) -> String {
    let path = folder.join(name);
    std::fs::write(&path, limits).unwrap();
    format!("--cairn-limits-file={}", path.display())
}

/// Measures the overhead of the audit log and of client limits, each against a server without the feature.
pub async fn measure_costs(report: &mut Report, rounds: u64, round_duration: Duration) {
    const CLIENTS: usize = 256;

    let folder = tempfile::tempdir().unwrap();
    let audit_log_flag = format!("--cairn-audit-log={}/audit.log", folder.path().display());
    // (name of the feature, flags that enable it)
    let variants = [
        (
            "audit file",
            vec![audit_log_flag, "--cairn-audit-reads".to_owned()],
        ),
        (
            "limits",
            vec![write_limits_and_get_flag(
                folder.path(),
                "limits",
                HIGH_LIMITS,
            )],
        ),
    ];

    report.print("with : without, medians of the turns' ratios");
    for (name, flags) in variants {
        // The first server has the feature and the second does not. Both are new, so that they hold the same data.
        let clusters = [
            start_filled_cluster(Kind::Cairn, &flags).await,
            start_filled_cluster(Kind::Cairn, &[]).await,
        ];
        for (case_name, workload) in [("put-256", Workload::Put), ("get-256", Workload::Get)] {
            for cluster in &clusters {
                workload::measure(cluster, workload, CLIENTS, WARM_UP).await;
            }
            let measure =
                async |cluster| workload::measure(cluster, workload, CLIENTS, round_duration).await;
            let measurements = workload::take_turns(
                rounds,
                async || measure(&clusters[0]).await,
                async || measure(&clusters[1]).await,
            )
            .await;

            let [with_feature, without_feature] = &measurements;
            let pairs = || with_feature.iter().zip(without_feature);
            let median_ratio = |metric: fn(&Measurement) -> f64| {
                median(pairs().map(|(with, without)| metric(with) / metric(without)))
            };
            report.print(&format!(
                "  {name:<10} {case_name}: operations {:.2}, CPU per request {:.2} ({:+.1} us)",
                median_ratio(|measurement| measurement.per_second),
                median_ratio(|measurement| measurement.cpu_micros_per_unit),
                median(
                    pairs()
                        .map(|(with, without)| with.cpu_micros_per_unit
                            - without.cpu_micros_per_unit)
                ),
            ));
        }
    }
}

/// Indexes of the quiet client's operations in [`Samples`].
const PUT: usize = 0;
const GET: usize = 1;

/// The measurements of one server under one flood.
#[derive(Default)]
struct Samples {
    /// The quiet client's latencies in milliseconds, indexed by [`PUT`] and [`GET`].
    latencies: [Vec<f64>; 2],
    /// The flood's successful requests per second, for each round.
    flood_rates: Vec<f64>,
}

impl Samples {
    /// The latency below which `fraction` of the samples lie. `operation` is [`PUT`] or [`GET`].
    fn percentile(&mut self, operation: usize, fraction: f64) -> f64 {
        let latencies = &mut self.latencies[operation];
        latencies.sort_by(f64::total_cmp);
        latencies[(latencies.len() as f64 * fraction) as usize]
    }
}

/// Measures the latency of a quiet client, which sends one request at a time: alone, and during each flood of requests.
pub async fn measure_floods(report: &mut Report, rounds: u64, round_duration: Duration) {
    let folder = tempfile::tempdir().unwrap();
    // (name in the report, kind of server, extra flags)
    let mut servers = vec![
        ("etcd".to_owned(), Kind::Etcd, vec![]),
        ("Cairn".to_owned(), Kind::Cairn, vec![]),
    ];
    servers.extend(LIMITS.map(|(name, limits)| {
        (
            format!("Cairn, {name}"),
            Kind::Cairn,
            vec![write_limits_and_get_flag(folder.path(), name, limits)],
        )
    }));

    report.print(
        "a quiet client beside a flood: p50 and p99 in ms, and the p99 as a multiple of that alone",
    );
    // The first entry, `None`, is the baseline without a flood. Each server has one `Samples` for each entry.
    let floods = || [None].into_iter().chain(FLOODS.map(Some));
    let mut clusters = Vec::new();
    for (name, kind, flags) in servers {
        let samples: Vec<_> = floods().map(|_| Samples::default()).collect();
        let cluster = start_filled_cluster(kind, &flags).await;
        cluster.wait_until_idle().await;
        clusters.push((name, cluster, samples));
    }

    // The servers alternate within each round, so that a slow phase of the machine affects all of them.
    for _ in 0..rounds {
        for (_, cluster, samples) in &mut clusters {
            for (flood, samples) in floods().zip(samples) {
                let flood = flood.map(|(_, flood_kind, concurrency)| (flood_kind, concurrency));
                measure_quiet_client(cluster.url(), flood, round_duration, samples).await;
                // A flood of writes leaves flushes and compactions behind, which must not affect the next measurement.
                cluster.wait_until_idle().await;
            }
        }
    }

    for (name, _, mut samples) in clusters {
        let without_flood = &mut samples[0];
        let p99_alone = [PUT, GET].map(|operation| without_flood.percentile(operation, 0.99));
        for (flood, samples) in floods().zip(&mut samples) {
            let [puts, gets] = [PUT, GET].map(|operation| {
                let p50 = samples.percentile(operation, 0.5);
                let p99 = samples.percentile(operation, 0.99);
                format!("{p50:6.2} {p99:7.2} {:6.1}", p99 / p99_alone[operation])
            });
            let flood_rate = median(samples.flood_rates.iter().copied());
            let flood_label = match flood {
                Some((flood_name, ..)) => format!("{flood_rate:.0} {flood_name}/s"),
                None => "alone".to_owned(),
            };
            report.print(&format!(
                "  {name:<18} {flood_label:>14}   put {puts}   get {gets}"
            ));
        }
    }
}

/// Runs a client on its own thread and runtime, so that the flood's tasks cannot delay the quiet client's.
fn spawn_client_thread<T: Send + 'static>(
    client: impl AsyncFnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> {
    let done = spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        LocalSet::new().block_on(&runtime.unwrap(), client())
    });
    async { done.await.unwrap() }
}

/// Runs the quiet client for `round_duration` and adds its latencies to `samples`. `flood` is the kind of request and
/// the number of callers that run beside it, if any.
async fn measure_quiet_client(
    url: &str,
    flood: Option<(Flood, usize)>,
    round_duration: Duration,
    samples: &mut Samples,
) {
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let success_count = Arc::new(AtomicU64::new(0));
    let flood_task = flood.map(|(flood_kind, concurrency)| {
        let endpoint = endpoint.clone().local_address(Some(FLOOD_ADDRESS.into()));
        let stop = Arc::clone(&stop);
        let success_count = Arc::clone(&success_count);
        spawn_client_thread(async move || {
            flood_until(&endpoint, flood_kind, concurrency, &stop, success_count).await
        })
    });

    // A flood gets a longer warm-up, so that it has used up the initial burst that a rate limit allows.
    let warm_up = if flood.is_some() {
        3 * WARM_UP
    } else {
        WARM_UP
    };
    sleep(warm_up).await;

    let successes_before = success_count.load(Relaxed);
    let began = Instant::now();
    let latencies =
        spawn_client_thread(async move || run_quiet_client(&endpoint, round_duration).await).await;
    let flood_requests = success_count.load(Relaxed) - successes_before;
    samples
        .flood_rates
        .push(flood_requests as f64 / began.elapsed().as_secs_f64());

    stop.store(true, Relaxed);
    if let Some(flood_task) = flood_task {
        flood_task.await;
    }
    for (all_latencies, new_latencies) in samples.latencies.iter_mut().zip(latencies) {
        all_latencies.extend(new_latencies);
    }
}

/// Alternates puts and gets for `round_duration`. Returns their latencies in milliseconds, indexed by [`PUT`] and
/// [`GET`].
async fn run_quiet_client(endpoint: &Endpoint, round_duration: Duration) -> [Vec<f64>; 2] {
    let mut kv = KvClient::new(endpoint.connect().await.unwrap());
    let mut latencies = [Vec::new(), Vec::new()];
    let began = Instant::now();
    for key in (0..).take_while(|_| began.elapsed() < round_duration) {
        for (operation, latencies) in latencies.iter_mut().enumerate() {
            let sent_at = Instant::now();
            match operation {
                PUT => drop(kv.put(put("quiet/", key, VALUE_BYTES)).await.unwrap()),
                // The get reads one of the keys with which the store was filled.
                _ => drop(kv.range(workload::range(Workload::Get, key)).await.unwrap()),
            }
            latencies.push(sent_at.elapsed().as_secs_f64() * 1e3);
            sleep(REQUEST_PAUSE).await;
        }
    }
    latencies
}

fn txn_of_puts(prefix: &str, keys: std::ops::Range<u64>) -> TxnRequest {
    let op = |key| RequestOp {
        request: Some(Request::RequestPut(put(prefix, key, VALUE_BYTES))),
    };
    TxnRequest {
        success: keys.map(op).collect(),
        ..TxnRequest::default()
    }
}

/// Runs `concurrency` concurrent callers until `stop` is set, and counts their successful requests in `success_count`.
/// Each caller sends its next request at once, even after a refusal.
async fn flood_until(
    endpoint: &Endpoint,
    flood_kind: Flood,
    concurrency: usize,
    stop: &AtomicBool,
    success_count: Arc<AtomicU64>,
) {
    let channels = [(); FLOOD_CONNECTIONS].map(|()| endpoint.connect_lazy());

    let cpu_cap = Rc::new(CpuCap::new());
    for caller in 0..concurrency {
        let channel = channels[caller % FLOOD_CONNECTIONS].clone();
        let cpu_cap = Rc::clone(&cpu_cap);
        let success_count = Arc::clone(&success_count);
        spawn_local(async move {
            let mut kv = KvClient::new(channel.clone());
            for request_number in 0.. {
                // Each caller cycles through its own 100 keys.
                let key = caller as u64 * 100 + request_number % 100;
                let is_success = match flood_kind {
                    Flood::Puts => kv.put(put("put/", key, VALUE_BYTES)).await.is_ok(),
                    Flood::Gets => kv.range(workload::range(Workload::Get, key)).await.is_ok(),
                    Flood::Txns => kv
                        .txn(txn_of_puts("put/", key..key + TXN_PUTS))
                        .await
                        .is_ok(),
                    Flood::Lists => workload::read_range(channel.clone(), Workload::ListAll, key)
                        .await
                        .is_ok(),
                    Flood::Scans => {
                        // No key passes this filter, so the server reads the whole range and returns nothing.
                        let scan = RangeRequest {
                            min_mod_revision: i64::MAX,
                            ..workload::range(Workload::ListPage, key)
                        };
                        kv.range(scan).await.is_ok()
                    }
                };
                success_count.fetch_add(u64::from(is_success), Relaxed);
                cpu_cap.sleep_if_over_cpu_share();
            }
        });
    }

    // The tasks above never return. They are dropped with this thread's runtime.
    while !stop.load(Relaxed) {
        sleep(REQUEST_PAUSE).await;
    }
}

/// Keeps this thread within [`FLOOD_CPU_SHARE`] by short sleeps. A cgroup limit would instead stop the thread for many
/// milliseconds at a time.
struct CpuCap {
    /// The time of the last check, and the thread's CPU time then.
    last_check: Cell<(Instant, Duration)>,
}

impl CpuCap {
    const PERIOD: Duration = Duration::from_millis(1);

    fn new() -> Self {
        Self {
            last_check: Cell::new((Instant::now(), Self::thread_cpu_time())),
        }
    }

    fn thread_cpu_time() -> Duration {
        // The first field is the CPU time in nanoseconds.
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        Duration::from_nanos(text.split(' ').next().unwrap().parse().unwrap())
    }

    /// Sleeps until the CPU time since the last check is within the allowed share of the elapsed time.
    fn sleep_if_over_cpu_share(&self) {
        let (checked_at, cpu_before) = self.last_check.get();
        if checked_at.elapsed() >= Self::PERIOD {
            let cpu_now = Self::thread_cpu_time();
            let required_elapsed = (cpu_now - cpu_before).div_f64(FLOOD_CPU_SHARE);
            thread::sleep(required_elapsed.saturating_sub(checked_at.elapsed()));
            self.last_check.set((Instant::now(), cpu_now));
        }
    }
}
