//! What one client sees while the leader is killed, and while all members are restarted one by one. `make pictures`
//! draws it.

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
/// A put that takes longer ends the measurement.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);

/// Disrupts members, of which the last one is the leader.
type Disruption = fn(&mut [Server]);

fn kill_leader(servers: &mut [Server]) {
    servers.last_mut().unwrap().kill();
    std::thread::sleep(2 * QUIET_PERIOD);
}

fn restart_all(servers: &mut [Server]) {
    for server in servers {
        server.stop();
        server.restart();
        std::thread::sleep(QUIET_PERIOD);
    }
}

/// Writes one file for each disruption and server into `folder`. A line has the second in which a put began, and its
/// milliseconds with all retries.
pub async fn record_all(folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    let disruptions: [(&str, Disruption); 2] =
        [("failover", kill_leader), ("restart", restart_all)];
    for (name, disruption) in disruptions {
        for (server, kind) in [("cairn", Kind::Cairn), ("etcd", Kind::Etcd)] {
            let lines = record(kind, disruption).await;
            fs::write(folder.join(format!("{name}-{server}.tsv")), lines).unwrap();
        }
    }
}

async fn record(kind: Kind, disruption: Disruption) -> String {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(kind, name));
    let mut servers = Server::found(folder.path(), &members);
    let leader = leader(servers[0].url()).await;
    let ids = ids(&servers).await;
    servers.swap(ids.iter().position(|id| *id == leader).unwrap(), 2);
    let channels: Vec<Channel> = servers.iter().map(|server| channel(server.url())).collect();

    let disrupted = spawn_blocking(move || {
        std::thread::sleep(QUIET_PERIOD);
        disruption(&mut servers);
        servers
    });

    // Round robin, as etcd's Go client does it.
    let mut channels = channels.iter().cycle();
    let began = Instant::now();
    let mut lines = String::new();
    while !disrupted.is_finished() {
        let sent = Instant::now();
        loop {
            let mut kv = KvClient::new(channels.next().unwrap().clone());
            if let Ok(Ok(_)) =
                timeout(ATTEMPT_TIMEOUT, kv.put(put("timeline/", 0, VALUE_BYTES))).await
            {
                break;
            }
            assert!(sent.elapsed() < PUT_TIMEOUT, "{kind:?} accepts no put");
        }
        let second = (sent - began).as_secs_f64();
        let millis = sent.elapsed().as_secs_f64() * 1e3;
        writeln!(lines, "{second:.3}\t{millis:.3}").unwrap();
        sleep(PUT_INTERVAL).await;
    }

    drop(disrupted.await.unwrap());
    lines
}
