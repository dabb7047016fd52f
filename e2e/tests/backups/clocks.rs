//! Point-in-time restores, with wrong clocks (injected with libfaketime) and with members that were down for a while.

use e2e::{Clock, Member, process::wait_for_page};

use super::*;

/// Longer than the interval at which a member notes the time of its applied index.
const TIME_RECORD_WAIT: Duration = Duration::from_millis(1500);

/// Writes a key. Returns its revision, and a time at which that revision is the newest.
fn create_restore_point(etcdctl: &Etcdctl) -> (i64, String) {
    let revision = put(etcdctl, "key");
    // The waits keep `time` clear of this write and of the next one.
    sleep(TIME_RECORD_WAIT);
    let time = now();
    sleep(TIME_RECORD_WAIT);
    (revision, time)
}

/// Checks that a restore to `time` ends at `revision`.
fn assert_restores(store: &Store, folder: &Path, (revision, time): &(i64, String)) {
    let snapshot_path = folder.join(format!("{revision}.db"));
    let snapshot_flag = format!("--snapshot={}", snapshot_path.display());
    let output = store.run_expecting_success(&["restore", &snapshot_flag, "--to", time]);
    assert!(
        output.contains(&format!("revision {revision} ")),
        "{time} has revision {revision}: {output}"
    );
}

/// Midnight of January 1, `years` years after the current year.
fn start_of_year_after(years: i32) -> String {
    let year: i32 = now()[.."YYYY".len()].parse().unwrap();
    format!("{}-01-01T00:00:00Z", year + years)
}

#[test]
fn member_clock_jump_keeps_other_times_restorable() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let clock = Clock::new(folder.path().join("clock"));
    let member = Member::new(Kind::Cairn, "m").with_environment(clock.environment());
    let server = Server::start_cluster(folder.path(), &[member]).remove(0);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let _archiver = Archiver::start(&store, &server, &folder.path().join("archiver.log"), &[]);
    store.wait_restorable(1);

    let mut restore_points = vec![create_restore_point(&etcdctl)];
    for offset in ["+1000d", "-1000d"] {
        // The member's clock jumps while nothing is written, and is corrected after one write.
        clock.set(offset);
        sleep(TIME_RECORD_WAIT);
        put(&etcdctl, "key");
        sleep(TIME_RECORD_WAIT);
        clock.set("+0");
        restore_points.push(create_restore_point(&etcdctl));
    }
    let history = store.wait_restorable(put(&etcdctl, "last"));

    // Each time at which the clock was right restores. A time that only the wrong clock reached is refused.
    for point in &restore_points {
        assert_restores(&store, folder.path(), point);
    }
    let snapshot = format!("--snapshot={}", folder.path().join("none").display());
    store.assert_fails(
        &["restore", &snapshot, "--to", &start_of_year_after(2)],
        "it is not known which entries were applied by then",
    );
    assert_eq!(history["restorable"].as_array().unwrap().len(), 1);
}

#[test]
fn archiver_clock_jump_loses_no_restore_point() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::folder(folder.path());
    let clock = Clock::new(folder.path().join("clock"));
    store.variables.extend(clock.environment());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let log = folder.path().join("archiver.log");
    let start_archiver = || Archiver::start(&store, &server, &log, &["--keep=1h"]);
    let wait_verified = || {
        wait_until("a verified base", || {
            fs::read_to_string(&log)
                .unwrap()
                .contains("verified a base")
        });
    };

    // The history and its first base get their times from a wrong clock.
    clock.set("+1000d");
    let archiver = start_archiver();
    wait_verified();
    let first_restore_point = create_restore_point(&etcdctl);
    archiver.stop();

    // By the second archiver's clock, everything is older than the retention period. It must not delete any of it.
    clock.set("+2000d");
    let archiver = start_archiver();
    wait_verified();
    clock.set("+0");
    let second_restore_point = create_restore_point(&etcdctl);
    let history = store.wait_restorable(put(&etcdctl, "last"));
    archiver.stop();

    assert_restores(&store, folder.path(), &first_restore_point);
    assert_restores(&store, folder.path(), &second_restore_point);
    // The listed range must not show the wrong clock's times, which are more than two years ahead.
    let range = &history["restorable"][0];
    let times = ["from", "to"].map(|end| range[end]["time"].as_str().unwrap());
    assert!(
        times.iter().all(|time| **time < *start_of_year_after(2)),
        "{history}"
    );
}

#[test]
#[ignore = "waits for two comparisons of the clocks: make full SHARD=slow"]
fn clock_skew_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let clock = Clock::new(folder.path().join("clock"));
    // The member's clock is 20 seconds behind. The archiver reports that until the clock is corrected.
    clock.set("-20");
    let member = Member::new(Kind::Cairn, "m").with_environment(clock.environment());
    let server = Server::start_cluster(folder.path(), &[member]).remove(0);
    let status_port = free_port();
    let listen_flag = format!("--listen-metrics-url=http://127.0.0.1:{status_port}");
    let _archiver = Archiver::start(
        &store,
        &server,
        &folder.path().join("a.log"),
        &[&listen_flag],
    );
    wait_for_page(status_port, "/status", 200, "s behind the archiver's");
    clock.set("+0");
    wait_for_page(status_port, "/status", 200, r#""problems":[]"#);
}

/// The index of the member whose journal the archiver follows, according to the archiver's log.
fn followed_member(log: &Path, servers: &[Server]) -> usize {
    let log = fs::read_to_string(log).unwrap();
    let line = log.lines().rfind(|line| line.contains("following the"));
    let is_named = |server: &Server| line.unwrap().contains(server.url());
    servers.iter().position(is_named).unwrap()
}

#[test]
fn last_write_gets_its_time_if_the_followed_member_dies() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::start_cluster(folder, &members);
    let log = folder.join("archiver.log");
    let _archiver = Archiver::start(&store, &servers[0], &log, &["--cluster"]);
    store.wait_restorable(1);
    let mut followed = servers.remove(followed_member(&log, &servers));
    let signal_others = |name| servers.iter().for_each(|other| signal(other.pid(), name));

    // The member finds the write in its socket and passes it on, but has no quorum to confirm a time.
    signal(followed.pid(), "STOP");
    let revision = put(&Etcdctl::new(&tool("etcdctl"), servers[0].url()), "key");
    sleep(Duration::from_millis(200));
    signal_others("STOP");
    signal(followed.pid(), "CONT");
    sleep(Duration::from_millis(300));
    followed.kill();
    signal_others("CONT");

    store.wait_restorable(revision);
}

#[test]
#[ignore = "half a minute of outages: make full SHARD=slow"]
fn missed_times_are_fetched_from_another_member() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::start_cluster(folder, &members);
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();
    let log = folder.join("archiver.log");
    let start_archiver = |server: &Server| Archiver::start(&store, server, &log, &["--cluster"]);
    // Creates a restore point through a member that is still up. A second write follows, which a restore to that
    // point must not contain.
    let create_restore_point_avoiding = |absent_index: usize| {
        let etcdctl = Etcdctl::new(&tool("etcdctl"), &urls[(absent_index + 1) % 3]);
        wait_until("a leader", || {
            etcdctl.run(&["get", "key"]).errors.is_empty()
        });
        let point = create_restore_point(&etcdctl);
        create_restore_point(&etcdctl);
        (point, etcdctl)
    };
    let archiver = start_archiver(&servers[0]);
    store.wait_restorable(1);

    // The archiver and its member are paused together.
    let absent_index = followed_member(&log, &servers);
    let processes = [archiver.0.id(), servers[absent_index].pid()];
    processes.iter().for_each(|pid| signal(*pid, "STOP"));
    let (point_while_paused, etcdctl) = create_restore_point_avoiding(absent_index);
    processes.iter().for_each(|pid| signal(*pid, "CONT"));
    store.wait_restorable(put(&etcdctl, "key"));

    // The archiver and its member are stopped together, and restarted.
    archiver.stop();
    servers[absent_index].kill();
    let (point_while_down, etcdctl) = create_restore_point_avoiding(absent_index);
    servers[absent_index].restart();
    let _archiver = start_archiver(&servers[absent_index]);
    let history = store.wait_restorable(put(&etcdctl, "key"));

    assert_eq!(history["gaps"], serde_json::json!([]));
    assert_restores(&store, folder, &point_while_paused);
    assert_restores(&store, folder, &point_while_down);
}
