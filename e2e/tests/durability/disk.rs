//! Disks that fill up, are full, or hang.

use std::time::{Duration, Instant};

use e2e::{
    Kind, Member, Server, Volume,
    client::{channel, eventually, get, put, remove_member, renew, status, wait_for_equal_hashes},
    powerfs::PowerFs,
};
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest,
    HashKvRequest, LeaseGrantRequest, MoveLeaderRequest, PutRequest, RangeRequest,
    alarm_request::AlarmAction, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use rand::{RngCore, SeedableRng, rngs::StdRng};
use tonic::Status;

use crate::cluster::lag::Lag;

/// The size of a disk, and the free space that a member needs with segments of 1 MiB.
const DISK_BYTES: u64 = 96 << 20;
const MIN_FREE_BYTES: u64 = 16 << 20;
const FLAGS: [&str; 2] = [
    "--cairn-wal-segment-bytes=1048576",
    "--snapshot-catchup-entries=10",
];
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

/// Waits until writes are rejected with etcd's error.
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
async fn assert_serves_all_but_puts(url: &str, key_to_delete: &str) {
    assert_eq!(get(url, "k", false).await.as_deref(), Some("v"));
    assert_eq!(get(url, "k", true).await.as_deref(), Some("v"));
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
    let mut server = Server::start(Kind::Cairn, volume.path(), &FLAGS);
    let url = server.url().to_owned();
    put(&url, "k", "v").await;
    put(&url, "gone", "v").await;
    put(&url, "gone later", "v").await;
    assert!(alarms(&url).await.is_empty());

    volume.fill(MIN_FREE_BYTES / 2);
    wait_writes_refused(&url).await;
    wait_for_log(&server, "the disk is nearly full").await;
    let id = status(&url).await.header.unwrap().member_id;
    let raised = AlarmMember {
        member_id: id,
        alarm: AlarmType::Nospace as i32,
    };
    assert_eq!(alarms(&url).await, [raised]);
    assert_serves_all_but_puts(&url, "gone").await;

    // A user may disarm the alarm. It is raised again while the disk is still full.
    let mut client = MaintenanceClient::new(channel(&url));
    let disarm = AlarmRequest {
        action: AlarmAction::Deactivate as i32,
        member_id: id,
        alarm: AlarmType::Nospace as i32,
    };
    client.alarm(disarm).await.unwrap();
    wait_writes_refused(&url).await;

    // The alarm survives a kill, and the restarted member knows that it raised the alarm itself.
    server.kill();
    server.restart();
    assert_eq!(alarms(&url).await, [raised]);
    wait_writes_refused(&url).await;
    assert_serves_all_but_puts(&url, "gone later").await;

    volume.clear();
    wait_writes_accepted(&url).await;
    assert!(alarms(&url).await.is_empty());
    assert_eq!(get(&url, "k", false).await.as_deref(), Some("v"));
    assert_eq!(get(&url, "gone", false).await, None);
    wait_for_log(&server, "the disk has enough free space again").await;
}

/// A member that also exceeds its quota keeps rejecting writes: only a user disarms that alarm.
#[tokio::test]
async fn quota_alarm_is_not_disarmed_automatically() {
    let volume = Volume::new(DISK_BYTES);
    let more = [&FLAGS[..], &["--quota-backend-bytes=1048576"]].concat();
    let mut server = Server::start(Kind::Cairn, volume.path(), &more);
    let url = server.url().to_owned();
    put(&url, "k", "v").await;
    for number in 0.. {
        let key = format!("fill{}", number % 4);
        if try_put(&url, &key, vec![b'x'; 200 << 10]).await.is_err() {
            break;
        }
    }
    wait_writes_refused(&url).await;
    volume.fill(MIN_FREE_BYTES / 2);
    tokio::time::sleep(Duration::from_millis(2500)).await;
    volume.clear();
    server.kill();
    server.restart();
    tokio::time::sleep(Duration::from_millis(2500)).await;
    wait_writes_refused(&url).await;
    assert_eq!(alarms(&url).await.len(), 1);
}

/// Bytes of all files in a folder.
fn bytes_in(folder: &std::path::Path) -> u64 {
    let files = std::fs::read_dir(folder).unwrap();
    // Files may be removed meanwhile.
    files
        .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
        .sum()
}

#[tokio::test]
async fn full_disk_stops_member_without_data_loss() {
    let volume = Volume::new(DISK_BYTES);
    let mut server = Server::start(Kind::Cairn, volume.path(), &FLAGS);
    let url = server.url().to_owned();
    put(&url, "k", "v").await;
    let mut rng = StdRng::seed_from_u64(1);
    for number in 0..40 {
        let mut value = vec![0; 300 << 10];
        rng.fill_bytes(&mut value);
        let key = format!("large{number}");
        eventually("put", async || try_put(&url, &key, value.clone()).await).await;
    }
    let revision = revision(&url).await;
    let before = hash(&url, revision).await;

    // Segments that are dropped later would free enough space for writes.
    let log = volume.path().join("data/member/wal");
    let began = Instant::now();
    while bytes_in(&log) > MIN_FREE_BYTES / 2 {
        assert!(began.elapsed() < TIMEOUT, "the log stays long");
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    volume.fill(0);
    // The engine rewrites all rows, and runs out of space.
    let mut client = MaintenanceClient::new(channel(&url));
    let began = Instant::now();
    let status = loop {
        let _ = client.defragment(DefragmentRequest {}).await;
        if let Some(status) = server.ended() {
            break status;
        }
        assert!(began.elapsed() < TIMEOUT, "it goes on:\n{}", server.log());
    };
    let log = server.log();
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("cairn cannot go on"), "{log}");
    let is_reported =
        log.contains("the disk is full") || log.contains("could not write to its disk");
    assert!(is_reported, "{log}");

    // After a restart the member has the space of the ballast file, and serves everything except writes.
    server.restart();
    wait_writes_refused(&url).await;
    assert_eq!(get(&url, "k", false).await.as_deref(), Some("v"));
    assert_eq!(hash(&url, revision).await, before);
    volume.clear();
    wait_writes_accepted(&url).await;
    assert_eq!(hash(&url, revision).await, before);
}

/// The log grows while writes are rejected, because deletes and compactions are entries too. No segment is preallocated
/// then, and a preallocation that failed then does not stop the member later.
#[tokio::test]
async fn log_preallocation_leaves_last_space_to_engine() {
    const SEGMENT: u64 = 16 << 20;
    /// Nearly the largest request.
    const LARGE: usize = 1 << 20;
    let volume = Volume::new(40 * SEGMENT);
    let flag = format!("--cairn-wal-segment-bytes={SEGMENT}");
    let mut server = Server::start(Kind::Cairn, volume.path(), &[&flag, FLAGS[1]]);
    let url = server.url().to_owned();
    put(&url, "k", "v").await;

    let log = volume.path().join("data/member/wal");
    let preallocated_count = || {
        let mut names: Vec<_> = std::fs::read_dir(&log)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        names.retain(|path| path.extension().is_some_and(|extension| extension == "tmp"));
        names.len()
    };
    // A segment is preallocated when the previous one comes into use.
    let wait_for_preallocation = async || {
        let began = Instant::now();
        while preallocated_count() == 0 {
            assert!(began.elapsed() < TIMEOUT, "nothing is ready");
            try_put(&url, "ready", vec![b'x'; LARGE]).await.unwrap();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    wait_for_preallocation().await;
    let free = 3 * SEGMENT / 4;
    volume.fill(free);
    wait_writes_refused(&url).await;
    // One cut uses the preallocated segment, and there is no space for another.
    let mut kv = KvClient::new(channel(&url));
    for _ in 0..SEGMENT as usize / LARGE {
        let delete = DeleteRangeRequest {
            key: vec![b'x'; LARGE].into(),
            ..DeleteRangeRequest::default()
        };
        kv.delete_range(delete).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(volume.free() > free / 2, "{} are left", volume.free());

    volume.clear();
    wait_writes_accepted(&url).await;
    for number in 0..4 * SEGMENT as usize / LARGE {
        let key = format!("large{}", number % 8);
        try_put(&url, &key, vec![b'x'; LARGE]).await.unwrap();
    }

    // A restart first deletes the old preallocated segment, and creates no new one.
    wait_for_preallocation().await;
    volume.fill(free);
    server.kill();
    server.restart();
    wait_writes_refused(&url).await;
    assert_eq!(preallocated_count(), 0);
    assert!(volume.free() > free, "{} are left", volume.free());
    volume.clear();
    wait_writes_accepted(&url).await;
}

/// Three members, of which the first has its data on `disk`.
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

/// The same with a given first member.
fn start_cluster_with(first: Member, folder: &std::path::Path, flags: &[&str]) -> Vec<Server> {
    let flags: Vec<String> = flags.iter().map(|&flag| flag.to_owned()).collect();
    let others = ["b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let [second, third] = others;
    let members = [first, second, third].map(|member| member.with_flags(flags.clone()));
    Server::found(folder, &members)
}

/// Transfers leadership to the first member, or away from it.
async fn move_leadership(servers: &[Server], to_first: bool) {
    let began = Instant::now();
    let id = status(servers[0].url()).await.header.unwrap().member_id;
    let other = status(servers[1].url()).await.header.unwrap().member_id;
    let target_id = if to_first { id } else { other };
    loop {
        let leader = status(servers[0].url()).await.leader;
        if leader != 0 && (leader == id) == to_first {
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
async fn full_follower_disk_blocks_cluster_writes() {
    let volume = Volume::new(DISK_BYTES);
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(volume.path(), folder.path(), &FLAGS).await;
    move_leadership(&servers, false).await;
    let url = servers[1].url();
    put(url, "k", "v").await;
    put(url, "gone", "v").await;
    volume.fill(MIN_FREE_BYTES / 2);
    wait_writes_refused(url).await;
    let id = status(servers[0].url()).await.header.unwrap().member_id;
    assert_eq!(alarms(url).await[0].member_id, id);
    assert_serves_all_but_puts(url, "gone").await;
    volume.clear();
    wait_writes_accepted(url).await;
    assert!(alarms(url).await.is_empty());
    let revision = revision(url).await;
    let expected = hash(url, revision).await;
    for server in &servers {
        assert_eq!(hash(server.url(), revision).await, expected);
    }
}

/// At its start, the member has not applied its own alarm yet.
#[tokio::test]
async fn alarm_clears_when_member_restarts_with_space() {
    let volume = Volume::new(DISK_BYTES);
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster(volume.path(), folder.path(), &FLAGS).await;
    move_leadership(&servers, false).await;
    for _ in 0..3 {
        volume.fill(MIN_FREE_BYTES / 2);
        wait_writes_refused(servers[1].url()).await;
        servers[0].kill();
        volume.clear();
        servers[0].restart();
        wait_writes_accepted(servers[1].url()).await;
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
    let power = PowerFs::new(1);
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(power.path(), folder.path(), &FLAGS).await;
    put(servers[1].url(), "k", "v").await;
    move_leadership(&servers, true).await;
    let id = status(servers[0].url()).await.header.unwrap().member_id;

    let hang = power.hang();
    // The hang goes unnoticed until something is written. The other members are a quorum meanwhile.
    put(servers[1].url(), "it hangs", "v").await;
    wait_for_leader_other_than(id, servers[1].url()).await;
    for (number, server) in servers[1..].iter().enumerate() {
        put(server.url(), &format!("while it hangs {number}"), "v").await;
    }
    assert_eq!(
        get(servers[2].url(), "while it hangs 0", false)
            .await
            .as_deref(),
        Some("v")
    );

    drop(hang);
    // The member continues as a follower, without a restart.
    assert_eq!(
        get(servers[0].url(), "while it hangs 1", false)
            .await
            .as_deref(),
        Some("v")
    );
    wait_for_leader_other_than(id, servers[0].url()).await;
    let revision = revision(servers[1].url()).await;
    let expected = hash(servers[1].url(), revision).await;
    for server in &servers {
        assert_eq!(hash(server.url(), revision).await, expected);
    }
}

/// With its log on a separate disk, a leader keeps committing entries that it cannot apply.
#[tokio::test]
async fn leader_with_hung_data_disk_loses_leadership() {
    use proto::etcdserverpb::{MemberAddRequest, cluster_client::ClusterClient};
    let power = PowerFs::new(1);
    let folder = tempfile::tempdir().unwrap();
    let log = format!("--wal-dir={}", folder.path().join("log").display());
    let first = Member::new(Kind::Cairn, "a").with_data_on(power.path());
    let servers = start_cluster_with(first.with_flags(vec![log]), folder.path(), &FLAGS);
    move_leadership(&servers, true).await;
    let id = status(servers[0].url()).await.header.unwrap().member_id;
    let hang = power.hang();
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
    wait_for_leader_other_than(id, servers[1].url()).await;
    drop(hang);
    wait_for_leader_other_than(id, servers[0].url()).await;
    put(servers[0].url(), "k", "v").await;
}

/// The new leader expires leases that are not renewed there. So a renewal at the old leader must fail, and the old
/// leader must not expire leases that are renewed at the new one.
#[tokio::test]
async fn leader_with_hung_disk_stops_managing_leases() {
    const TTL: u64 = 5;
    let id = 7;
    let power = PowerFs::new(1);
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(power.path(), folder.path(), &FLAGS).await;
    let url = servers[1].url();
    let grant = LeaseGrantRequest {
        id,
        ttl: TTL as i64,
    };
    move_leadership(&servers, true).await;
    let leader = status(servers[0].url()).await.leader;

    LeaseClient::new(channel(url))
        .lease_grant(grant)
        .await
        .unwrap();
    let leased = PutRequest {
        key: "leased".into(),
        value: "v".into(),
        lease: id,
        ..PutRequest::default()
    };
    KvClient::new(channel(url)).put(leased).await.unwrap();

    let hang = power.hang();
    put(url, "it hangs", "v").await;
    wait_for_leader_other_than(leader, url).await;
    let renewal = renew(channel(servers[0].url()), id).await;
    assert_eq!(renewal.unwrap_err().message(), "not a primary lessor");
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(2 * TTL) {
        assert_eq!(renew(channel(url), id).await.unwrap(), TTL as i64);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }

    drop(hang);
    wait_for_leader_other_than(leader, servers[0].url()).await;
    // An overdue revocation by the old leader would be applied by now.
    put(servers[0].url(), "it goes on", "v").await;
    assert_eq!(
        renew(channel(servers[0].url()), id).await.unwrap(),
        TTL as i64
    );
    assert_eq!(get(url, "leased", false).await.as_deref(), Some("v"));
}

#[tokio::test]
async fn wal_dir_works_on_separate_disk() {
    let volume = Volume::new(DISK_BYTES);
    let folder = tempfile::tempdir().unwrap();
    let log = volume.path().join("log.m");
    let flag = format!("--wal-dir={}", log.display());
    let mut server = Server::start(Kind::Cairn, folder.path(), &[&flag, FLAGS[0]]);
    put(server.url(), "k", "v").await;
    server.kill();
    server.restart();
    assert_eq!(get(server.url(), "k", false).await.as_deref(), Some("v"));
    assert!(log.join("0000000000000000-0000000000000000.wal").exists());
    assert!(!folder.path().join("data/member/wal").exists());

    // A new log directory is renamed into place, which fails for a mount point.
    let other = tempfile::tempdir().unwrap();
    let flag = format!("--wal-dir={}", volume.path().display());
    let log_file = other.path().join("log");
    let mut refused =
        Server::launch_single(Kind::Cairn, &other.path().join("data"), log_file, &[&flag]);
    wait_for_log(&refused, "is a mount point").await;
    let began = Instant::now();
    while refused.ended().is_none() {
        assert!(began.elapsed() < TIMEOUT, "{}", refused.log());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The disk alarm of a member that is down does not block the cluster.
#[tokio::test]
async fn disk_alarm_of_absent_member_blocks_no_writes() {
    let volume = Volume::new(DISK_BYTES);
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster(volume.path(), folder.path(), &FLAGS).await;
    let url = servers[1].url().to_owned();
    put(&url, "k", "v").await;
    let id = status(servers[0].url()).await.header.unwrap().member_id;
    volume.fill(MIN_FREE_BYTES / 4);
    wait_writes_refused(&url).await;
    servers[0].kill();
    wait_writes_accepted(&url).await;
    assert!(alarms(&url).await.is_empty());

    // The member restarts, and its disk is still full.
    volume.fill(MIN_FREE_BYTES / 8);
    servers[0].relaunch();
    wait_writes_refused(&url).await;
    assert_eq!(alarms(&url).await[0].member_id, id);

    // A removed member never returns, so there is no waiting period.
    servers[0].kill();
    remove_member(&url, id).await;
    wait_writes_accepted(&url).await;
    assert!(alarms(&url).await.is_empty());
}

/// An incompressible value.
fn random_value(rng: &mut StdRng) -> Vec<u8> {
    let mut value = vec![0; 1 << 20];
    rng.fill_bytes(&mut value);
    value
}

/// Three members with about 24 MiB of state. The first one, on `volume`, is stopped, has an older state of the same
/// size, and supports failpoints. The others have truncated their logs since.
async fn start_cluster_with_lagging_member(
    volume: &Volume,
    folder: &std::path::Path,
) -> Vec<Server> {
    const KEYS: usize = 24;
    let first = Member::new(Kind::Cairn, "a").with_data_on(volume.path());
    let mut servers = start_cluster_with(first.with_failpoints(""), folder, &FLAGS);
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
    // The hash at the last compacted revision covers more than the keys, so write a later revision.
    put(&url, "later", "v").await;
    servers
}

/// Once its log is reset to such a snapshot, a member has nothing else to start from.
#[tokio::test]
async fn snapshot_waits_for_enough_disk_space() {
    let volume = Volume::new(2 * DISK_BYTES);
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster_with_lagging_member(&volume, folder.path()).await;
    let url = servers[1].url().to_owned();
    // Less than the engine's files take, and enough for the log.
    volume.fill(MIN_FREE_BYTES + MIN_FREE_BYTES / 4);
    servers[0].relaunch();
    wait_for_log(&servers[0], "not enough disk space for its files").await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(5) {
        assert!(alarms(&url).await.is_empty());
        try_put(&url, "meanwhile", b"v".to_vec()).await.unwrap();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    assert!(servers[0].ended().is_none(), "{}", servers[0].log());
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
    let point = "applyBeforeOpenSnapshot=panic";
    servers[0].failpoints().at_start(point);
    servers[0].relaunch();
    let began = Instant::now();
    while servers[0].ended().is_none() {
        assert!(began.elapsed() < TIMEOUT, "{}", servers[0].log());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    assert!(servers[0].log().contains("saved a received snapshot"));
    servers[0].failpoints().at_start("");
    volume.fill(MIN_FREE_BYTES / 2);
    servers[0].restart();
    let log = servers[0].log();
    assert!(log.contains("installing a snapshot that was received"));
    wait_for_equal_hashes(&[servers[0].url(), &url]).await;
}
