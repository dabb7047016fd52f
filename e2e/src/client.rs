//! The calls that most tests make. Each is retried until a member responds.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use proto::etcdserverpb::{
    HashKvRequest, LeaseKeepAliveRequest, MemberAddRequest, MemberPromoteRequest,
    MemberRemoveRequest, MoveLeaderRequest, PutRequest, RangeRequest, RangeResponse, StatusRequest,
    StatusResponse, cluster_client::ClusterClient, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use tonic::{
    Request, Status,
    codec::CompressionEncoding,
    metadata::MetadataValue,
    transport::{Channel, Endpoint},
};

use crate::{Kind, Member, Server, process::page};

/// Timeout for a whole operation, with all its retries, on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// The endpoint of a server, with timeouts for connections and calls.
pub fn endpoint(url: &str) -> Endpoint {
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(CALL_TIMEOUT)
}

/// A channel that connects on first use.
pub fn channel(url: &str) -> Channel {
    endpoint(url).connect_lazy()
}

/// Retries a call until it succeeds. After [`LIMIT`] it panics with `what` and the last error.
pub async fn eventually<T, E: std::fmt::Debug>(
    what: &str,
    mut call: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let began = Instant::now();
    loop {
        match call().await {
            Ok(response) => return response,
            Err(error) => assert!(began.elapsed() < LIMIT, "{what}: {error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Calls RangeStream and merges the chunks into one response.
///
/// # Errors
/// The status that ended the stream.
///
/// # Panics
/// If the chunks break etcd's rule that only the last one has a header, `count` and `more`.
pub async fn range_stream(
    client: &mut KvClient<Channel>,
    request: RangeRequest,
) -> Result<RangeResponse, Status> {
    let mut chunks = client.range_stream(request).await?.into_inner();
    let mut kvs = Vec::new();
    let mut final_chunk: Option<RangeResponse> = None;
    while let Some(chunk) = chunks.message().await? {
        assert!(
            final_chunk.is_none(),
            "a chunk followed the one with the header"
        );
        let mut chunk = chunk.range_response.unwrap();
        kvs.append(&mut chunk.kvs);
        match chunk.header {
            Some(_) => final_chunk = Some(chunk),
            None => assert!(
                chunk.count == 0 && !chunk.more,
                "only the last chunk may have `count` and `more`"
            ),
        }
    }

    let final_chunk = final_chunk.expect("a chunk with a header");
    Ok(RangeResponse { kvs, ..final_chunk })
}

/// Writes a key.
pub async fn put(url: &str, key: &str, value: &str) {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    };
    let mut kv = KvClient::new(channel(url));
    eventually("put", async || kv.put(request.clone()).await).await;
}

/// Sends three compressed requests: a valid one, one that is too large after decompression, and one with an unknown
/// encoding. Returns the errors of the last two.
pub async fn send_compressed_puts(url: &str) -> Vec<String> {
    let put_of_size = |length| PutRequest {
        key: "compressed".into(),
        value: vec![b'v'; length].into(),
        ..PutRequest::default()
    };
    let mut uncompressed_client = KvClient::new(channel(url));
    let gzip = CompressionEncoding::Gzip;
    let mut gzip_client = uncompressed_client
        .clone()
        .send_compressed(gzip)
        .accept_compressed(gzip);

    // A value of 1 MiB is below the request size limit, and must be stored completely.
    gzip_client.put(put_of_size(1 << 20)).await.unwrap();
    let serializable = false;
    let stored_value = get(url, "compressed", serializable).await.unwrap();
    assert_eq!(stored_value.len(), 1 << 20);

    // A value of 16 MiB is small on the wire, but exceeds the limit after decompression.
    let too_large = gzip_client.put(put_of_size(16 << 20)).await;

    let mut snappy_request = Request::new(put_of_size(1));
    let snappy = MetadataValue::from_static("snappy");
    snappy_request
        .metadata_mut()
        .insert("grpc-encoding", snappy);
    let unknown_encoding = uncompressed_client.put(snappy_request).await;

    [too_large, unknown_encoding]
        .map(|response| response.unwrap_err())
        .map(|status| format!("{:?} {}", status.code(), status.message()))
        .into()
}

/// Reads the value of a key. With `serializable`, the member answers from its own state, without asking the leader.
pub async fn get(url: &str, key: &str, serializable: bool) -> Option<String> {
    let request = RangeRequest {
        key: key.to_owned().into(),
        serializable,
        ..RangeRequest::default()
    };
    let mut kv = KvClient::new(channel(url));
    let response = eventually("get", async || kv.range(request.clone()).await).await;
    let key_value = response.into_inner().kvs.into_iter().next();
    key_value.map(|key_value| String::from_utf8(key_value.value.to_vec()).unwrap())
}

/// Renews a lease. Returns its remaining TTL in seconds, or 0 if it does not exist.
///
/// # Errors
/// If the member returns an error or no response.
pub async fn renew(channel: Channel, id: i64) -> Result<i64, Status> {
    let single_request = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut client = LeaseClient::new(channel);
    let mut responses = client.lease_keep_alive(single_request).await?.into_inner();
    let response = responses.message().await?;
    Ok(response
        .ok_or_else(|| Status::unavailable("no answer"))?
        .ttl)
}

/// The status of a member.
pub async fn status(url: &str) -> StatusResponse {
    let mut client = MaintenanceClient::new(channel(url));
    let status = eventually("status", async || client.status(StatusRequest {}).await).await;
    status.into_inner()
}

/// Waits until all members have the same hash at the same revision. It writes nothing, and compactions may run
/// meanwhile.
pub async fn wait_for_equal_hashes(urls: &[&str]) {
    let mut kv = KvClient::new(channel(urls[0]));
    let revision_probe = RangeRequest {
        key: "none".into(),
        ..RangeRequest::default()
    };

    let began = Instant::now();
    loop {
        // The header of a linearizable read has the cluster's current revision.
        let read = eventually("read", async || kv.range(revision_probe.clone()).await).await;
        let revision = read.into_inner().header.unwrap().revision;
        let mut hashes = Vec::new();
        for url in urls {
            let mut client = MaintenanceClient::new(channel(url));
            let request = HashKvRequest { revision };
            let response = eventually("hash", async || client.hash_kv(request).await)
                .await
                .into_inner();
            hashes.push((response.compact_revision, response.hash, url.to_owned()));
        }

        // The hash leaves out compacted revisions, so hashes are comparable only at the same compact revision.
        let (first_compact_revision, first_hash, _) = hashes[0];
        let are_comparable = hashes
            .iter()
            .all(|(compact_revision, ..)| *compact_revision == first_compact_revision);
        if are_comparable {
            let are_equal = hashes.iter().all(|(_, hash, _)| *hash == first_hash);
            assert!(are_equal, "at {revision}: {hashes:x?}");
            return;
        }
        assert!(began.elapsed() < LIMIT, "at {revision}: {hashes:x?}");
    }
}

/// The members' IDs.
pub async fn ids(servers: &[Server]) -> Vec<u64> {
    let mut ids = Vec::new();
    for server in servers {
        ids.push(status(server.url()).await.header.unwrap().member_id);
    }
    ids
}

/// Waits until the member at `url` knows a leader, and returns the leader's ID.
pub async fn leader(url: &str) -> u64 {
    let mut client = MaintenanceClient::new(channel(url));
    eventually("leader", async || {
        let status = client.status(StatusRequest {}).await;
        match status.map(|status| status.into_inner().leader) {
            // The leader ID 0 means that there is no leader.
            Ok(0) => Err("none".to_owned()),
            Ok(leader) => Ok(leader),
            Err(error) => Err(error.to_string()),
        }
    })
    .await
}

/// Flags that make Cairn or etcd truncate its Raft log early, so that a lagging member needs a snapshot.
pub fn short_log_flags(kind: Kind) -> Vec<String> {
    let flags = match kind {
        Kind::Cairn | Kind::CairnRelease(_) => [
            "--cairn-wal-segment-bytes=65536",
            "--snapshot-catchup-entries=10",
        ],
        Kind::Etcd | Kind::Etcd36 => ["--snapshot-count=20", "--snapshot-catchup-entries=5"],
        Kind::Etcd35 | Kind::Etcd3512 | Kind::Etcd34 => {
            panic!("{kind:?} has no common flags for this")
        }
    };
    flags.map(str::to_owned).to_vec()
}

/// Adds `member` as a learner through the member at `url`, and starts it. Returns its ID and its running server.
pub async fn add_learner(
    url: &str,
    member: &Member,
    cluster: &[&Member],
    folder: &Path,
) -> (u64, Server) {
    let mut client = ClusterClient::new(channel(url));
    let add_request = MemberAddRequest {
        peer_ur_ls: vec![member.peer_url().to_owned()],
        is_learner: true,
    };
    let added = eventually("add", async || client.member_add(add_request.clone()).await).await;
    let id = added.into_inner().member.unwrap().id;

    // The new member asks a peer for the member list, and exits if it is not listed. So wait until all peers list it.
    let others = cluster.iter().filter(|other| other.name() != member.name());
    for other in others {
        let (_, port) = other.peer_url().rsplit_once(':').unwrap();
        let port = port.parse().unwrap();
        eventually("hear of it", async || match page(port, "/members") {
            Some((200, members)) if !members.contains(member.peer_url()) => Err(members),
            // The peer lists the member, or it does not answer and so cannot send an outdated list.
            _ => Ok(()),
        })
        .await;
    }

    let mut server = member.launch(folder, cluster, "existing");
    server.wait_ready();
    (id, server)
}

/// Like [`add_learner`], and promotes the member to a voter.
pub async fn add_voter(
    url: &str,
    member: &Member,
    cluster: &[&Member],
    folder: &Path,
) -> (u64, Server) {
    let (id, server) = add_learner(url, member, cluster, folder).await;
    let mut client = ClusterClient::new(channel(url));
    let promote_request = MemberPromoteRequest { id };
    eventually("promote", async || {
        client.member_promote(promote_request).await
    })
    .await;

    // The new member refuses clients until it has applied its promotion too.
    eventually("hear of the promotion", async || {
        let is_voter = !status(server.url()).await.is_learner;
        is_voter.then_some(()).ok_or("it is still a learner")
    })
    .await;
    (id, server)
}

/// Removes a member.
pub async fn remove_member(url: &str, id: u64) {
    let mut client = ClusterClient::new(channel(url));
    let remove = MemberRemoveRequest { id };
    eventually("remove", async || client.member_remove(remove).await).await;
}

/// Transfers leadership to a member.
pub async fn transfer_leadership(url: &str, id: u64) {
    let request = MoveLeaderRequest { target_id: id };
    let mut maintenance = MaintenanceClient::new(channel(url));
    eventually("move", async || maintenance.move_leader(request).await).await;
}
