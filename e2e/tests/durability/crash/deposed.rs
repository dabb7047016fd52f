//! A leader that was paused while another one was elected, and does not know it yet.

use std::time::Duration;

use e2e::{
    Kind, Member, Server,
    client::{channel, eventually, leader, renew, status},
};
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, lease_client::LeaseClient,
};
use tonic::Status;

const TTL: i64 = 600;
/// IDs of the leases that are granted before and during the pause.
const BEFORE: i64 = 1;
const MEANWHILE: i64 = 2;
/// How long the old leader drops peer messages after it resumes: long enough to send it requests.
const DEAF: Duration = Duration::from_millis(300);

async fn grant(server: &Server, id: i64) {
    let mut client = LeaseClient::new(channel(server.url()));
    let request = LeaseGrantRequest { id, ttl: TTL };
    eventually("grant", async || client.lease_grant(request).await).await;
}

/// The granted TTL of a lease, or 0 if the lease is gone.
async fn granted(url: &str, id: i64) -> Result<i64, Status> {
    let mut client = LeaseClient::new(channel(url));
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let answer = client.lease_time_to_live(request).await?;
    Ok(answer.into_inner().granted_ttl)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_returns_no_stale_leases() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name).with_failpoints(""));
    let mut servers = Server::found(folder.path(), &members);
    let led = leader(servers[0].url()).await;
    let mut at = 0;
    while status(servers[at].url()).await.header.unwrap().member_id != led {
        at += 1;
    }
    let mut old = servers.remove(at);
    grant(&old, BEFORE).await;

    old.failpoints().tell("raftDropHeartbeat", "return");
    old.signal("STOP");
    while [0, led].contains(&leader(servers[0].url()).await) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    grant(&servers[0], MEANWHILE).await;
    let revoke = LeaseRevokeRequest { id: BEFORE };
    let mut client = LeaseClient::new(channel(servers[0].url()));
    client.lease_revoke(revoke).await.unwrap();
    old.signal("CONT");

    let url = old.url().to_owned();
    // The member may return an error, but never a wrong result.
    let results = tokio::join!(
        eventually("renew", async || renew(channel(&url), BEFORE).await),
        eventually("renew", async || renew(channel(&url), MEANWHILE).await),
        eventually("time to live", async || granted(&url, BEFORE).await),
        eventually("time to live", async || granted(&url, MEANWHILE).await),
        async {
            tokio::time::sleep(DEAF).await;
            old.failpoints().forget("raftDropHeartbeat");
        }
    );
    assert_eq!(results, (0, TTL, 0, TTL, ()));
}
