//! Disks that fill up, are full, or hang.

use std::time::{Duration, Instant};

use contract::health::LOW_SPACE_ALARM_ID;
use e2e::{
    Kind, Member, Server, Volume,
    client::{channel, eventually, get, put, renew, status, wait_for_equal_hashes},
    powerfs::PowerFs,
};
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest,
    HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, MoveLeaderRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, alarm_request::AlarmAction,
    kv_client::KvClient, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    request_op,
};
use rand::{RngCore, SeedableRng, rngs::StdRng};
use tonic::{Status, transport::Channel};

use crate::cluster::{
    lag::Lag,
    unhealthy::{fetch, wait_for_reason},
};

const DISK_BYTES: u64 = 96 << 20;
/// With less free space than this, a member with 1 MiB segments lacks space.
const MIN_FREE_BYTES: u64 = 16 << 20;
const SMALL_SEGMENTS_FLAG: &str = "--cairn-wal-segment-bytes=1048576";
const SHORT_CATCH_UP_FLAG: &str = "--snapshot-catchup-entries=10";
const SHORT_LOG_FLAGS: [&str; 2] = [SMALL_SEGMENTS_FLAG, SHORT_CATCH_UP_FLAG];
// The values of the last argument of `get`.
const LINEARIZABLE: bool = false;
const SERIALIZABLE: bool = true;
/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const NO_SPACE: &str = "database space exceeded";

async fn try_put(url: &str, key: &str, value: Vec<u8>) -> Result<(), Status> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..PutRequest::default()
    };
    KvClient::new(channel(url)).put(request).await.map(drop)
}

/// Waits until writes are rejected with etcd's NOSPACE error.
async fn wait_writes_refused(url: &str) {
    let began = Instant::now();
    loop {
        match try_put(url, "refused", b"v".to_vec()).await {
            Err(status) if status.message().contains(NO_SPACE) => return,
            response => assert!(began.elapsed() < TIMEOUT, "{response:?}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until writes succeed again, without a manual disarm.
async fn wait_writes_accepted(url: &str) {
    eventually("a write with room on the disk", async || {
        try_put(url, "taken", b"v".to_vec()).await
    })
    .await;
}

async fn alarms(url: &str) -> Vec<AlarmMember> {
    let mut client = MaintenanceClient::new(channel(url));
    let request = AlarmRequest {
        action: AlarmAction::Get as i32,
        ..AlarmRequest::default()
    };
    eventually("alarms", async || client.alarm(request).await)
        .await
        .into_inner()
        .alarms
}

async fn hash(url: &str, revision: i64) -> u32 {
    let mut client = MaintenanceClient::new(channel(url));
    let request = HashKvRequest { revision };
    eventually("hash", async || client.hash_kv(request).await)
        .await
        .into_inner()
        .hash
}

async fn revision(url: &str) -> i64 {
    let mut kv = KvClient::new(channel(url));
    let request = RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    };
    eventually("read", async || kv.range(request.clone()).await)
        .await
        .into_inner()
        .header
        .unwrap()
        .revision
}

/// Checks the requests that etcd allows under NOSPACE: reads, deletes and compactions.
async fn assert_can_read_delete_and_compact(url: &str, key_to_delete: &str) {
    assert_eq!(get(url, "k", LINEARIZABLE).await.as_deref(), Some("v"));
    assert_eq!(get(url, "k", SERIALIZABLE).await.as_deref(), Some("v"));
    let mut kv = KvClient::new(channel(url));
    let delete = DeleteRangeRequest {
        key: key_to_delete.to_owned().into(),
        ..DeleteRangeRequest::default()
    };
    let response = kv.delete_range(delete).await.unwrap().into_inner();
    assert_eq!(response.deleted, 1);
    let compact = CompactionRequest {
        revision: response.header.unwrap().revision,
        physical: true,
    };
    kv.compact(compact).await.unwrap();
}

async fn wait_for_log(server: &Server, text: &str) {
    let began = Instant::now();
    while !server.log().contains(text) {
        assert!(
            began.elapsed() < TIMEOUT,
            "{text:?} is missing:\n{}",
            server.log()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test]
async fn nearly_full_disk_refuses_writes_until_freed() {
    let volume = Volume::new(DISK_BYTES);
    let mut server = Server::start(Kind::Cairn, volume.path(), &SHORT_LOG_FLAGS);
    let url = server.url().to_owned();
    put(&url, "k", "v").await;
    put(&url, "gone", "v").await;
    put(&url, "gone later", "v").await;
    assert!(alarms(&url).await.is_empty());

    // The disk gets nearly full. The member raises NOSPACE, with the ID for that.
    volume.fill(MIN_FREE_BYTES / 2);
    wait_writes_refused(&url).await;
    wait_for_log(&server, "the disk is nearly full").await;
    let expected_alarm = AlarmMember {
        member_id: LOW_SPACE_ALARM_ID,
        alarm: AlarmType::Nospace as i32,
    };
    assert_eq!(alarms(&url).await, [expected_alarm]);
    assert_can_read_delete_and_compact(&url, "gone").await;

    // A user may disarm the alarm. It is raised again while the disk is still full.
    let mut client = MaintenanceClient::new(channel(&url));
    let disarm = AlarmRequest {
        action: AlarmAction::Deactivate as i32,
        member_id: LOW_SPACE_ALARM_ID,
        alarm: AlarmType::Nospace as i32,
    };
    client.alarm(disarm).await.unwrap();
    wait_writes_refused(&url).await;

    // The alarm survives a kill.
    server.kill();
    server.restart();
    assert_eq!(alarms(&url).await, [expected_alarm]);
    wait_writes_refused(&url).await;
    assert_can_read_delete_and_compact(&url, "gone later").await;

    // With enough free space, the member disarms its alarm itself, even while it has a part of a snapshot.
    let snapshots = volume.path().join("data/member/snap");
    std::fs::create_dir_all(&snapshots).unwrap();
    std::fs::write(snapshots.join("1.part"), "part").unwrap();
    volume.clear();
    wait_writes_accepted(&url).await;
    assert!(alarms(&url).await.is_empty());
    assert_eq!(get(&url, "k", LINEARIZABLE).await.as_deref(), Some("v"));
    assert_eq!(get(&url, "gone", LINEARIZABLE).await, None);
    wait_for_log(&server, "the disk has enough free space again").await;
}

/// A member that also exceeds its quota keeps rejecting writes: only a user disarms that alarm.
#[tokio::test]
async fn quota_alarm_is_not_disarmed_automatically() {
    let volume = Volume::new(DISK_BYTES);
    let flags = [&SHORT_LOG_FLAGS[..], &["--quota-backend-bytes=1048576"]].concat();
    let mut server = Server::start(Kind::Cairn, volume.path(), &flags);
    let url = server.url().to_owned();
    put(&url, "k", "v").await;
    // Exceed the quota of 1 MiB.
    for number in 0.. {
        let key = format!("fill{}", number % 4);
        if try_put(&url, &key, vec![b'x'; 200 << 10]).await.is_err() {
            break;
        }
    }
    wait_writes_refused(&url).await;

    // The disk gets nearly full and is freed again. Each pause spans a disk check. The quota's alarm survives that,
    // and a restart.
    volume.fill(MIN_FREE_BYTES / 2);
    tokio::time::sleep(Duration::from_millis(2500)).await;
    volume.clear();
    server.kill();
    server.restart();
    tokio::time::sleep(Duration::from_millis(2500)).await;
    wait_writes_refused(&url).await;
    assert_eq!(alarms(&url).await.len(), 1);
}

/// The total size of the files in a folder.
fn bytes_in(folder: &std::path::Path) -> u64 {
    let files = std::fs::read_dir(folder).unwrap();
    // Files may be removed meanwhile.
    files
        .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
        .sum()
}

#[tokio::test]
async fn member_outlasts_a_full_disk() {
    let volume = Volume::new(DISK_BYTES);
    let mut server = Server::start(Kind::Cairn, volume.path(), &SHORT_LOG_FLAGS);
    let url = server.url().to_owned();
    put(&url, "k", "v").await;

    // Write 12 MiB of incompressible values.
    let mut rng = StdRng::seed_from_u64(1);
    for number in 0..40 {
        let mut value = vec![0; 300 << 10];
        rng.fill_bytes(&mut value);
        let key = format!("large{number}");
        eventually("put", async || try_put(&url, &key, value.clone()).await).await;
    }
    let revision = revision(&url).await;
    let hash_before = hash(&url, revision).await;

    // Wait until the log is truncated, because a truncation after the disk is filled would free space again.
    let wal_dir = volume.path().join("data/member/wal");
    let began = Instant::now();
    while bytes_in(&wal_dir) > MIN_FREE_BYTES / 2 {
        assert!(began.elapsed() < TIMEOUT, "the log stays long");
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // Another program takes all space, also that of the ballast.
    volume.fill(0);
    wait_writes_refused(&url).await;
    volume.fill(0);
    // A defragmentation rewrites all rows, so the engine runs out of space.
    let mut client = MaintenanceClient::new(channel(&url));
    let refusal = client.defragment(DefragmentRequest {}).await.unwrap_err();
    assert!(refusal.message().contains("too full"), "{refusal}");
    let deletion = DeleteRangeRequest {
        key: "large0".into(),
        ..DeleteRangeRequest::default()
    };
    KvClient::new(channel(&url))
        .delete_range(deletion)
        .await
        .unwrap();
    assert_eq!(get(&url, "large0", LINEARIZABLE).await, None);

    // The member has kept space for a start.
    server.kill();
    volume.fill(0);
    server.restart();
    wait_writes_refused(&url).await;
    assert_eq!(get(&url, "large0", LINEARIZABLE).await, None);
    assert_eq!(hash(&url, revision).await, hash_before);
    volume.fill(0);
    client.defragment(DefragmentRequest {}).await.unwrap_err();
    volume.clear();
    eventually("a defragmentation", async || {
        client.defragment(DefragmentRequest {}).await
    })
    .await;
    wait_writes_accepted(&url).await;
    assert_eq!(hash(&url, revision).await, hash_before);
}

/// Writers fill the volume as fast as they can. The user then does what the errors say, and needs no more space for it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "it fills a disk: make full SHARD=slow"]
async fn small_volume_that_clients_have_filled_can_be_emptied() {
    // Long random keys cost most to delete, and large values fill the volume fastest.
    for (key_bytes, value_bytes, puts) in [(200, 0, 100), (8, 100, 100), (8, 1 << 20, 1)] {
        let volume = Volume::new(512 << 20);
        let mut server = Server::start(Kind::Cairn, volume.path(), &[]);
        let url = server.url().to_owned();
        let writers = (0..16).map(|_| {
            tokio::spawn(write_until_refused(
                url.clone(),
                key_bytes,
                value_bytes,
                puts,
            ))
        });
        futures::future::try_join_all(writers).await.unwrap();

        let mut kv = KvClient::new(channel(&url));
        let slow_channel = tonic::transport::Endpoint::from_shared(url.clone())
            .unwrap()
            .connect_lazy();
        let mut maintenance = MaintenanceClient::new(slow_channel.clone());
        // The keys that begin with `k` and a byte below `end` are deleted in each step.
        let (mut deleted_below, mut end) = (0_u16, 256_u16);
        while deleted_below < 256 {
            let deletion = DeleteRangeRequest {
                key: "k".into(),
                range_end: (u16::from(b'k') * 256 + end).to_be_bytes().to_vec().into(),
                prev_kv: false,
            };
            match kv.delete_range(deletion).await {
                Err(refusal) if refusal.message().contains("delete a part") => {
                    end = deleted_below.midpoint(end);
                    assert!(end > deleted_below, "no part can be deleted");
                    continue;
                }
                // A large deletion takes longer than a request may.
                outcome => println!(
                    "{key_bytes}, {end}: {:?}, {} MiB free",
                    outcome.map(|response| response.into_inner().deleted),
                    volume.free() >> 20
                ),
            }
            let compaction = CompactionRequest {
                revision: revision(&url).await,
                physical: true,
            };
            KvClient::new(slow_channel.clone())
                .compact(compaction)
                .await
                .unwrap();
            maintenance.defragment(DefragmentRequest {}).await.unwrap();
            (deleted_below, end) = (end, 256);
        }
        wait_writes_accepted(&url).await;
        eventually("free space", async || {
            (volume.free() > 384 << 20)
                .then_some(())
                .ok_or(volume.free())
        })
        .await;
        assert!(server.exit_status().is_none(), "{}", server.log());
    }
}

/// Writes transactions of random keys that begin with `k`, until one is refused for lack of space.
async fn write_until_refused(url: String, key_bytes: usize, value_bytes: usize, puts: usize) {
    let mut rng = StdRng::from_os_rng();
    let mut random = |bytes: usize| {
        let mut buffer = vec![0; bytes];
        rng.fill_bytes(&mut buffer);
        buffer
    };
    let mut kv = KvClient::new(channel(&url));
    let shared_value = bytes::Bytes::from(random(value_bytes));
    loop {
        let put = |_| RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: [b"k".to_vec(), random(key_bytes)].concat().into(),
                value: if puts == 1 {
                    shared_value.clone()
                } else {
                    random(value_bytes).into()
                },
                ..PutRequest::default()
            })),
        };
        let txn = TxnRequest {
            success: (0..puts).map(put).collect(),
            ..TxnRequest::default()
        };
        if let Err(refusal) = kv.txn(txn).await {
            return assert!(refusal.message().contains(NO_SPACE), "{refusal}");
        }
    }
}

#[tokio::test]
async fn lease_whose_end_does_not_fit_keeps_its_keys_until_there_is_room() {
    const ID: i64 = 7;
    let volume = Volume::new(2 * DISK_BYTES);
    let server = Server::start(Kind::Cairn, volume.path(), &SHORT_LOG_FLAGS);
    let url = server.url();
    let mut leases = LeaseClient::new(channel(url));
    let grant = LeaseGrantRequest { ttl: 5, id: ID };
    leases.lease_grant(grant).await.unwrap();
    let renewals = tokio::spawn(keep_alive(channel(url), ID));

    let mut rng = StdRng::seed_from_u64(0);
    let mut put_leased = |_| {
        let mut key = vec![0; 5000];
        rng.fill_bytes(&mut key);
        let request = Some(request_op::Request::RequestPut(PutRequest {
            key: key.into(),
            lease: ID,
            ..PutRequest::default()
        }));
        RequestOp { request }
    };
    let mut kv = KvClient::new(channel(url));
    // Their deletion must not fit either when the member has freed its ballast and its old log.
    for _ in 0..12 {
        let txn = TxnRequest {
            success: (0..100).map(&mut put_leased).collect(),
            ..TxnRequest::default()
        };
        kv.txn(txn).await.unwrap();
    }
    volume.fill(MIN_FREE_BYTES);
    wait_writes_refused(url).await;

    let refusal = leases.lease_revoke(LeaseRevokeRequest { id: ID }).await;
    assert!(refusal.unwrap_err().message().contains("too full"));
    renewals.abort();
    wait_for_log(&server, "failed to revoke lease").await;
    assert_eq!(get(url, "absent", LINEARIZABLE).await, None);

    volume.clear();
    eventually("the expiry", async || {
        let listed = leases.lease_leases(LeaseLeasesRequest {}).await?;
        let is_gone = listed.get_ref().leases.is_empty();
        is_gone.then_some(()).ok_or(Status::aborted("it is listed"))
    })
    .await;
}

async fn keep_alive(channel: Channel, id: i64) {
    while renew(channel.clone(), id).await.is_ok() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The log grows even under NOSPACE, because deletes and compactions are entries too. The member must not use its last
/// free space to preallocate a segment, and must keep working once there is space again.
#[tokio::test]
async fn log_preallocation_leaves_last_space_to_engine() {
    const SEGMENT_BYTES: u64 = 16 << 20;
    /// Nearly the largest request.
    const LARGE_VALUE_BYTES: usize = 1 << 20;
    let volume = Volume::new(40 * SEGMENT_BYTES);
    let flag = format!("--cairn-wal-segment-bytes={SEGMENT_BYTES}");
    let mut server = Server::start(Kind::Cairn, volume.path(), &[&flag, SHORT_CATCH_UP_FLAG]);
    let url = server.url().to_owned();
    put(&url, "k", "v").await;

    let wal_dir = volume.path().join("data/member/wal");
    let preallocated_count = || {
        let mut paths: Vec<_> = std::fs::read_dir(&wal_dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "tmp"));
        paths.len()
    };
    // A segment is preallocated when the previous one comes into use.
    let wait_for_preallocation = async || {
        let began = Instant::now();
        while preallocated_count() == 0 {
            assert!(began.elapsed() < TIMEOUT, "nothing is ready");
            try_put(&url, "ready", vec![b'x'; LARGE_VALUE_BYTES])
                .await
                .unwrap();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    wait_for_preallocation().await;
    let remaining_bytes = 3 * SEGMENT_BYTES / 4;
    volume.fill(remaining_bytes);
    wait_writes_refused(&url).await;
    // NOSPACE allows deletes, so use them to fill a segment. The log moves on to the preallocated one, and must not
    // allocate another.
    let mut kv = KvClient::new(channel(&url));
    for _ in 0..SEGMENT_BYTES as usize / LARGE_VALUE_BYTES {
        let delete = DeleteRangeRequest {
            key: vec![b'x'; LARGE_VALUE_BYTES].into(),
            ..DeleteRangeRequest::default()
        };
        kv.delete_range(delete).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(
        volume.free() > remaining_bytes / 2,
        "{} are left",
        volume.free()
    );

    // With free space, the log can grow by several segments again.
    volume.clear();
    wait_writes_accepted(&url).await;
    for number in 0..4 * SEGMENT_BYTES as usize / LARGE_VALUE_BYTES {
        let key = format!("large{}", number % 8);
        try_put(&url, &key, vec![b'x'; LARGE_VALUE_BYTES])
            .await
            .unwrap();
    }

    // A restart on a nearly full disk deletes the preallocated segment, and creates no new one.
    wait_for_preallocation().await;
    volume.fill(remaining_bytes);
    server.kill();
    server.restart();
    wait_writes_refused(&url).await;
    assert_eq!(preallocated_count(), 0);
    assert!(
        volume.free() > remaining_bytes,
        "{} are left",
        volume.free()
    );
    volume.clear();
    wait_writes_accepted(&url).await;
}

/// Starts three members, of which the first has its data on `disk`.
async fn start_cluster(
    disk: &std::path::Path,
    folder: &std::path::Path,
    flags: &[&str],
) -> Vec<Server> {
    start_cluster_with(
        Member::new(Kind::Cairn, "a").with_data_on(disk),
        folder,
        flags,
    )
}

/// Starts a cluster of `first` and two more members, all with `flags`.
fn start_cluster_with(first: Member, folder: &std::path::Path, flags: &[&str]) -> Vec<Server> {
    let flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
    let [second, third] = ["b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let members = [first, second, third].map(|member| member.with_flags(flags.clone()));
    Server::start_cluster(folder, &members)
}

/// Transfers leadership to the first member, which has the faulty disk, and waits until it knows the result.
async fn let_first_member_lead(servers: &[Server]) {
    let began = Instant::now();
    let target_id = status(servers[0].url()).await.header.unwrap().member_id;
    loop {
        if status(servers[0].url()).await.leader == target_id {
            return;
        }
        for server in servers {
            let mut client = MaintenanceClient::new(channel(server.url()));
            // Only the leader accepts this request.
            let _ = client.move_leader(MoveLeaderRequest { target_id }).await;
        }
        assert!(began.elapsed() < TIMEOUT, "it does not lead");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test]
async fn alarm_lasts_only_while_a_majority_lacks_space() {
    let volumes = [(); 2].map(|()| Volume::new(DISK_BYTES));
    let folder = tempfile::tempdir().unwrap();
    let flags = SHORT_LOG_FLAGS.map(str::to_owned).to_vec();
    let disks = [volumes[0].path(), volumes[1].path(), folder.path()];
    let members = [0, 1, 2].map(|number| {
        let member = Member::new(Kind::Cairn, &format!("m{number}"));
        member.with_data_on(disks[number]).with_flags(flags.clone())
    });
    let mut servers = Server::start_cluster(folder.path(), &members);
    let url = servers[2].url().to_owned();
    put(&url, "k", "v").await;
    put(&url, "gone", "v").await;

    // One member is unhealthy itself, and all accept writes.
    volumes[0].fill(MIN_FREE_BYTES / 2);
    wait_for_reason(&servers[0], Some("LowSpace")).await;
    for (server, code) in servers.iter().zip([503, 200, 200]) {
        try_put(server.url(), "k", b"v".to_vec()).await.unwrap();
        assert_eq!(fetch(server, "/health").0, code);
    }

    volumes[1].fill(MIN_FREE_BYTES / 2);
    wait_writes_refused(&url).await;
    assert_can_read_delete_and_compact(&url, "gone").await;
    volumes[1].clear();
    wait_writes_accepted(&url).await;

    // A member that stops does not end the alarm, and the others need no answer from it to end it.
    volumes[1].fill(MIN_FREE_BYTES / 2);
    wait_writes_refused(&url).await;
    servers[0].kill();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(alarms(&url).await.len(), 1);
    volumes.iter().for_each(Volume::clear);
    wait_writes_accepted(&url).await;
    servers[0].restart();
    wait_for_equal_hashes(&[servers[0].url(), servers[1].url(), &url]).await;
    assert!(alarms(&url).await.is_empty());
}

#[tokio::test]
async fn alarm_of_an_earlier_release_is_disarmed() {
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::start(Kind::Cairn, folder.path(), &[]);
    let raise = AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: status(server.url()).await.header.unwrap().member_id,
        alarm: AlarmType::Nospace as i32,
    };
    MaintenanceClient::new(channel(server.url()))
        .alarm(raise)
        .await
        .unwrap();
    server.kill();
    let marker = folder.path().join("data/member/low-water");
    std::fs::write(&marker, "").unwrap();
    server.restart();
    eventually("no marker", async || {
        (!marker.exists()).then_some(()).ok_or(())
    })
    .await;
    assert!(alarms(server.url()).await.is_empty());
}

#[tokio::test]
async fn member_exits_without_its_data() {
    let damages = [
        "rm -rf data",
        "rm data/member/wal/*.wal",
        "rm -rf data/member/engine",
        "cd data/member/wal && for file in *.wal; do cp $file copy && mv copy $file; done",
    ];
    for damage in damages {
        let folder = tempfile::tempdir().unwrap();
        let mut server = Server::start(Kind::Cairn, folder.path(), &SHORT_LOG_FLAGS);
        // The first check creates the ballast.
        let ballast = folder.path().join("data/member/ballast");
        eventually("a check", async || ballast.metadata()).await;
        let mut shell = std::process::Command::new("sh");
        shell.current_dir(folder.path()).args(["-c", damage]);
        // `rm` fails if the member creates a file in the folder meanwhile.
        let run = async || shell.status().unwrap().success().then_some(()).ok_or(());
        eventually(damage, run).await;
        let status = eventually(damage, async || server.exit_status().ok_or(())).await;
        assert_eq!(status.code(), Some(1), "{}", server.log());
    }
}

/// Waits until the member at `url` reports a leader other than `id`.
async fn wait_for_leader_other_than(id: u64, url: &str) {
    let began = Instant::now();
    loop {
        let leader = status(url).await.leader;
        if leader != 0 && leader != id {
            return;
        }
        assert!(began.elapsed() < TIMEOUT, "{id:x} still leads");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test]
async fn leader_with_hung_disk_loses_leadership() {
    let disk = PowerFs::new(1);
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(disk.path(), folder.path(), &SHORT_LOG_FLAGS).await;
    put(servers[1].url(), "k", "v").await;
    let_first_member_lead(&servers).await;
    let old_leader_id = status(servers[0].url()).await.header.unwrap().member_id;

    let hang_guard = disk.hang();
    // The hang goes unnoticed until something is written. The other members are a quorum meanwhile.
    put(servers[1].url(), "it hangs", "v").await;
    wait_for_leader_other_than(old_leader_id, servers[1].url()).await;
    for (number, server) in servers[1..].iter().enumerate() {
        put(server.url(), &format!("while it hangs {number}"), "v").await;
    }
    assert_eq!(
        get(servers[2].url(), "while it hangs 0", LINEARIZABLE)
            .await
            .as_deref(),
        Some("v")
    );

    drop(hang_guard);
    // The member continues as a follower, without a restart.
    assert_eq!(
        get(servers[0].url(), "while it hangs 1", LINEARIZABLE)
            .await
            .as_deref(),
        Some("v")
    );
    wait_for_leader_other_than(old_leader_id, servers[0].url()).await;
    let revision = revision(servers[1].url()).await;
    let expected = hash(servers[1].url(), revision).await;
    for server in &servers {
        assert_eq!(hash(server.url(), revision).await, expected);
    }
}

/// With its log on a separate disk, a leader can commit entries that it cannot apply. It must step down.
#[tokio::test]
async fn leader_with_hung_data_disk_loses_leadership() {
    use proto::etcdserverpb::{MemberAddRequest, cluster_client::ClusterClient};
    let disk = PowerFs::new(1);
    let folder = tempfile::tempdir().unwrap();
    let wal_flag = format!("--wal-dir={}", folder.path().join("log").display());
    let first = Member::new(Kind::Cairn, "a").with_data_on(disk.path());
    let servers = start_cluster_with(
        first.with_flags(vec![wal_flag]),
        folder.path(),
        &SHORT_LOG_FLAGS,
    );
    let_first_member_lead(&servers).await;
    let old_leader_id = status(servers[0].url()).await.header.unwrap().member_id;
    let hang_guard = disk.hang();
    // Applying a membership change waits for the disk.
    let mut cluster = ClusterClient::new(channel(servers[1].url()));
    let learner = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    eventually("a learner", async || {
        cluster.member_add(learner.clone()).await
    })
    .await;
    wait_for_leader_other_than(old_leader_id, servers[1].url()).await;
    drop(hang_guard);
    wait_for_leader_other_than(old_leader_id, servers[0].url()).await;
    put(servers[0].url(), "k", "v").await;
}

/// Once another member leads, only renewals at that member count. So the old leader must forward renewals, and
/// must not expire leases that are renewed at the new one.
#[tokio::test]
async fn leader_with_hung_disk_stops_managing_leases() {
    const TTL: u64 = 5;
    let lease_id = 7;
    let disk = PowerFs::new(1);
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(disk.path(), folder.path(), &SHORT_LOG_FLAGS).await;
    let url = servers[1].url();
    let grant = LeaseGrantRequest {
        id: lease_id,
        ttl: TTL as i64,
    };
    let_first_member_lead(&servers).await;
    let old_leader_id = status(servers[0].url()).await.leader;

    LeaseClient::new(channel(url))
        .lease_grant(grant)
        .await
        .unwrap();
    let leased_put = PutRequest {
        key: "leased".into(),
        value: "v".into(),
        lease: lease_id,
        ..PutRequest::default()
    };
    KvClient::new(channel(url)).put(leased_put).await.unwrap();

    // The leader's disk hangs. The lease is renewed only through the old leader, for twice its TTL.
    let hang_guard = disk.hang();
    put(url, "it hangs", "v").await;
    wait_for_leader_other_than(old_leader_id, url).await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(2 * TTL) {
        assert_eq!(
            renew(channel(servers[0].url()), lease_id).await.unwrap(),
            TTL as i64
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }

    drop(hang_guard);
    wait_for_leader_other_than(old_leader_id, servers[0].url()).await;
    // If the old leader had proposed to revoke the lease, that would be applied before this put returns.
    put(servers[0].url(), "it goes on", "v").await;
    assert_eq!(
        renew(channel(servers[0].url()), lease_id).await.unwrap(),
        TTL as i64
    );
    assert_eq!(get(url, "leased", LINEARIZABLE).await.as_deref(), Some("v"));
}

#[tokio::test]
async fn wal_dir_works_on_separate_disk() {
    let volume = Volume::new(DISK_BYTES);
    let folder = tempfile::tempdir().unwrap();
    let wal_dir = volume.path().join("log.m");
    let wal_flag = format!("--wal-dir={}", wal_dir.display());
    let mut server = Server::start(
        Kind::Cairn,
        folder.path(),
        &[&wal_flag, SMALL_SEGMENTS_FLAG],
    );
    put(server.url(), "k", "v").await;
    server.kill();
    server.restart();
    assert_eq!(
        get(server.url(), "k", LINEARIZABLE).await.as_deref(),
        Some("v")
    );
    assert!(
        wal_dir
            .join("0000000000000000-0000000000000000.wal")
            .exists()
    );
    assert!(!folder.path().join("data/member/wal").exists());

    // A mount point is refused as the WAL directory, because a new WAL directory is renamed into place.
    let other = tempfile::tempdir().unwrap();
    let wal_flag = format!("--wal-dir={}", volume.path().display());
    let log_file = other.path().join("log");
    let mut refused = Server::launch_single(
        Kind::Cairn,
        &other.path().join("data"),
        log_file,
        &[&wal_flag],
    );
    wait_for_log(&refused, "is a mount point").await;
    let began = Instant::now();
    while refused.exit_status().is_none() {
        assert!(began.elapsed() < TIMEOUT, "{}", refused.log());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// An incompressible value of 1 MiB.
fn random_value(rng: &mut StdRng) -> Vec<u8> {
    let mut value = vec![0; 1 << 20];
    rng.fill_bytes(&mut value);
    value
}

/// Starts three members with about 24 MiB of data. The first one is on `volume` and supports failpoints. It is killed,
/// and the others overwrite all data and truncate their logs, so it will need a snapshot.
async fn start_cluster_with_lagging_member(
    volume: &Volume,
    folder: &std::path::Path,
) -> Vec<Server> {
    const KEYS: usize = 24;
    let first = Member::new(Kind::Cairn, "a").with_data_on(volume.path());
    let mut servers = start_cluster_with(first.with_failpoints(""), folder, &SHORT_LOG_FLAGS);
    let mut rng = StdRng::seed_from_u64(2);
    let url = servers[1].url().to_owned();
    for key in 0..KEYS {
        let value = random_value(&mut rng);
        let key = format!("k{key}");
        eventually("put", async || try_put(&url, &key, value.clone()).await).await;
    }
    wait_for_equal_hashes(&[servers[0].url(), &url]).await;

    servers[0].kill();
    let lag = Lag::begin(&servers[1]);
    for number in 0.. {
        let value = random_value(&mut rng);
        let key = format!("k{}", number % KEYS);
        eventually("put", async || try_put(&url, &key, value.clone()).await).await;
        if number >= KEYS && lag.needs_snapshot(&servers[1..]) {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let compact = CompactionRequest {
        revision: revision(&url).await,
        physical: true,
    };
    let mut kv = KvClient::new(channel(&url));
    eventually("compact", async || kv.compact(compact).await).await;
    // Write one more revision, so that the tests do not compare hashes at the compacted revision itself.
    put(&url, "later", "v").await;
    servers
}

/// A member must refuse a snapshot that does not fit on its disk. Accepting it would reset the log, and leave the
/// member without a state to start from.
#[tokio::test]
#[ignore = "it fills a disk: make full SHARD=slow"]
async fn snapshot_waits_for_enough_disk_space() {
    let volume = Volume::new(2 * DISK_BYTES);
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster_with_lagging_member(&volume, folder.path()).await;
    let url = servers[1].url().to_owned();
    // The free space is enough for the log, but not for the snapshot's files.
    volume.fill(MIN_FREE_BYTES + MIN_FREE_BYTES / 4);
    servers[0].relaunch();
    wait_for_log(&servers[0], "not enough disk space for its files").await;

    // The member keeps running without raising an alarm, so the cluster still accepts writes.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(5) {
        assert!(alarms(&url).await.is_empty());
        try_put(&url, "meanwhile", b"v".to_vec()).await.unwrap();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    assert!(servers[0].exit_status().is_none(), "{}", servers[0].log());
    volume.clear();
    wait_for_log(&servers[0], "applied snapshot").await;
    wait_for_equal_hashes(&[servers[0].url(), &url]).await;
}

#[tokio::test]
async fn snapshot_installs_without_space_for_two_states() {
    let volume = Volume::new(2 * DISK_BYTES);
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster_with_lagging_member(&volume, folder.path()).await;
    let url = servers[1].url().to_owned();

    // Crash the member after it has saved the received snapshot, and before it installs it.
    let failpoint = "applyBeforeOpenSnapshot=panic";
    servers[0].failpoints().at_start(failpoint);
    servers[0].relaunch();
    let began = Instant::now();
    while servers[0].exit_status().is_none() {
        assert!(began.elapsed() < TIMEOUT, "{}", servers[0].log());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // The crash can lose lines that are still in the queue of the log. This one is written directly.
    let log = servers[0].log();
    assert!(log.contains("panic: applyBeforeOpenSnapshot"), "{log}");

    // The next start must install the snapshot, with too little free space for another copy of the data.
    servers[0].failpoints().at_start("");
    volume.fill(MIN_FREE_BYTES / 2);
    servers[0].restart();
    let log = servers[0].log();
    assert!(log.contains("installing a snapshot that was received"));
    wait_for_equal_hashes(&[servers[0].url(), &url]).await;
}
