//! Power cuts while a whole state is transferred: a snapshot installation, a takeover of an etcd data directory, and an
//! export. `power.rs` covers cuts under load.
//!
//! `CAIRN_CUTS` sets the number of cuts, a third for each kind, and `CAIRN_SEED` their positions.

use std::{
    fs::{self, File},
    path::Path,
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server,
    client::{channel, eventually},
    powerfs::{Moment, PowerFs},
    previous,
    process::export,
    setting,
};
use proto::etcdserverpb::{
    DefragmentRequest, HashKvRequest, HashKvResponse, PutRequest, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use rand::{Rng, RngCore, SeedableRng, rngs::StdRng};

use crate::cluster::lag::Lag;

/// Cuts in the gate.
const CUTS: u64 = 9;
/// The maximum number of cuts for one transfer. The next attempt may finish.
const MAX_CUTS_IN_A_ROW: u64 = 3;
const KEYS: usize = 40;
/// Bytes of a value: enough for several pieces and segments.
const VALUE_BYTES: usize = 10_000;
/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The name of the exported directory.
const EXPORTED: &str = "exported";
const SHORT_LOG: [&str; 2] = [
    "--cairn-wal-segment-bytes=65536",
    "--snapshot-catchup-entries=10",
];

/// Returns a third of the cuts, and the generator for their positions.
fn read_settings(kind: &str) -> (u64, StdRng) {
    let cuts = setting("CAIRN_CUTS", CUTS);
    let seed = setting("CAIRN_SEED", 1);
    println!("{kind}: CAIRN_CUTS={cuts} CAIRN_SEED={seed}");
    (cuts.div_ceil(3), StdRng::seed_from_u64(seed))
}

/// Overwrites all keys. Returns the resulting revision.
async fn write(url: &str, rng: &mut StdRng) -> i64 {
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
fn wait_for_cut_or_ready(power: &mut PowerFs, server: &mut Server) -> bool {
    let began = Instant::now();
    while !power.is_cut() {
        if server.is_ready() {
            return false;
        }
        if server.ended().is_some() && !power.is_cut() {
            let log = server.log();
            // Another process on this machine may have used its port for a moment.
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
    power.power_on();
    true
}

/// Ends the cuts, and leaves the member running. A cut may have come after it was ready.
fn run_without_cuts(power: &mut PowerFs, server: &mut Server) {
    power.arm(Moment::Calls(u64::MAX));
    if power.is_cut() {
        server.kill();
        power.power_on();
    }
    if server.ended().is_some() {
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
    let revision = write(server.url(), rng).await;
    let hash = hash(server.url(), revision).await;
    // Flush the engine, so that an export has rows.
    let mut client = MaintenanceClient::new(channel(server.url()));
    let defragment = async || client.defragment(DefragmentRequest {}).await;
    eventually("defragment", defragment).await;
    assert!(server.stop().success());
    hash
}

#[tokio::test]
async fn takeover_survives_power_cuts() {
    let (cuts, mut rng) = read_settings("takeover");
    let folder = tempfile::tempdir().unwrap();
    let expected = create_member_data(folder.path(), &mut rng).await;
    let etcd_data = folder.path().join("of-etcd");
    assert!(
        export(&folder.path().join("m"), &etcd_data)
            .status
            .success()
    );

    let mut power = PowerFs::new(rng.random());
    let logs = tempfile::tempdir().unwrap();
    // `calls` is the number of file system calls of a takeover, so that cuts hit all of its parts.
    let mut cuts_done = 0;
    let mut takeovers = 0;
    let mut calls = 300;
    while cuts_done < cuts {
        let data = power.path().join(format!("t{takeovers}"));
        copy_synced(&etcd_data, &data);
        takeovers += 1;

        let log = logs.path().join("log");
        let before = power.calls();
        let mut server = None;
        for _ in 0..rng.random_range(1..=MAX_CUTS_IN_A_ROW) {
            power.arm(Moment::Calls(rng.random_range(0..calls)));
            let server = server
                .get_or_insert_with(|| Server::launch_single(Kind::Cairn, &data, log.clone(), &[]));
            if server.ended().is_some() {
                server.relaunch();
            }
            if !wait_for_cut_or_ready(&mut power, server) {
                calls = (power.calls() - before).max(50);
                break;
            }
            cuts_done += 1;
        }

        let mut server = server.unwrap();
        run_without_cuts(&mut power, &mut server);
        assert_eq!(
            hash(server.url(), 0).await,
            expected,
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
    let (cuts, mut rng) = read_settings("export");
    let folder = tempfile::tempdir().unwrap();
    let expected = create_member_data(folder.path(), &mut rng).await;
    let mut power = PowerFs::new(rng.random());
    let data = power.path().join("m");
    copy_synced(&folder.path().join("m"), &data);

    let mut cuts_done = 0;
    let mut exports = 0;
    let mut completed = 0;
    let mut calls = 300;
    while cuts_done < cuts {
        let output = power.path().join(EXPORTED);
        exports += 1;
        for _ in 0..rng.random_range(1..=MAX_CUTS_IN_A_ROW) {
            let before = power.calls();
            let moment = match rng.random_range(0..4) {
                // At the final rename.
                0 => Moment::Name(EXPORTED, rng.random_range(0..2)),
                _ => Moment::Calls(rng.random_range(0..calls)),
            };
            power.arm(moment);
            let status = export(&data, &output).status;
            if !power.is_cut() {
                assert!(status.success());
                calls = power.calls() - before;
                break;
            }
            power.power_on();
            cuts_done += 1;
            if output.exists() {
                completed += 1;
                break;
            }
        }

        power.arm(Moment::Calls(u64::MAX));
        if !output.exists() {
            assert!(export(&data, &output).status.success());
        }
        let log = folder.path().join("log");
        let mut server = Server::launch_single(Kind::Cairn, &output, log, &[]);
        server.wait_ready();
        assert_eq!(hash(server.url(), 0).await, expected, "export {exports}");
        server.kill();
        fs::remove_dir_all(&output).unwrap();
        // Otherwise a later cut could undo the removal.
        File::open(power.path()).unwrap().sync_all().unwrap();
    }
    println!("{cuts_done} power cuts in {exports} exports, {completed} of them whole after a cut");
}

#[tokio::test]
async fn snapshot_install_survives_power_cuts() {
    let (cuts, mut rng) = read_settings("install");
    let files = r#""form":"EngineFiles""#;
    cut_during_installs(Kind::Cairn, files, cuts.div_ceil(2), &mut rng).await;
    // The first release sends a database.
    let before = previous::oldest();
    if before.program("cairn").is_some() {
        let database = r#""form":"Database""#;
        cut_during_installs(Kind::CairnBefore(before), database, cuts / 2, &mut rng).await;
    }
}

/// Cuts the power of a member while it installs a snapshot from `others`. `format` is the snapshot format that its log
/// must name.
async fn cut_during_installs(others: Kind, format: &str, cuts: u64, rng: &mut StdRng) {
    let folder = tempfile::tempdir().unwrap();
    let mut power = PowerFs::new(rng.random());
    let member = |kind, name| {
        let flags = SHORT_LOG.map(str::to_owned).to_vec();
        Member::new(kind, name).with_flags(flags)
    };
    let members = [
        member(others, "a"),
        member(others, "b"),
        member(Kind::Cairn, "c").with_data_on(power.path()),
    ];
    let all: Vec<&Member> = members.iter().collect();
    let launch = |index: usize| members[index].launch(folder.path(), &all, "new");
    let mut others = [launch(0), launch(1)];
    let mut behind = launch(2);
    others.iter_mut().for_each(Server::wait_ready);
    behind.wait_ready();

    let mut cuts_done = 0;
    let mut received = 0;
    let mut installs = 0;
    // Each start of a process begins a new log file.
    let count = |server: &Server, line: &str| server.log().matches(line).count();
    while cuts_done < cuts {
        // Acknowledged entries are durable on its disk. It receives the rest again.
        power.cut();
        behind.kill();
        power.power_on();
        let lag = Lag::begin(&others[0]);
        let mut revision = write(others[0].url(), rng).await;
        let began = Instant::now();
        while !lag.needs_snapshot(&others) {
            assert!(began.elapsed() < TIMEOUT, "the log is not shortened");
            revision = write(others[0].url(), rng).await;
            // Earlier releases delete only eight segments a second. The writes slow down, or they would never catch up.
            tokio::time::sleep(10 * POLL_INTERVAL + began.elapsed() / 4).await;
        }

        for _ in 0..rng.random_range(1..=MAX_CUTS_IN_A_ROW) {
            // The start, the body, the log, the import, the switch.
            let moment = match rng.random_range(0..5) {
                0 => Moment::Name(".snap.db", rng.random_range(0..30)),
                4 => Moment::Name(".snap.engine", rng.random_range(0..30)),
                1 => Moment::Name("CURRENT", rng.random_range(0..20)),
                2 => Moment::Name(".sst", rng.random_range(0..20)),
                _ => Moment::Calls(rng.random_range(0..400)),
            };
            power.arm(moment);
            behind.relaunch();
            if !wait_for_cut_or_ready(&mut power, &mut behind) {
                break;
            }
            cuts_done += 1;
            received += count(&behind, format);
        }

        run_without_cuts(&mut power, &mut behind);
        let expected = hash(others[0].url(), revision).await;
        assert_eq!(
            hash(behind.url(), revision).await,
            expected,
            "after {cuts_done} cuts"
        );
        received += count(&behind, format);
        installs += count(&behind, "applied snapshot");
    }
    println!("{cuts_done} power cuts, {received} snapshots came, {installs} of them without a cut");
    assert!(received > 0, "all came by the log");
}
