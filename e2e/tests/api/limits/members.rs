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

/// How long members must be connected before one may be removed, plus a second.
const MIN_CONNECTED_TIME: Duration = Duration::from_secs(6);
/// The header with the client's API version.
const API_VERSION: &str = "client-api-version";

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

fn range() -> RangeRequest {
    RangeRequest {
        key: "a".into(),
        serializable: true,
        ..RangeRequest::default()
    }
}

fn watch() -> WatchCreateRequest {
    WatchCreateRequest {
        key: "a".into(),
        ..WatchCreateRequest::default()
    }
}

fn refusal(opened: Result<Watch, Status>) -> String {
    let status = opened.err().unwrap();
    format!("{:?}: {}", status.code(), status.message())
}

/// A single member gets two peers that never start. The learner therefore cannot be promoted. The voter costs the
/// quorum, and with it the leader.
#[tokio::test(flavor = "multi_thread")]
async fn membership_changes_that_lose_quorum_are_refused() {
    let transcript = compare_servers(&[], async |server| {
        let mut cluster = ClusterClient::new(channel(server.url()));
        let mut kv = KvClient::new(channel(server.url()));
        let own_id = status(server.url()).await.header.unwrap().member_id;
        let with_metadata = |stream| with_header(stream, "hasleader", b"true");
        let mut needs_leader = Watch::open_as(server, watch(), with_metadata)
            .await
            .unwrap();
        let mut plain = Watch::open(server, watch()).await;
        let mut transcript = vec![
            needs_leader.next_summary().await,
            plain.next_summary().await,
        ];

        // The membership changes.
        let (learner, added) = add_member(&mut cluster, "http://127.0.0.1:3", true).await;
        transcript.push(added);
        let promote = MemberPromoteRequest { id: learner };
        let promoted = cluster.member_promote(promote).await;
        transcript.push(summarize(promoted, |_| "promoted".to_owned()));
        transcript.push(
            add_member(&mut cluster, "http://127.0.0.1:4", false)
                .await
                .1,
        );
        transcript.push(
            add_member(&mut cluster, "http://127.0.0.1:5", false)
                .await
                .1,
        );
        transcript.push(add_member(&mut cluster, "http://127.0.0.1:6", true).await.1);
        let remove = MemberRemoveRequest { id: own_id };
        let removed = cluster.member_remove(remove).await;
        transcript.push(summarize(removed, |_| "removed".to_owned()));

        // Without a leader, only calls that require one fail.
        let ended = needs_leader.next().await.unwrap_err();
        transcript.push(format!("{:?}: {}", ended.code(), ended.message()));
        transcript.push(plain.silence().await);
        let response = kv.range(with_header(range(), "hasleader", b"true")).await;
        transcript.push(summarize(response, |_| "read".to_owned()));
        let response = kv.range(range()).await;
        transcript.push(summarize(response, |_| "read".to_owned()));
        transcript.push(refusal(
            Watch::open_as(server, watch(), with_metadata).await,
        ));
        transcript
    });

    let expected = [
        "0@1 created",
        "0@1 created",
        r#"["http://127.0.0.1:3"]"#,
        "FailedPrecondition: etcdserver: can only promote a learner member which is in sync with leader",
        r#"["http://127.0.0.1:4"]"#,
        "Unknown: etcdserver: re-configuration failed due to not enough started members",
        "Unavailable: etcdserver: unhealthy cluster",
        "Unknown: etcdserver: re-configuration failed due to not enough started members",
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
            let response = kv.range(with_header(range(), API_VERSION, version)).await;
            transcript.push(summarize(response, |_| "read".to_owned()));
        }
        let with_metadata = |stream| with_header(stream, API_VERSION, b"\xff");
        transcript.push(refusal(
            Watch::open_as(server, watch(), with_metadata).await,
        ));
        transcript
    });
    let refused = "InvalidArgument: etcdserver: invalid client api version";
    assert_eq!(transcript.await, ["read", refused, refused]);
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_url_validation_matches_etcd() {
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
            let (id, added) = add_member(&mut cluster, url, true).await;
            transcript.push(format!("{url:?}: {added}"));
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
    assert_eq!(refused, 8, "{transcript:#?}");
}

/// etcd stores any text as a member's URLs. Its other members then crash when they apply the change, and again at each
/// start.
#[tokio::test(flavor = "multi_thread")]
async fn member_update_with_invalid_url_is_refused() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let members = ["a", "b"].map(|name| Member::new(kind, name));
        let mut servers = Server::found(folder.path(), &members);

        let other = status(servers[1].url()).await.header.unwrap().member_id;
        let request = MemberUpdateRequest {
            id: other,
            peer_ur_ls: vec!["b".to_owned()],
        };
        let mut cluster = ClusterClient::new(channel(servers[0].url()));
        let response = cluster.member_update(request).await;
        if kind == Kind::Cairn {
            let summary = summarize(response, |_| "updated".to_owned());
            let refused = "InvalidArgument: etcdserver: given member URLs are invalid";
            assert_eq!(summary, refused);
            continue;
        }

        let began = Instant::now();
        while servers[0].ended().is_none() {
            assert!(began.elapsed() < LIMIT, "it lives: {response:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Without its strict check, etcd accepts the removal of the last voter. It crashes when it applies that, and again at
/// each start.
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
            status(server.url()).await;
            continue;
        }

        let began = Instant::now();
        while server.ended().is_none() {
            assert!(began.elapsed() < LIMIT, "it lives: {removed:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(server.log().contains("removed all voters"));
    }
}

/// Each of the two removals is valid as long as the other one is not applied.
#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_concurrent_removals_succeeds() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b"].map(|name| Member::new(Kind::Cairn, name));
    let servers = Server::found(folder.path(), &members);
    let ids = ids(&servers).await;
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

    let survivor = match leader_removal {
        Ok(_) => 1 - leader_index,
        Err(_) => leader_index,
    };
    let mut kv = KvClient::new(channel(servers[survivor].url()));
    let linearizable = RangeRequest {
        serializable: false,
        ..range()
    };
    kv.range(linearizable).await.unwrap();
}
