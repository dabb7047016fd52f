//! Restores by time: wrong clocks, injected with libfaketime, and members that were away.

use e2e::{Clock, Member, process::wait_for_page};

use super::*;

/// Longer than the interval at which members record the time.
const NOTED: Duration = Duration::from_millis(1500);

/// Writes a key. Returns its revision, and a time at which that revision is the newest.
fn put_and_wait(etcdctl: &Etcdctl) -> (i64, String) {
    let revision = put(etcdctl, "key");
    sleep(NOTED);
    let time = now();
    sleep(NOTED);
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
fn a_jump_of_the_clock_of_a_member_changes_no_other_moment() {
    let folder = tempfile::tempdir().unwrap();
    let (store, clock) = (
        Store::folder(folder.path()),
        Clock::new(folder.path().join("clock")),
    );
    let member = Member::new(Kind::Cairn, "m").with_environment(clock.environment());
    let server = Server::found(folder.path(), &[member]).remove(0);
    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    let _archiver = Archiver::start(&store, &server, &folder.path().join("archiver.log"), &[]);
    store.wait_for(1);

    let mut moments = vec![put_and_wait(&etcdctl)];
    for offset in ["+1000d", "-1000d"] {
        // The clock jumps while nothing is written, and returns after a write.
        clock.set(offset);
        sleep(NOTED);
        put(&etcdctl, "key");
        sleep(NOTED);
        clock.set("+0");
        moments.push(put_and_wait(&etcdctl));
    }
    let history = store.wait_for(put(&etcdctl, "last"));

    for moment in &moments {
        assert_restores(&store, folder.path(), moment);
    }
    let snapshot = format!("--snapshot={}", folder.path().join("none").display());
    store.refuses(
        &["restore", &snapshot, "--to", &in_years(2)],
        "it is not known which entries were applied by then",
    );
    assert_eq!(history["restorable"].as_array().unwrap().len(), 1);
}

#[test]
fn a_jump_of_the_clock_of_the_archiver_deletes_nothing_and_hides_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (mut store, clock) = (
        Store::folder(folder.path()),
        Clock::new(folder.path().join("clock")),
    );
    store.variables.extend(clock.environment());
    let (server, etcdctl) = single(Kind::Cairn, folder.path(), &[]);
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
    let history = store.wait_for(put(&etcdctl, "last"));
    archiver.stop();

    assert_restores(&store, folder.path(), &first);
    assert_restores(&store, folder.path(), &second);
    let stretch = &history["restorable"][0];
    let times = ["from", "to"].map(|end| stretch[end]["time"].as_str().unwrap());
    assert!(times.iter().all(|time| **time < *in_years(2)), "{history}");
}

#[test]
#[ignore = "waits for two comparisons of the clocks: make full SHARD=slow"]
fn a_clock_that_disagrees_with_the_archiver_is_reported() {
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
fn times_that_the_followed_member_missed_come_from_another_one() {
    let folder = tempfile::tempdir().unwrap();
    let (folder, store) = (folder.path(), Store::folder(folder.path()));
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::found(folder, &members);
    let urls: Vec<String> = servers.iter().map(|of| of.url().to_owned()).collect();
    let log = folder.join("archiver.log");
    let start = |server: &Server| Archiver::start(&store, server, &log, &["--cluster"]);
    let followed = || {
        let log = fs::read_to_string(&log).unwrap();
        let line = log.lines().rfind(|line| line.contains("following the"))?;
        urls.iter().position(|url| line.contains(url))
    };
    // The write after the moment must not be restored either.
    let write_without = |away: usize| {
        let etcdctl = Etcdctl::new(&tool("etcdctl"), &urls[(away + 1) % 3]);
        wait_until("a leader", || {
            etcdctl.run(&["get", "key"]).errors.is_empty()
        });
        let moment = put_and_wait(&etcdctl);
        put_and_wait(&etcdctl);
        (moment, etcdctl)
    };
    let archiver = start(&servers[0]);
    store.wait_for(1);

    let away = followed().unwrap();
    let processes = [archiver.0.id(), servers[away].pid()];
    processes.iter().for_each(|pid| signal(*pid, "STOP"));
    let (paused, etcdctl) = write_without(away);
    processes.iter().for_each(|pid| signal(*pid, "CONT"));
    store.wait_for(put(&etcdctl, "key"));

    archiver.stop();
    servers[away].kill();
    let (restarted, etcdctl) = write_without(away);
    servers[away].restart();
    let _archiver = start(&servers[away]);
    let history = store.wait_for(put(&etcdctl, "key"));

    assert_eq!(history["gaps"], serde_json::json!([]));
    assert_restores(&store, folder, &paused);
    assert_restores(&store, folder, &restarted);
}
