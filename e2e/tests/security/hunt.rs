//! The hunt: a greedy tenant makes seeded, extreme but legal calls beside a quiet one. The quiet tenant must lose no
//! request, and the member must stay within its memory.
//!
//! Each round has a member of its own with the same data, so `CAIRN_SEED=n CAIRN_ROUNDS=1` repeats one.
//! `plan.rs` draws what the neighbour does, `neighbour.rs` does it, and `quiet.rs` is the other tenant.

mod neighbour;
mod plan;
mod quiet;

use std::{fs, path::Path, time::Duration};

use bytes::Bytes;
use e2e::{
    Etcdctl, Kind, Server,
    client::{channel, eventually},
    etcdctl::assert_success,
    process::{Memory, copy},
    setting, tool,
};
use proto::etcdserverpb::{
    AuthenticateRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
    auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient, request_op::Request,
};

use self::{neighbour::Neighbour, plan::Plan, quiet::QuietClient};

const MIB: usize = 1 << 20;
/// The memory of the member's container. Half of it is for clients, as by default.
const MEMORY_CAP: usize = 1024 * MIB;
const MEMORY_FLAG: &str = "--cairn-client-memory-bytes=536870912";
/// The limits of `docs/kubernetes/control-planes.md`. Half of the rounds have none.
const LIMITS: &str = r#"{"fairShare": {}, "clients": [{"name": "tenant-*", "keyPrefix": "/{user}/",
    "storedBytes": "200Mi", "requestsPerSecond": 500, "burst": 50, "bytesPerSecond": "50Mi",
    "watches": 2000, "leases": 2000}]}"#;

const GREEDY: &str = "tenant-a";
const QUIET: &str = "tenant-b";
/// The greedy tenant has many small keys on one lease, and large values that together fill a pool for responses.
const SMALL_KEYS: usize = 700_000;
const LEASE: i64 = 7;
const LARGE_VALUES: usize = 70;
/// The quiet tenant's list is a large response too.
const QUIET_VALUES: usize = 5;
const VALUE_BYTES: usize = 1_000_000;
const KEYS_PER_TXN: usize = 125;

/// How long the quiet client is measured alone, and at least beside its neighbour.
const TIME_ALONE: Duration = Duration::from_secs(1);
const TIME_BESIDE: Duration = Duration::from_secs(3);

async fn log_in(url: &str, user: &str) -> Result<String, tonic::Status> {
    let request = AuthenticateRequest {
        name: user.to_owned(),
        password: user.to_owned(),
    };
    let response = AuthClient::new(channel(url)).authenticate(request).await?;
    Ok(response.into_inner().token)
}

/// Writes the data directory that each round starts with.
async fn write_template(data: &Path) {
    let flags = ["--unsafe-no-fsync"];
    let mut server = Server::launch_single(Kind::Cairn, data, data.with_extension("log"), &flags);
    server.wait_ready();
    let lease = LeaseGrantRequest {
        id: LEASE,
        ttl: 36_000,
    };
    let mut leases = LeaseClient::new(channel(server.url()));
    leases.lease_grant(lease).await.unwrap();

    let mut kv = KvClient::new(channel(server.url()));
    for first in (0..SMALL_KEYS).step_by(KEYS_PER_TXN) {
        let puts = (first..first + KEYS_PER_TXN).map(|number| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: format!("/{GREEDY}/small/{number:x}").into(),
                lease: LEASE,
                ..PutRequest::default()
            })),
        });
        let txn = TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        };
        kv.txn(txn).await.unwrap();
    }
    for (user, count) in [(GREEDY, LARGE_VALUES), (QUIET, QUIET_VALUES)] {
        for number in 0..count {
            let put = PutRequest {
                key: format!("/{user}/large/{number}").into(),
                value: Bytes::from(vec![b'v'; VALUE_BYTES]),
                ..PutRequest::default()
            };
            kv.put(put).await.unwrap();
        }
    }

    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let mut commands = vec!["user add root:root".to_owned()];
    for user in [GREEDY, QUIET] {
        commands.extend([
            format!("user add {user}:{user}"),
            format!("role add {user}"),
            format!("role grant-permission {user} --prefix readwrite /{user}/"),
            format!("user grant-role {user} {user}"),
        ]);
    }
    commands.push("auth enable".to_owned());
    for command in commands {
        assert_success(etcdctl.run(&command.split(' ').collect::<Vec<_>>()));
    }
    assert!(server.stop().success());
}

/// What one round has shown.
struct Outcome {
    /// The 99th percentile of the quiet client's small calls without the neighbour, and beside it.
    millis: [f64; 2],
    peak_bytes: usize,
    lost_request: Option<String>,
}

async fn run_round(template: &Path, plan: &Plan) -> Outcome {
    let folder = tempfile::tempdir().unwrap();
    let (data, limits) = (folder.path().join("data"), folder.path().join("limits"));
    copy(template, &data);
    fs::write(&limits, LIMITS).unwrap();
    let limits_flag = format!("--cairn-limits-file={}", limits.display());
    let mut flags = vec![MEMORY_FLAG];
    flags.extend(plan.has_limits.then_some(&limits_flag[..]));
    let mut server = Server::launch_single(Kind::Cairn, &data, folder.path().join("log"), &flags);
    server.wait_ready();

    let token = eventually("a login", async || log_in(server.url(), GREEDY).await).await;
    let quiet = QuietClient::connect(server.url()).await;
    // The first writes wait until the limiter has counted the stored bytes.
    quiet.run(Duration::ZERO).await.unwrap();
    let alone = quiet.run(TIME_ALONE).await.unwrap();

    let memory = Memory::of(server.pid());
    let neighbour = Neighbour::start(server.url(), plan, &token);
    let exceeds_cap = async {
        while memory.peak() <= MEMORY_CAP {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    // Stop where a container would be killed, before the member takes the memory of this machine.
    let beside = tokio::select! {
        beside = quiet.run(TIME_BESIDE) => beside,
        () = exceeds_cap => Ok(Duration::MAX),
    };
    let peak_bytes = memory.peak();
    server.kill();
    drop(neighbour);
    Outcome {
        millis: [alone, *beside.as_ref().unwrap_or(&Duration::MAX)]
            .map(|p99| p99.min(quiet::DEADLINE).as_secs_f64() * 1e3),
        peak_bytes,
        lost_request: beside.err(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it needs the whole machine: make full SHARD=hunt"]
async fn quiet_tenant_is_served_beside_a_greedy_one() {
    e2e::population::raise_file_limit();
    let folder = tempfile::tempdir().unwrap();
    let template = folder.path().join("template");
    write_template(&template).await;

    let first_seed = setting("CAIRN_SEED", 1);
    let (mut findings, mut slowdowns, mut long_writes) = (Vec::new(), Vec::new(), 0);
    for seed in first_seed..first_seed + setting("CAIRN_ROUNDS", 20) {
        let plan = Plan::draw(seed);
        let Outcome {
            millis: [alone, beside],
            peak_bytes,
            lost_request,
        } = run_round(&template, &plan).await;
        let line = format!(
            "CAIRN_SEED={seed}: {plan}: {} MiB, p99 {alone:.1} ms alone and {beside:.1} ms beside{}",
            peak_bytes / MIB,
            lost_request
                .as_ref()
                .map_or(String::new(), |lost| format!(", LOST {lost}"))
        );
        println!("{line}");
        slowdowns.push(beside / alone);

        // Entries are applied in their order, as in etcd. `docs/reference/bounds.md` names this exception.
        let is_excused = plan.is_long_write && lost_request.is_some();
        long_writes += usize::from(is_excused);
        if peak_bytes > MEMORY_CAP || (lost_request.is_some() && !is_excused) {
            findings.push(line);
        }
    }

    slowdowns.sort_by(f64::total_cmp);
    println!(
        "{} rounds, {} findings, {long_writes} lost a request behind long writes; the p99 at most doubled in {}, \
         and its median factor is {:.1}",
        slowdowns.len(),
        findings.len(),
        slowdowns.partition_point(|slowdown| *slowdown <= 2.0),
        slowdowns[slowdowns.len() / 2]
    );
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}
