//! Clock jumps, injected with libfaketime.

use e2e::{Clock, Member};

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
