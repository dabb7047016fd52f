//! Restores by time: wrong clocks, injected with libfaketime, and members that were away.

use e2e::{Clock, Member, process::wait_for_page};

use super::*;

/// Longer than the interval at which members record the time.
const TIME_RECORD_WAIT: Duration = Duration::from_millis(1500);

/// Writes a key. Returns its revision, and a time at which that revision is the newest.
fn put_and_wait(etcdctl: &Etcdctl) -> (i64, String) {
    let revision = put(etcdctl, "key");
    sleep(TIME_RECORD_WAIT);
    let time = now();
    sleep(TIME_RECORD_WAIT);
    (revision, time)
}

fn assert_restores(store: &Store, folder: &Path, (revision, time): &(i64, String)) {
    let snapshot = folder.join(format!("{revision}.db"));
    let snapshot = format!("--snapshot={}", snapshot.display());
    let output = store.ok(&["restore", &snapshot, "--to", time]);
    assert!(
        output.contains(&format!("revision {revision} ")),
        "{time} has revision {revision}: {output}"
    );
}

/// The beginning of a later year.
fn in_years(years: i32) -> String {
    let year: i32 = now()[..4].parse().unwrap();
    format!("{}-01-01T00:00:00Z", year + years)
}

#[test]
fn member_clock_jump_keeps_other_times_restorable() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let clock = Clock::new(folder.path().join("clock"));
    let member = Member::new(Kind::Cairn, "m").with_environment(clock.environment());
    let server = Server::found(folder.path(), &[member]).remove(0);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let _archiver = Archiver::start(&store, &server, &folder.path().join("archiver.log"), &[]);
    store.wait_restorable(1);

    let mut points = vec![put_and_wait(&etcdctl)];
    for offset in ["+1000d", "-1000d"] {
        // The clock jumps while nothing is written, and returns after a write.
        clock.set(offset);
        sleep(TIME_RECORD_WAIT);
        put(&etcdctl, "key");
        sleep(TIME_RECORD_WAIT);
        clock.set("+0");
        points.push(put_and_wait(&etcdctl));
    }
    let history = store.wait_restorable(put(&etcdctl, "last"));

    for point in &points {
        assert_restores(&store, folder.path(), point);
    }
    let snapshot = format!("--snapshot={}", folder.path().join("none").display());
    store.assert_fails(
        &["restore", &snapshot, "--to", &in_years(2)],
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
    let start = || Archiver::start(&store, &server, &log, &["--keep=1h"]);
    let wait_verified = || {
        wait_until("a verified base", || {
            fs::read_to_string(&log)
                .unwrap()
                .contains("verified a base")
        });
    };

    // The history and its first base get their times from a wrong clock.
    clock.set("+1000d");
    let archiver = start();
    wait_verified();
    let first = put_and_wait(&etcdctl);
    archiver.stop();
    // By this clock, everything is older than the retention period.
    clock.set("+2000d");
    let archiver = start();
    wait_verified();
    clock.set("+0");
    let second = put_and_wait(&etcdctl);
    let history = store.wait_restorable(put(&etcdctl, "last"));
    archiver.stop();

    assert_restores(&store, folder.path(), &first);
    assert_restores(&store, folder.path(), &second);
    let range = &history["restorable"][0];
    let times = ["from", "to"].map(|end| range[end]["time"].as_str().unwrap());
    assert!(times.iter().all(|time| **time < *in_years(2)), "{history}");
}

#[test]
#[ignore = "waits for two comparisons of the clocks: make full SHARD=slow"]
fn clock_skew_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path());
    let clock = Clock::new(folder.path().join("clock"));
    clock.set("-20");
    let member = Member::new(Kind::Cairn, "m").with_environment(clock.environment());
    let server = Server::found(folder.path(), &[member]).remove(0);
    let port = free_port();
    let flag = format!("--listen-metrics-url=http://127.0.0.1:{port}");
    let _archiver = Archiver::start(&store, &server, &folder.path().join("a.log"), &[&flag]);
    wait_for_page(port, "/status", 200, "s behind the archiver's");
    clock.set("+0");
    wait_for_page(port, "/status", 200, r#""problems":[]"#);
}

#[test]
#[ignore = "half a minute of outages: make full SHARD=slow"]
fn missed_times_are_fetched_from_another_member() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Store::folder(folder);
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::found(folder, &members);
    let urls: Vec<String> = servers
        .iter()
        .map(|server| server.url().to_owned())
        .collect();
    let log = folder.join("archiver.log");
    let start = |server: &Server| Archiver::start(&store, server, &log, &["--cluster"]);
    let followed_member = || {
        let log = fs::read_to_string(&log).unwrap();
        let line = log.lines().rfind(|line| line.contains("following the"))?;
        urls.iter().position(|url| line.contains(url))
    };
    // The write after the moment must not be restored either.
    let write_without = |absent: usize| {
        let etcdctl = Etcdctl::new(&tool("etcdctl"), &urls[(absent + 1) % 3]);
        wait_until("a leader", || {
            etcdctl.run(&["get", "key"]).errors.is_empty()
        });
        let point = put_and_wait(&etcdctl);
        put_and_wait(&etcdctl);
        (point, etcdctl)
    };
    let archiver = start(&servers[0]);
    store.wait_restorable(1);

    // The archiver and its member are paused together.
    let absent = followed_member().unwrap();
    let processes = [archiver.0.id(), servers[absent].pid()];
    processes.iter().for_each(|pid| signal(*pid, "STOP"));
    let (paused, etcdctl) = write_without(absent);
    processes.iter().for_each(|pid| signal(*pid, "CONT"));
    store.wait_restorable(put(&etcdctl, "key"));

    // Both are stopped and restarted.
    archiver.stop();
    servers[absent].kill();
    let (restarted, etcdctl) = write_without(absent);
    servers[absent].restart();
    let _archiver = start(&servers[absent]);
    let history = store.wait_restorable(put(&etcdctl, "key"));

    assert_eq!(history["gaps"], serde_json::json!([]));
    assert_restores(&store, folder, &paused);
    assert_restores(&store, folder, &restarted);
}
