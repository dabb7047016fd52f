//! Looks for requests that cost Cairn more than etcd. It runs each kind of read on stores with unfavorable histories,
//! called shapes, and a few workloads that write. Some shapes are known to be hard, and others are generated from a
//! seed. The table begins with the worst ratio of CPU per request.

mod requests;
mod steps;

use std::{collections::BTreeSet, time::Duration};

use e2e::Kind;

use self::{
    requests::{Request, Revisions},
    steps::{PREFIX, Step},
};
use crate::{
    Arguments, WARM_UP,
    cluster::{Cluster, SINGLE_MEMBER, VALUE_BYTES, put},
    report::{CaseMeasurements, Measurement, Report},
    workload,
};

/// The name that selects all generated shapes, and how many there are.
const GENERATED: &str = "generated";
const GENERATED_COUNT: u64 = 6;

/// The history that a store has before it is measured. Some requests read at a revision in it, "the past".
struct Shape {
    name: String,
    before_past: Vec<Step>,
    after_past: Vec<Step>,
    requests: &'static [(&'static str, Request)],
}

/// The shapes that people's programs are known to leave.
fn known_shapes() -> Vec<Shape> {
    use Step::{
        Compact, CreateAround, DeleteAll, DeleteHead, Fill, FillElsewhere, PutObjects,
        PutObjectsElsewhere, Renew, Restart, TakeLocks,
    };
    let overwrite = |keys, puts| Step::Overwrite { keys, puts };
    let thin = |keys, kept_one_in| Step::Thin { keys, kept_one_in };
    let shape = |name: &str, before_past: &[Step], after_past: &[Step]| Shape {
        name: name.to_owned(),
        before_past: before_past.to_vec(),
        after_past: after_past.to_vec(),
        requests: Request::ON_EACH_SHAPE,
    };
    vec![
        shape("neighbours", &[Fill(2000)], &[PutObjectsElsewhere(4200)]),
        // Like the pods of Kubernetes: a page has 5 MB.
        shape("objects", &[PutObjects(2000)], &[PutObjects(1000)]),
        shape("hot-key", &[Fill(100), overwrite(1, 50_000)], &[]),
        // Like the leases of Kubernetes' nodes.
        shape("renewed", &[Fill(5000); 9], &[overwrite(4000, 4000)]),
        // The same in no order of keys, so that the versions of a page are not adjacent.
        shape("shuffled", &[Renew(5000); 3], &[Renew(5000); 3]),
        // A page is the whole range, so etcd spends nothing on counting the rest.
        shape("one-page", &[Renew(500); 3], &[Renew(500); 3]),
        // Far more keys came and went since the past than the prefix has.
        shape("churned", &[Fill(600)], &[TakeLocks(20_000)]),
        // Read from far back, and from before the server's start.
        shape("long-renewed", &[Fill(5000); 20], &[Fill(5000); 20]),
        shape(
            "restarted",
            &[Fill(5000); 20],
            &[&[Fill(5000); 60][..], &[Restart]].concat(),
        ),
        // A small prefix that never changes, in a store that does.
        shape("quiet", &[Fill(100)], &[FillElsewhere(5000); 60]),
        // The same between two prefixes that gain keys in turn.
        shape("surrounded", &[Fill(2000)], &[CreateAround(100_000)]),
        shape("queue", &[Fill(57_000), DeleteHead(56_000), Compact], &[]),
        shape("emptied", &[Fill(100_000), DeleteAll, Compact], &[]),
        shape(
            "thinned",
            &[Fill(100_000), thin(100_000, 100), Compact],
            &[],
        ),
        shape("locked", &[TakeLocks(20_000)], &[]),
        Shape {
            requests: Request::ON_PLAIN_STORE,
            ..shape("plain", &[Fill(requests::PLAIN_KEYS)], &[])
        },
        Shape {
            requests: Request::ON_MANY_OBJECTS,
            ..shape("many-objects", &[PutObjects(requests::MANY_OBJECTS)], &[])
        },
        Shape {
            requests: Request::ON_LARGE_STORE,
            ..shape("ten-million", &[Fill(requests::LARGE_STORE_KEYS)], &[])
        },
    ]
}

fn generated_shape(seed: u64) -> Shape {
    let (before_past, after_past) = steps::generate(seed);
    Shape {
        name: format!("seed-{seed}"),
        before_past,
        after_past,
        requests: Request::ON_EACH_SHAPE,
    }
}

/// The names of shapes that `--only` accepts.
fn shape_names() -> Vec<String> {
    let known = known_shapes().into_iter().map(|shape| shape.name);
    known.chain([GENERATED.to_owned()]).collect()
}

fn request_names() -> Vec<String> {
    let requests = known_shapes().into_iter().flat_map(|shape| shape.requests);
    let names: BTreeSet<_> = requests.map(|(name, _)| *name).collect();
    names.into_iter().map(str::to_owned).collect()
}

/// The names that `--only` accepts: shapes, and requests to measure on them.
pub fn names() -> Vec<String> {
    [shape_names(), request_names()].concat()
}

/// Measures the shapes and requests that `--only` names, or all of them. Returns whether all results are within their limits.
pub async fn run(report: &mut Report, arguments: &Arguments) -> bool {
    let (rounds, round_duration) = (arguments.rounds(), arguments.round_duration());
    let mut shapes = known_shapes();
    shapes.retain(|shape| arguments.selects_among(&shape_names(), &shape.name));
    if arguments.selects_among(&shape_names(), GENERATED) {
        let first_seed = u64::from(arguments.seed);
        shapes.extend((first_seed..first_seed + GENERATED_COUNT).map(generated_shape));
    }

    let mut results = Vec::new();
    for shape in shapes {
        let mut requests = shape.requests.to_vec();
        requests.retain(|(name, _)| arguments.selects_among(&request_names(), name));
        if requests.is_empty() {
            continue;
        }
        let [before, after] = [&shape.before_past, &shape.after_past].map(|steps| describe(steps));
        report.print(&format!("{}: {before}, the past, {after}", shape.name));
        let cairn_store = ShapedStore::start(Kind::Cairn, &shape).await;
        let baseline_store = ShapedStore::start(arguments.baseline().kind(), &shape).await;
        for (request_name, request) in requests {
            let name = format!("{}/{request_name}", shape.name);
            // A quick answer proves nothing if it is wrong.
            assert_eq!(
                cairn_store.send_once(request).await,
                baseline_store.send_once(request).await,
                "{name}"
            );
            cairn_store.measure(request, WARM_UP).await;
            baseline_store.measure(request, WARM_UP).await;

            let [cairn, baseline] = workload::take_turns(
                rounds,
                async || cairn_store.measure(request, round_duration).await,
                async || baseline_store.measure(request, round_duration).await,
            )
            .await;
            results.push((name, request, CaseMeasurements { cairn, baseline }));
        }
    }

    results.sort_by(|(.., a), (.., b)| b.cpu_ratio().total_cmp(&a.cpu_ratio()));
    report.print_header();
    for (name, request, measurements) in &results {
        report.check_case(name, None, measurements);
        if let Some(limit) = request.max_cpu_ratio().filter(|_| !arguments.before) {
            report.check_limit(&format!("CPU of {name}"), measurements.cpu_ratio(), limit);
        }
    }
    report.conclude("no line uses more CPU or is slower, beyond the spread")
}

/// The steps as text, with a repeated step named once.
fn describe(steps: &[Step]) -> String {
    let runs = steps.chunk_by(|a, b| a == b).map(|run| match run.len() {
        1 => format!("{:?}", run[0]),
        count => format!("{count} x {:?}", run[0]),
    });
    format!("[{}]", runs.collect::<Vec<_>>().join(", "))
}

/// One member with a store of some shape.
struct ShapedStore {
    cluster: Cluster,
    revisions: Revisions,
}

impl ShapedStore {
    async fn start(kind: Kind, shape: &Shape) -> Self {
        let mut cluster = Cluster::start(kind, SINGLE_MEMBER, VALUE_BYTES).await;
        for step in &shape.before_past {
            step.apply(&mut cluster).await;
        }
        let past = cluster.revision().await;
        for step in &shape.after_past {
            step.apply(&mut cluster).await;
        }

        // A watch of the prefix is over when it gets this put.
        let last_put = put(PREFIX, u64::MAX, VALUE_BYTES);
        cluster.kv(0).put(last_put).await.unwrap();
        let last = cluster.revision().await;
        cluster.wait_until_idle().await;
        Self {
            cluster,
            revisions: Revisions { past, last },
        }
    }

    async fn send_once(&self, request: Request) -> Option<requests::Answer> {
        request.send(self.cluster.channel(0), self.revisions).await
    }

    async fn measure(&self, request: Request, round_duration: Duration) -> Measurement {
        let _watchers = request.open_watchers(&self.cluster).await;
        let revisions = self.revisions;
        let send = move |channel| request.send(channel, revisions);
        workload::repeat(&self.cluster, request.clients(), round_duration, send).await
    }
}
