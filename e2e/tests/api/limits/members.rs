//! Rejected membership changes, and a member that has lost its leader.

use std::time::{Duration, Instant};

use e2e::{
    Kind, Member, Server,
    client::{LIMIT, channel, ids, status},
};
use proto::etcdserverpb::{
    MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, RangeRequest,
    WatchCreateRequest, cluster_client::ClusterClient, kv_client::KvClient,
};
use tonic::{Status, transport::Channel};

use crate::api::limits::{Watch, compare_servers, summarize, with_header};

/// A removal is allowed only after the members have been connected for five seconds. The sixth is a safety margin.
const MIN_CONNECTED_TIME: Duration = Duration::from_secs(6);
/// The header with the client's API version.
const API_VERSION: &str = "client-api-version";

/// Adds a member. Returns its ID, or 0 if it is refused, and a transcript line with its peer URLs or the error.
async fn add_member(
    client: &mut ClusterClient<Channel>,
    url: &str,
    is_learner: bool,
) -> (u64, String) {
    let request = MemberAddRequest {
        peer_ur_ls: vec![url.to_owned()],
        is_learner,
    };
    let mut id = 0;
    let summary = summarize(client.member_add(request).await, |added| {
        let member = added.member.unwrap();
        id = member.id;
        format!("{:?}", member.peer_ur_ls)
    });
    (id, summary)
}

fn serializable_range() -> RangeRequest {
    RangeRequest {
        key: "a".into(),
        serializable: true,
        ..RangeRequest::default()
    }
}

fn watch_request() -> WatchCreateRequest {
    WatchCreateRequest {
        key: "a".into(),
        ..WatchCreateRequest::default()
    }
}

fn describe_refusal(opened: Result<Watch, Status>) -> String {
    let status = opened.err().unwrap();
    format!("{:?}: {}", status.code(), status.message())
}

/// A single member adds two peers that never start. The learner cannot be promoted, because it never catches up. Adding
/// the voter succeeds and costs the quorum, after which all further changes are refused.
#[tokio::test(flavor = "multi_thread")]
async fn membership_changes_that_lose_quorum_are_refused() {
    let transcript = compare_servers(&[], async |server| {
        let mut cluster = ClusterClient::new(channel(server.url()));
        let mut kv = KvClient::new(channel(server.url()));
        let own_id = status(server.url()).await.header.unwrap().member_id;
        // Open two watch streams, of which only the first requires a leader.
        let require_leader = |stream| with_header(stream, "hasleader", b"true");
        let mut watch_requiring_leader =
            Watch::open_with_headers(server, watch_request(), require_leader)
                .await
                .unwrap();
        let mut plain_watch = Watch::open(server, watch_request()).await;
        let mut transcript = vec![
            watch_requiring_leader.next_summary().await,
            plain_watch.next_summary().await,
        ];

        // Add a learner and try to promote it.
        let (as_learner, as_voter) = (true, false);
        let (learner, summary) = add_member(&mut cluster, "http://127.0.0.1:3", as_learner).await;
        transcript.push(summary);
        let promote = MemberPromoteRequest { id: learner };
        let promoted = cluster.member_promote(promote).await;
        transcript.push(summarize(promoted, |_| "promoted".to_owned()));

        // Add a voter, which costs the quorum. All membership changes after it are refused.
        for (url, is_learner) in [
            ("http://127.0.0.1:4", as_voter),
            ("http://127.0.0.1:5", as_voter),
            ("http://127.0.0.1:6", as_learner),
        ] {
            let (_, summary) = add_member(&mut cluster, url, is_learner).await;
            transcript.push(summary);
        }
        let remove = MemberRemoveRequest { id: own_id };
        let removed = cluster.member_remove(remove).await;
        transcript.push(summarize(removed, |_| "removed".to_owned()));

        // The cluster has no leader any more. Calls with the `hasleader` header fail, and the others still work.
        let ended = watch_requiring_leader.next().await.unwrap_err();
        transcript.push(format!("{:?}: {}", ended.code(), ended.message()));
        transcript.push(plain_watch.observe_silence().await);
        let response = kv
            .range(with_header(serializable_range(), "hasleader", b"true"))
            .await;
        transcript.push(summarize(response, |_| "read".to_owned()));
        let response = kv.range(serializable_range()).await;
        transcript.push(summarize(response, |_| "read".to_owned()));
        transcript.push(describe_refusal(
            Watch::open_with_headers(server, watch_request(), require_leader).await,
        ));
        transcript
    });

    let expected = [
        // Both watchers are created, each with watch ID 0 at revision 1.
        "0@1 created",
        "0@1 created",
        // The learner is added but not promoted. One voter is added. Two more additions and the removal fail.
        r#"["http://127.0.0.1:3"]"#,
        "FailedPrecondition: etcdserver: can only promote a learner member which is in sync with leader",
        r#"["http://127.0.0.1:4"]"#,
        "Unknown: etcdserver: re-configuration failed due to not enough started members",
        "Unavailable: etcdserver: unhealthy cluster",
        "Unknown: etcdserver: re-configuration failed due to not enough started members",
        // Without a leader: the two watch streams ("nothing" is silence), the two reads and the new watch stream.
        "Unavailable: etcdserver: no leader",
        "nothing",
        "Unavailable: etcdserver: no leader",
        "read",
        "Unavailable: etcdserver: no leader",
    ];
    assert_eq!(transcript.await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn non_text_api_version_is_refused() {
    let transcript = compare_servers(&[], async |server| {
        let mut kv = KvClient::new(channel(server.url()));
        let mut transcript = Vec::new();
        for version in [&b"3.7"[..], b"3.\xff"] {
            let response = kv
                .range(with_header(serializable_range(), API_VERSION, version))
                .await;
            transcript.push(summarize(response, |_| "read".to_owned()));
        }
        let with_invalid_version = |stream| with_header(stream, API_VERSION, b"\xff");
        transcript.push(describe_refusal(
            Watch::open_with_headers(server, watch_request(), with_invalid_version).await,
        ));
        transcript
    });
    let refused = "InvalidArgument: etcdserver: invalid client api version";
    assert_eq!(transcript.await, ["read", refused, refused]);
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_url_validation_matches_etcd() {
    // The first twelve URLs are unusual but valid. The last eight are invalid.
    const URLS: [&str; 20] = [
        "http://a:",
        "http://:2380",
        "http://a:99999",
        "http://a:1?b=/c",
        "http://a:1?",
        "http://a:1#",
        "http://a:1#b",
        " HTTPS://A:1 ",
        "http://ann:secret@a:1",
        "http://[::1]:2380",
        "http://[fe80::1%25eth0]:1",
        "unix:///a/b",
        "http://[::1]",
        "http://[1.2.3.4]:5",
        "http://a:1:2",
        "http://a:b",
        "http://a b:1",
        "http:a:1",
        "http://",
        "http://a:1?b\nc",
    ];

    let transcript = compare_servers(&[], async |server| {
        let mut cluster = ClusterClient::new(channel(server.url()));
        let mut transcript = Vec::new();
        for url in URLS {
            let is_learner = true;
            let (id, summary) = add_member(&mut cluster, url, is_learner).await;
            transcript.push(format!("{url:?}: {summary}"));
            // Remove an accepted learner, because a cluster may have only one. A refused one has the ID 0.
            if id != 0 {
                let remove = MemberRemoveRequest { id };
                cluster.member_remove(remove).await.unwrap();
            }
        }
        transcript
    });

    let transcript = transcript.await;
    let refused = transcript
        .iter()
        .filter(|line| line.contains("invalid"))
        .count();
    // The last eight of `URLS` are invalid.
    assert_eq!(refused, 8, "{transcript:#?}");
}

/// Cairn refuses a member update with an invalid peer URL. etcd accepts any text, and its other members then crash
/// when they apply the change, and again at each start.
#[tokio::test(flavor = "multi_thread")]
async fn member_update_with_invalid_url_is_refused() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let members = ["a", "b"].map(|name| Member::new(kind, name));
        let mut servers = Server::start_cluster(folder.path(), &members);

        let other = status(servers[1].url()).await.header.unwrap().member_id;
        let request = MemberUpdateRequest {
            id: other,
            peer_ur_ls: vec!["b".to_owned()], // Not a URL.
        };
        let mut cluster = ClusterClient::new(channel(servers[0].url()));
        let response = cluster.member_update(request).await;
        if kind == Kind::Cairn {
            let summary = summarize(response, |_| "updated".to_owned());
            let refused = "InvalidArgument: etcdserver: given member URLs are invalid";
            assert_eq!(summary, refused);
            continue;
        }

        // etcd must crash. If it no longer does, this difference is gone.
        let began = Instant::now();
        while servers[0].exit_status().is_none() {
            assert!(began.elapsed() < LIMIT, "etcd did not crash: {response:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Cairn refuses to remove the last voter even without the strict reconfiguration check. etcd accepts the removal,
/// and crashes when it applies it, and again at each start.
#[tokio::test(flavor = "multi_thread")]
async fn removal_of_last_voter_is_refused() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let mut server = Server::start(kind, folder.path(), &["--strict-reconfig-check=false"]);
        let id = status(server.url()).await.header.unwrap().member_id;
        let mut cluster = ClusterClient::new(channel(server.url()));
        let removed = cluster.member_remove(MemberRemoveRequest { id }).await;
        if kind == Kind::Cairn {
            let summary = summarize(removed, |_| "removed".to_owned());
            let refused = "Unknown: etcdserver: re-configuration failed due to not enough started \
                           members";
            assert_eq!(summary, refused);
            // The member must still respond.
            status(server.url()).await;
            continue;
        }

        // etcd must crash. If it no longer does, this difference is gone.
        let began = Instant::now();
        while server.exit_status().is_none() {
            assert!(began.elapsed() < LIMIT, "etcd did not crash: {removed:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(server.log().contains("removed all voters"));
    }
}

/// Both members of a cluster are removed at once. Each removal is valid alone, but together they would leave no voter.
#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_concurrent_removals_succeeds() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b"].map(|name| Member::new(Kind::Cairn, name));
    let servers = Server::start_cluster(folder.path(), &members);
    let ids = ids(&servers).await;
    // Removals are refused until the members have been connected for a while.
    tokio::time::sleep(MIN_CONNECTED_TIME).await;

    let leader = status(servers[0].url()).await.leader;
    let leader_index = ids.iter().position(|id| *id == leader).unwrap();
    let remove = |id| {
        let mut cluster = ClusterClient::new(channel(servers[leader_index].url()));
        async move { cluster.member_remove(MemberRemoveRequest { id }).await }
    };
    let (follower_removal, leader_removal) =
        tokio::join!(remove(ids[1 - leader_index]), remove(leader));
    assert!(
        follower_removal.is_ok() != leader_removal.is_ok(),
        "{follower_removal:?} {leader_removal:?}"
    );

    // The remaining member must still serve linearizable reads.
    let survivor = match leader_removal {
        Ok(_) => 1 - leader_index,
        Err(_) => leader_index,
    };
    let mut kv = KvClient::new(channel(servers[survivor].url()));
    let linearizable = RangeRequest {
        serializable: false,
        ..serializable_range()
    };
    kv.range(linearizable).await.unwrap();
}
