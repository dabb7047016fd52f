//! Measures what one client's flood does to a quiet client, with and without limits, and what limits and the audit
//! stream cost.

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
    cluster::{Cluster, VALUE_BYTES, put},
    report::{Report, Turn, median},
    workload::{self, Workload},
};

/// The names of these lines, for `--only`.
pub const FLOOD: &str = "flood";
pub const AUDIT: &str = "audit";

/// The flood's own address, which makes it another client than the quiet one.
const FLOOD_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const FLOOD_CONNECTIONS: usize = 10;
/// The workloads of a flood, and their callers.
const FLOODS: [(&str, Flood, usize); 5] = [
    ("puts", Flood::Puts, 1000),
    ("gets", Flood::Gets, 1000),
    ("txns", Flood::Txns, 100),
    ("lists", Flood::Lists, 100),
    ("scans", Flood::Scans, 32),
];
/// The puts in each transaction of a flood.
const TXN_PUTS: u64 = 100;
/// The share of one core that the flood's client may use. More would take the machine from the quiet client, whatever
/// the server does.
const FLOOD_CPU_SHARE: f64 = 0.5;
/// The quiet client pauses this long after each request.
const PAUSE: Duration = Duration::from_millis(2);
/// The files of limits that are compared.
const LIMITS: [(&str, &str); 2] = [
    ("fair share", "fairShare: {}"),
    (
        "and a rate",
        "{fairShare: {}, clients: [{name: 127.0.0.2, requestsPerSecond: 200}]}",
    ),
];
/// Limits of each kind that no line reaches.
const HIGH_LIMITS: &str = "
clients: [{name: '*', requestsPerSecond: 10000000, bytesPerSecond: 100GiB, concurrentRequests: 10000}]
prefixes: [{prefix: put/, requestsPerSecond: 10000000}, {prefix: many/, requestsPerSecond: 10000000}]
fairShare: {}";

/// The first two of these cost their client more than the server, and the last one costs it nearly nothing.
#[derive(Clone, Copy)]
enum Flood {
    Puts,
    Gets,
    Txns,
    /// Of [`PAGE_KEYS`] keys.
    Lists,
    /// Lists of [`MANY_KEYS`] keys with a filter that none of them passes.
    Scans,
}

async fn start(kind: Kind, flags: &[String]) -> Cluster {
    let cluster = Cluster::start_with(kind, 1, VALUE_BYTES, flags).await;
    cluster.fill("page/", PAGE_KEYS).await;
    cluster.fill("many/", MANY_KEYS).await;
    cluster
}

fn limits_flag(folder: &Path, name: &str, limits: &str) -> String {
    let path = folder.join(name);
    std::fs::write(&path, limits).unwrap();
    format!("--cairn-limits-file={}", path.display())
}

/// Compares servers with limits or an audit file with a plain one.
pub async fn measure_costs(report: &mut Report, rounds: u64, time: Duration) {
    let folder = tempfile::tempdir().unwrap();
    let log = format!("--cairn-audit-log={}/audit.log", folder.path().display());
    let variants = [
        ("audit file", vec![log, "--cairn-audit-reads".to_owned()]),
        (
            "limits",
            vec![limits_flag(folder.path(), "limits", HIGH_LIMITS)],
        ),
    ];

    report.print("with : without, medians of the turns' ratios");
    for (name, flags) in variants {
        // New servers for each variant, so that both have the same history.
        let clusters = [
            start(Kind::Cairn, &flags).await,
            start(Kind::Cairn, &[]).await,
        ];
        for (line, workload) in [("put-256", Workload::Put), ("get-256", Workload::Get)] {
            let mut turns = [Vec::new(), Vec::new()];
            for cluster in &clusters {
                workload::turn(cluster, workload, 256, WARM_UP).await;
            }
            for round in 0..rounds as usize {
                for index in [round % 2, 1 - round % 2] {
                    turns[index].push(workload::turn(&clusters[index], workload, 256, time).await);
                }
            }

            let pairs = || turns[0].iter().zip(&turns[1]);
            let ratio = |figure: fn(&Turn) -> f64| {
                median(pairs().map(|(with, without)| figure(with) / figure(without)))
            };
            report.print(&format!(
                "  {name:<10} {line}: operations {:.2}, CPU per request {:.2} ({:+.1} us)",
                ratio(|turn| turn.per_second),
                ratio(|turn| turn.cpu_micros),
                median(pairs().map(|(with, without)| with.cpu_micros - without.cpu_micros)),
            ));
        }
    }
}

/// Indexes of the quiet client's operations in [`Samples`].
const PUT: usize = 0;
const GET: usize = 1;

/// The milliseconds of the quiet client's puts and gets, and the flood's requests per second in each turn.
#[derive(Default)]
struct Samples {
    latencies: [Vec<f64>; 2],
    flood_rates: Vec<f64>,
}

impl Samples {
    /// `operation` is [`PUT`] or [`GET`].
    fn percentile(&mut self, operation: usize, share: f64) -> f64 {
        let latencies = &mut self.latencies[operation];
        latencies.sort_by(f64::total_cmp);
        latencies[(latencies.len() as f64 * share) as usize]
    }
}

/// Measures a quiet client alone and beside each flood.
pub async fn measure_floods(report: &mut Report, rounds: u64, time: Duration) {
    let folder = tempfile::tempdir().unwrap();
    let mut servers = vec![
        ("etcd".to_owned(), Kind::Etcd, vec![]),
        ("Cairn".to_owned(), Kind::Cairn, vec![]),
    ];
    servers.extend(LIMITS.map(|(name, limits)| {
        (
            format!("Cairn, {name}"),
            Kind::Cairn,
            vec![limits_flag(folder.path(), name, limits)],
        )
    }));

    report.print(
        "a quiet client beside a flood: p50 and p99 in ms, and the p99 as a multiple of that alone",
    );
    let floods = || [None].into_iter().chain(FLOODS.map(Some));
    let mut clusters = Vec::new();
    for (name, kind, flags) in servers {
        let samples: Vec<_> = floods().map(|_| Samples::default()).collect();
        let cluster = start(kind, &flags).await;
        cluster.wait_until_idle().await;
        clusters.push((name, cluster, samples));
    }

    // The servers take turns, so that a slow minute of the machine is not one server's.
    for _ in 0..rounds {
        for (_, cluster, samples) in &mut clusters {
            for (flood, samples) in floods().zip(samples) {
                let flood = flood.map(|(_, workload, callers)| (workload, callers));
                turn(cluster.url(), flood, time, samples).await;
                // A flood of writes leaves flushes and compactions behind, which are not the next flood's.
                cluster.wait_until_idle().await;
            }
        }
    }

    for (name, _, mut samples) in clusters {
        let alone = [PUT, GET].map(|operation| samples[0].percentile(operation, 0.99));
        for (flood, samples) in floods().zip(&mut samples) {
            let [puts, gets] = [PUT, GET].map(|operation| {
                let [p50, p99] = [0.5, 0.99].map(|share| samples.percentile(operation, share));
                format!("{p50:6.2} {p99:7.2} {:6.1}", p99 / alone[operation])
            });
            let flood_rates = median(samples.flood_rates.iter().copied());
            let flood = flood.map_or("alone".to_owned(), |(name, ..)| {
                format!("{flood_rates:.0} {name}/s")
            });
            report.print(&format!(
                "  {name:<18} {flood:>14}   put {puts}   get {gets}"
            ));
        }
    }
}

/// Runs a client on a thread of its own, so that it shares no scheduler with another one.
fn run_client<T: Send + 'static>(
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

async fn turn(url: &str, flood: Option<(Flood, usize)>, time: Duration, samples: &mut Samples) {
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let answered = Arc::new(AtomicU64::new(0));
    let flooding = flood.map(|(workload, callers)| {
        let endpoint = endpoint.clone().local_address(Some(FLOOD_ADDRESS.into()));
        let stop = Arc::clone(&stop);
        let answered = Arc::clone(&answered);
        run_client(async move || flood_until(&endpoint, workload, callers, &stop, answered).await)
    });

    // The burst that a rate allows is over by then.
    sleep(if flood.is_some() {
        3 * WARM_UP
    } else {
        WARM_UP
    })
    .await;

    let before = answered.load(Relaxed);
    let began = Instant::now();
    let latencies = run_client(async move || run_quiet_client(&endpoint, time).await).await;
    samples
        .flood_rates
        .push((answered.load(Relaxed) - before) as f64 / began.elapsed().as_secs_f64());

    stop.store(true, Relaxed);
    if let Some(flooding) = flooding {
        flooding.await;
    }
    for (all, latencies) in samples.latencies.iter_mut().zip(latencies) {
        all.extend(latencies);
    }
}

async fn run_quiet_client(endpoint: &Endpoint, time: Duration) -> [Vec<f64>; 2] {
    let mut kv = KvClient::new(endpoint.connect().await.unwrap());
    let mut latencies = [Vec::new(), Vec::new()];
    let began = Instant::now();
    for key in (0..).take_while(|_| began.elapsed() < time) {
        for (operation, latencies) in latencies.iter_mut().enumerate() {
            let began = Instant::now();
            match operation {
                PUT => drop(kv.put(put("quiet/", key, VALUE_BYTES)).await.unwrap()),
                _ => drop(kv.range(workload::range(Workload::Get, key)).await.unwrap()),
            }
            latencies.push(began.elapsed().as_secs_f64() * 1e3);
            sleep(PAUSE).await;
        }
    }
    latencies
}

fn put_txn(prefix: &str, keys: std::ops::Range<u64>) -> TxnRequest {
    let op = |key| RequestOp {
        request: Some(Request::RequestPut(put(prefix, key, VALUE_BYTES))),
    };
    TxnRequest {
        success: keys.map(op).collect(),
        ..TxnRequest::default()
    }
}

/// Each caller sends its next request at once, also after a refusal.
async fn flood_until(
    endpoint: &Endpoint,
    workload: Flood,
    callers: usize,
    stop: &AtomicBool,
    answered: Arc<AtomicU64>,
) {
    let channels = [(); FLOOD_CONNECTIONS].map(|()| endpoint.connect_lazy());

    let cap = Rc::new(CpuCap::new());
    for caller in 0..callers {
        let channel = channels[caller % FLOOD_CONNECTIONS].clone();
        let cap = Rc::clone(&cap);
        let answered = Arc::clone(&answered);
        spawn_local(async move {
            let mut kv = KvClient::new(channel.clone());
            for n in 0.. {
                let key = caller as u64 * 100 + n % 100;
                let is_answered = match workload {
                    Flood::Puts => kv.put(put("put/", key, VALUE_BYTES)).await.is_ok(),
                    Flood::Gets => kv.range(workload::range(Workload::Get, key)).await.is_ok(),
                    Flood::Txns => kv.txn(put_txn("put/", key..key + TXN_PUTS)).await.is_ok(),
                    Flood::Lists => workload::read_range(channel.clone(), Workload::ListAll, key)
                        .await
                        .is_ok(),
                    Flood::Scans => {
                        let scan = RangeRequest {
                            min_mod_revision: i64::MAX,
                            ..workload::range(Workload::ListPage, key)
                        };
                        kv.range(scan).await.is_ok()
                    }
                };
                answered.fetch_add(u64::from(is_answered), Relaxed);
                cap.enforce();
            }
        });
    }

    while !stop.load(Relaxed) {
        sleep(PAUSE).await;
    }
}

/// Keeps this thread within [`FLOOD_CPU_SHARE`]. A control group would stop it for many milliseconds at a time.
struct CpuCap {
    /// The time and the thread's CPU at the last check.
    last: Cell<(Instant, Duration)>,
}

impl CpuCap {
    const PERIOD: Duration = Duration::from_millis(1);

    fn new() -> Self {
        Self {
            last: Cell::new((Instant::now(), Self::used())),
        }
    }

    fn used() -> Duration {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        Duration::from_nanos(text.split(' ').next().unwrap().parse().unwrap())
    }

    fn enforce(&self) {
        let (checked_at, used_before) = self.last.get();
        if checked_at.elapsed() >= Self::PERIOD {
            let used = Self::used();
            thread::sleep(
                (used - used_before)
                    .div_f64(FLOOD_CPU_SHARE)
                    .saturating_sub(checked_at.elapsed()),
            );
            self.last.set((Instant::now(), used));
        }
    }
}
