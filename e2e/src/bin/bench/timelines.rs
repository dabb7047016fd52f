//! Records the put latencies of one client during a leader failure and during a rolling restart. `make pictures` draws
//! the recorded files.

use std::{
    fmt::Write,
    fs,
    path::Path,
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server,
    client::{channel, ids, leader},
};
use proto::etcdserverpb::kv_client::KvClient;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic::transport::Channel;

use crate::cluster::{VALUE_BYTES, put};

/// Time without a disruption: before the first one, between two, and after the last one.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// The pause between two puts.
const PUT_INTERVAL: Duration = Duration::from_millis(10);
/// The client retries at the next member after this time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(200);
/// The measurement fails if one put takes longer than this, with all its retries.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);

/// Disrupts a cluster. The last of the servers is the leader.
type Disruption = fn(&mut [Server]);

fn kill_leader(servers: &mut [Server]) {
    servers.last_mut().unwrap().kill();
    // Leave time for the election, and for a quiet period after it.
    std::thread::sleep(2 * QUIET_PERIOD);
}

fn restart_all(servers: &mut [Server]) {
    for server in servers {
        server.stop();
        server.restart();
        std::thread::sleep(QUIET_PERIOD);
    }
}

/// Writes one TSV file into `folder` for each disruption and kind of server.
pub async fn record_all(folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    let disruptions: [(&str, Disruption); 2] =
        [("failover", kill_leader), ("restart", restart_all)];
    for (name, disruption) in disruptions {
        for (server_name, kind) in [("cairn", Kind::Cairn), ("etcd", Kind::Etcd)] {
            let lines = record_timeline(kind, disruption).await;
            fs::write(folder.join(format!("{name}-{server_name}.tsv")), lines).unwrap();
        }
    }
}

/// Sends puts to a cluster of three members while it is disrupted. Returns one line for each put: the second at which
/// it began, and its latency in milliseconds, including retries.
async fn record_timeline(kind: Kind, disruption: Disruption) -> String {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(kind, name));
    let mut servers = Server::start_cluster(folder.path(), &members);
    // A disruption expects the leader in the last position.
    let leader_id = leader(servers[0].url()).await;
    let member_ids = ids(&servers).await;
    let leader_index = member_ids.iter().position(|id| *id == leader_id).unwrap();
    servers.swap(leader_index, members.len() - 1);
    let channels: Vec<Channel> = servers.iter().map(|server| channel(server.url())).collect();

    let disruption_task = spawn_blocking(move || {
        std::thread::sleep(QUIET_PERIOD);
        disruption(&mut servers);
        // Return the servers, so that they keep running until the last put has ended.
        servers
    });

    // Each attempt goes to the next member, as with the round-robin balancer of etcd's Go client.
    let mut channels = channels.iter().cycle();
    let began = Instant::now();
    let mut lines = String::new();
    while !disruption_task.is_finished() {
        let sent_at = Instant::now();
        loop {
            let mut kv = KvClient::new(channels.next().unwrap().clone());
            let attempt = kv.put(put("timeline/", 0, VALUE_BYTES));
            if let Ok(Ok(_)) = timeout(ATTEMPT_TIMEOUT, attempt).await {
                break;
            }
            assert!(sent_at.elapsed() < PUT_TIMEOUT, "{kind:?} accepts no put");
        }
        let seconds_since_start = (sent_at - began).as_secs_f64();
        let millis = sent_at.elapsed().as_secs_f64() * 1e3;
        writeln!(lines, "{seconds_since_start:.3}\t{millis:.3}").unwrap();
        sleep(PUT_INTERVAL).await;
    }

    drop(disruption_task.await.unwrap());
    lines
}
