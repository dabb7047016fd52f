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
const OLD_LEASE: i64 = 1;
const NEW_LEASE: i64 = 2;
/// How long the old leader drops peer messages after it resumes: long enough to send it requests.
const DROP_MESSAGES_FOR: Duration = Duration::from_millis(300);

async fn grant(server: &Server, id: i64) {
    let mut client = LeaseClient::new(channel(server.url()));
    let request = LeaseGrantRequest { id, ttl: TTL };
    eventually("grant", async || client.lease_grant(request).await).await;
}

/// The granted TTL of a lease, or 0 if the lease is gone.
async fn granted_ttl(url: &str, id: i64) -> Result<i64, Status> {
    let mut client = LeaseClient::new(channel(url));
    let request = LeaseTimeToLiveRequest { id, keys: false };
    let response = client.lease_time_to_live(request).await?;
    Ok(response.into_inner().granted_ttl)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deposed_leader_returns_no_stale_leases() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name).with_failpoints(""));
    let mut servers = Server::start_cluster(folder.path(), &members);
    let old_leader_id = leader(servers[0].url()).await;
    let mut leader_index = 0;
    while status(servers[leader_index].url())
        .await
        .header
        .unwrap()
        .member_id
        != old_leader_id
    {
        leader_index += 1;
    }
    let mut old_leader = servers.remove(leader_index);
    grant(&old_leader, OLD_LEASE).await;

    // Pause the leader until the others have elected a new one. The failpoint keeps it unaware of that when it resumes.
    old_leader
        .failpoints()
        .enable("raftDropHeartbeat", "return");
    old_leader.signal("STOP");
    // A leader ID of 0 means that there is no leader.
    while [0, old_leader_id].contains(&leader(servers[0].url()).await) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    // Make the old leader's leases stale in both directions: one is missing, and one no longer exists.
    grant(&servers[0], NEW_LEASE).await;
    let revoke = LeaseRevokeRequest { id: OLD_LEASE };
    let mut client = LeaseClient::new(channel(servers[0].url()));
    client.lease_revoke(revoke).await.unwrap();
    old_leader.signal("CONT");

    let url = old_leader.url().to_owned();
    // The old leader may return errors, which are retried, but never a stale result.
    let results = tokio::join!(
        eventually("renew", async || renew(channel(&url), OLD_LEASE).await),
        eventually("renew", async || renew(channel(&url), NEW_LEASE).await),
        eventually("time to live", async || granted_ttl(&url, OLD_LEASE).await),
        eventually("time to live", async || granted_ttl(&url, NEW_LEASE).await),
        async {
            tokio::time::sleep(DROP_MESSAGES_FOR).await;
            old_leader.failpoints().disable("raftDropHeartbeat");
        }
    );
    // The revoked lease has a TTL of 0 and the new one its full TTL, in the order of the calls above.
    assert_eq!(results, (0, TTL, 0, TTL, ()));
}
