//! Power cuts while a whole state is transferred: a snapshot installation, a takeover of an etcd data directory, and an
//! export. `disk.rs` covers cuts under load.
//!
//! `CAIRN_CUTS` sets the total number of cuts, which the three tests share. `CAIRN_SEED` decides when they happen.

use std::{
    fs::{self, File},
    path::Path,
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server,
    client::{channel, eventually, short_log_flags},
    powerfs::{CutTrigger, PowerFs},
    process::export,
    setting,
};
use proto::etcdserverpb::{
    DefragmentRequest, HashKvRequest, HashKvResponse, PutRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use rand::{Rng, RngCore, SeedableRng, rngs::StdRng};

use crate::cluster::lag::Lag;

/// The default number of power cuts.
const CUTS: u64 = 9;
/// The maximum number of cuts for one transfer. After them, the transfer is allowed to finish.
const MAX_CUTS_IN_A_ROW: u64 = 3;
const KEYS: usize = 40;
/// The size of a value. All values together fill several snapshot pieces and WAL segments.
const VALUE_BYTES: usize = 10_000;
/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A trigger that never fires. Setting it cancels the pending power cut.
const NEVER: CutTrigger = CutTrigger::AfterCalls(u64::MAX);
/// The name of the exported directory.
const EXPORTED: &str = "exported";

/// Returns the number of power cuts for one of the three tests, and the random generator that chooses their moments.
fn cut_count_and_rng(test_name: &str) -> (u64, StdRng) {
    let cut_count = setting("CAIRN_CUTS", CUTS);
    let seed = setting("CAIRN_SEED", 1);
    println!("{test_name}: CAIRN_CUTS={cut_count} CAIRN_SEED={seed}");
    (cut_count.div_ceil(3), StdRng::seed_from_u64(seed))
}

/// Overwrites all keys. Returns the resulting revision.
async fn overwrite_keys(url: &str, rng: &mut StdRng) -> i64 {
    let mut revision = 0;
    for key in 0..KEYS {
        let mut value = vec![0; VALUE_BYTES];
        rng.fill_bytes(&mut value);
        let request = PutRequest {
            key: format!("k{key}").into(),
            value: value.into(),
            ..PutRequest::default()
        };
        let mut kv = KvClient::new(channel(url));
        let put = eventually("put", async || kv.put(request.clone()).await).await;
        revision = put.into_inner().header.unwrap().revision;
    }
    revision
}

/// The hash of the keys at `revision` (0 for the newest), and the revision that it covers.
async fn hash(url: &str, revision: i64) -> (u32, i64) {
    let mut client = MaintenanceClient::new(channel(url));
    let request = HashKvRequest { revision };
    let hash = eventually("hash", async || client.hash_kv(request).await).await;
    let HashKvResponse {
        hash,
        hash_revision,
        ..
    } = hash.into_inner();
    (hash, hash_revision)
}

/// Waits until the power is cut or the member serves. Returns whether it was cut, in which case the member is dead.
fn is_cut_before_ready(disk: &mut PowerFs, server: &mut Server) -> bool {
    let began = Instant::now();
    while !disk.is_cut() {
        if server.is_ready() {
            return false;
        }
        // Check for a cut again: one that has just happened explains the exit.
        if server.exit_status().is_some() && !disk.is_cut() {
            let log = server.log();
            // The only accepted reason for an exit is that another process briefly used the member's port.
            assert!(
                log.contains("Address already in use"),
                "it ended with power on:\n{log}"
            );
            server.relaunch();
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "neither cut nor ready:\n{}",
            server.log()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    server.kill();
    disk.power_on();
    true
}

/// Cancels the pending power cut. If the cut has already happened, restores power and restarts the member.
fn run_without_cuts(disk: &mut PowerFs, server: &mut Server) {
    disk.arm(NEVER);
    if disk.is_cut() {
        server.kill();
        disk.power_on();
    }
    if server.exit_status().is_some() {
        server.restart();
    }
}

/// Copies a folder durably.
fn copy_synced(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_synced(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
            File::open(&target).unwrap().sync_all().unwrap();
        }
    }
    for folder in [to, to.parent().unwrap()] {
        File::open(folder).unwrap().sync_all().unwrap();
    }
}

/// Creates the data of a cleanly stopped member in `folder/m`, and returns its hash.
async fn create_member_data(folder: &Path, rng: &mut StdRng) -> (u32, i64) {
    let member = Member::new(Kind::Cairn, "m");
    let mut server = member.launch(folder, &[&member], "new");
    server.wait_ready();
    let revision = overwrite_keys(server.url(), rng).await;
    let hash = hash(server.url(), revision).await;
    // A defragmentation flushes the engine, so that an export has rows.
    let mut client = MaintenanceClient::new(channel(server.url()));
    let defragment = async || client.defragment(DefragmentRequest {}).await;
    eventually("defragment", defragment).await;
    assert!(server.stop().success());
    hash
}

#[tokio::test]
async fn takeover_survives_power_cuts() {
    let (cut_count, mut rng) = cut_count_and_rng("takeover");
    let folder = tempfile::tempdir().unwrap();
    let expected_hash = create_member_data(folder.path(), &mut rng).await;
    let etcd_data = folder.path().join("of-etcd");
    assert!(
        export(&folder.path().join("m"), &etcd_data)
            .status
            .success()
    );

    let mut disk = PowerFs::new(rng.random());
    let logs = tempfile::tempdir().unwrap();
    let mut cuts_done = 0;
    let mut takeovers = 0;
    // An estimate of the file system calls of one takeover, so that cuts hit all its parts. Measurements replace it.
    let mut expected_calls = 300;
    while cuts_done < cut_count {
        let data = disk.path().join(format!("t{takeovers}"));
        copy_synced(&etcd_data, &data);
        takeovers += 1;

        let log = logs.path().join("log");
        let calls_before = disk.calls();
        let mut server = None;
        // Interrupt the takeover up to three times in a row. It must then complete with all data.
        for _ in 0..rng.random_range(1..=MAX_CUTS_IN_A_ROW) {
            disk.arm(CutTrigger::AfterCalls(rng.random_range(0..expected_calls)));
            let server = server
                .get_or_insert_with(|| Server::launch_single(Kind::Cairn, &data, log.clone(), &[]));
            if server.exit_status().is_some() {
                server.relaunch();
            }
            if !is_cut_before_ready(&mut disk, server) {
                expected_calls = (disk.calls() - calls_before).max(50);
                break;
            }
            cuts_done += 1;
        }

        let mut server = server.unwrap();
        run_without_cuts(&mut disk, &mut server);
        assert_eq!(
            hash(server.url(), 0).await,
            expected_hash,
            "takeover {takeovers}"
        );
        assert!(data.join("member/snap/db.superseded").exists());
        server.kill();
        fs::remove_dir_all(&data).unwrap();
    }
    println!("{cuts_done} power cuts in {takeovers} takeovers, nothing lost");
}

#[tokio::test]
async fn export_survives_power_cuts() {
    let (cut_count, mut rng) = cut_count_and_rng("export");
    let folder = tempfile::tempdir().unwrap();
    let expected_hash = create_member_data(folder.path(), &mut rng).await;
    let mut disk = PowerFs::new(rng.random());
    let data = disk.path().join("m");
    copy_synced(&folder.path().join("m"), &data);

    let mut cuts_done = 0;
    let mut exports = 0;
    let mut complete_despite_cut = 0;
    // An estimate of the file system calls of one export, so that cuts hit all its parts. Measurements replace it.
    let mut expected_calls = 300;
    while cuts_done < cut_count {
        let output = disk.path().join(EXPORTED);
        exports += 1;
        for _ in 0..rng.random_range(1..=MAX_CUTS_IN_A_ROW) {
            let calls_before = disk.calls();
            let cut_trigger = match rng.random_range(0..4) {
                // A quarter of the cuts happen right after the final rename.
                0 => CutTrigger::AfterNameChange(EXPORTED, rng.random_range(0..2)),
                _ => CutTrigger::AfterCalls(rng.random_range(0..expected_calls)),
            };
            disk.arm(cut_trigger);
            let status = export(&data, &output).status;
            if !disk.is_cut() {
                assert!(status.success());
                expected_calls = disk.calls() - calls_before;
                break;
            }
            disk.power_on();
            cuts_done += 1;
            if output.exists() {
                complete_despite_cut += 1;
                break;
            }
        }

        // Whether it was interrupted or repeated, the export must start and have all data.
        disk.arm(NEVER);
        if !output.exists() {
            assert!(export(&data, &output).status.success());
        }
        let log = folder.path().join("log");
        let mut server = Server::launch_single(Kind::Cairn, &output, log, &[]);
        server.wait_ready();
        assert_eq!(
            hash(server.url(), 0).await,
            expected_hash,
            "export {exports}"
        );
        server.kill();
        fs::remove_dir_all(&output).unwrap();
        // Sync the removal, or a later cut could undo it.
        File::open(disk.path()).unwrap().sync_all().unwrap();
    }
    println!(
        "{cuts_done} power cuts in {exports} exports, {complete_despite_cut} of them whole after a cut"
    );
}

#[tokio::test]
async fn snapshot_install_survives_power_cuts() {
    let (cut_count, mut rng) = cut_count_and_rng("install");
    let engine_files_format = r#""form":"EngineFiles""#;
    cut_during_installs(
        Kind::Cairn,
        engine_files_format,
        cut_count.div_ceil(2),
        &mut rng,
    )
    .await;
}

/// etcd sends a database instead of the engine's files.
#[tokio::test]
#[ignore = "the gate cuts the installation of engine files: make full SHARD=power"]
async fn database_install_survives_power_cuts() {
    let (cut_count, mut rng) = cut_count_and_rng("database install");
    cut_during_installs(
        Kind::Etcd,
        r#""form":"Database""#,
        cut_count.div_ceil(2),
        &mut rng,
    )
    .await;
}

/// Cuts the power of a member while it installs a snapshot from members of `sender_kind`. `format` is the text with
/// which its log must name the snapshot's format.
async fn cut_during_installs(
    sender_kind: Kind,
    format_log_text: &str,
    cut_count: u64,
    rng: &mut StdRng,
) {
    let folder = tempfile::tempdir().unwrap();
    let mut disk = PowerFs::new(rng.random());
    let member = |kind, name| Member::new(kind, name).with_flags(short_log_flags(kind));
    let members = [
        member(sender_kind, "a"),
        member(sender_kind, "b"),
        member(Kind::Cairn, "c").with_data_on(disk.path()),
    ];
    let all_members: Vec<&Member> = members.iter().collect();
    let launch = |index: usize| members[index].launch(folder.path(), &all_members, "new");
    let mut others = [launch(0), launch(1)];
    let mut lagging = launch(2);
    others.iter_mut().for_each(Server::wait_ready);
    lagging.wait_ready();

    let mut cuts_done = 0;
    let mut snapshots_received = 0;
    let mut installs = 0;
    // Each start begins a new output file, so the counts are added up after each run.
    let count_in_log = |server: &Server, line: &str| server.log().matches(line).count();
    while cuts_done < cut_count {
        // Stop the member by a power cut, and write until it needs a snapshot.
        disk.cut();
        lagging.kill();
        disk.power_on();
        let lag = Lag::begin(&others[0]);
        let mut revision = overwrite_keys(others[0].url(), rng).await;
        let began = Instant::now();
        while !lag.needs_snapshot(&others) {
            assert!(began.elapsed() < TIMEOUT, "the log is not shortened");
            revision = overwrite_keys(others[0].url(), rng).await;
        }

        for _ in 0..rng.random_range(1..=MAX_CUTS_IN_A_ROW) {
            // Cut a few file system calls after a file of the snapshot or the new engine appears, or at a random call.
            let cut_trigger = match rng.random_range(0..5) {
                0 => CutTrigger::AfterNameChange(".snap.db", rng.random_range(0..30)),
                4 => CutTrigger::AfterNameChange(".snap.engine", rng.random_range(0..30)),
                1 => CutTrigger::AfterNameChange("CURRENT", rng.random_range(0..20)),
                2 => CutTrigger::AfterNameChange(".sst", rng.random_range(0..20)),
                _ => CutTrigger::AfterCalls(rng.random_range(0..400)),
            };
            disk.arm(cut_trigger);
            lagging.relaunch();
            if !is_cut_before_ready(&mut disk, &mut lagging) {
                break;
            }
            cuts_done += 1;
            snapshots_received += count_in_log(&lagging, format_log_text);
        }

        run_without_cuts(&mut disk, &mut lagging);
        let expected = hash(others[0].url(), revision).await;
        assert_eq!(
            hash(lagging.url(), revision).await,
            expected,
            "after {cuts_done} cuts"
        );
        snapshots_received += count_in_log(&lagging, format_log_text);
        installs += count_in_log(&lagging, "applied snapshot");
    }
    println!(
        "{cuts_done} power cuts, {snapshots_received} snapshots came, {installs} of them without a cut"
    );
    assert!(snapshots_received > 0, "all came by the log");
}
