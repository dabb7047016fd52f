//! `cairn du`, `history`, `diff` and `undo` on an archive: times, users, and what the cluster has compacted.

use std::{thread::sleep, time::Duration};

use e2e::{Kind, etcdctl::assert_success, pages};
use serde_json::json;

use super::{AS_ROOT, Archiver, Store, now, revision, start_single};
use crate::commands::inspect::{Ended, cairn};

#[test]
fn prefix_comes_back_by_time_across_a_restore() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::s3(folder.path(), &[]);
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &["--bcrypt-cost=4"]);
    let as_root = |line: &str| {
        assert_success(etcdctl.run(&format!("{line} {AS_ROOT}").split(' ').collect::<Vec<_>>()))
    };
    for line in [
        "user add root:secret",
        "user add ann:pw",
        "user grant-role ann root",
        "auth enable",
    ] {
        assert_success(etcdctl.run(&line.split(' ').collect::<Vec<_>>()));
    }
    let archiver = Archiver::start(&store, &server, &folder.path().join("archiver"), &[AS_ROOT]);
    store.wait_restorable(1);

    // Ann deletes the orders, and the cluster forgets them.
    as_root("put /app/orders/1 paid");
    as_root("put /app/orders/2 open");
    sleep(Duration::from_secs(1));
    let before_deletion = now();
    sleep(Duration::from_secs(1));
    assert_success(etcdctl.run(&["del", "--prefix", "/app/orders/", "--user=ann:pw"]));
    as_root("put /app/other later");
    let newest = revision(&etcdctl, &[AS_ROOT]);
    as_root(&format!("compact {newest}"));
    store.wait_restorable(newest);
    archiver.stop();

    // A restored cluster begins a second history.
    let (restored, restored_etcdctl) = store.start_restored(&folder.path().join("restored"), &[]);
    let archiver = Archiver::start(
        &store,
        &restored,
        &folder.path().join("archiver-2"),
        &[AS_ROOT],
    );
    store.wait_restorable(revision(&restored_etcdctl, &[AS_ROOT]));
    assert_success(restored_etcdctl.run(&["put", "/app/other", "restored", AS_ROOT]));
    store.wait_restorable(revision(&restored_etcdctl, &[AS_ROOT]));
    archiver.stop();

    let run = |line: &str| {
        let key = store.key.as_ref().unwrap();
        let line = format!(
            "{} {AS_ROOT} --encryption-key-file={key}",
            line.replace("/backups/db", &store.location)
        );
        Ended::of(cairn(restored.url(), &line).envs(&store.variables))
    };
    let history = pages::command("docs/server/inspect.md", "--from 2h");
    let changes = run(&format!("{history} -w json")).json_lines();
    let summary: Vec<_> = changes
        .iter()
        .map(|change| json!([change["name"], change["change"], change["user"]]))
        .collect();
    let expected = json!([
        ["/app/orders/1", "created", "root"],
        ["/app/orders/2", "created", "root"],
        ["/app/orders/1", "deleted", "ann"],
        ["/app/orders/2", "deleted", "ann"],
        ["/app/other", "created", "root"],
        ["/app/other", "changed", "root"],
    ]);
    assert_eq!(json!(summary), expected);
    let time_of = |index: usize| {
        changes[index]["time"]
            .as_str()
            .unwrap()
            .parse::<jiff::Timestamp>()
            .unwrap()
    };
    assert!((time_of(1)..time_of(2)).contains(&before_deletion.parse().unwrap()));
    let earlier = run(&format!("{history} --to {before_deletion} -w json")).json_lines();
    assert_eq!(earlier, changes[..2]);

    run(&format!("{history} --from 1798000000")).assert(1, &["write a Unix time as @1798000000"]);
    run(&format!("{history} --from 2999-01-01T00:00Z"))
        .assert(1, &["where the archive's log ends"]);

    let space = run(&format!(
        "du /app/ --at {before_deletion} --archive /backups/db -w json"
    ))
    .json_lines();
    assert_eq!(
        space[0]["total"],
        json!({"keys": 2, "liveBytes": 34, "historyBytes": 0})
    );
    run(&format!(
        "diff --from {before_deletion} --archive /backups/db"
    ))
    .assert(0, &["deleted   /app/orders/2\n    -open"]);

    run("history --prefix /app/orders/ --deleted --archive /backups/db").assert(
        0,
        &[&format!(
            "--only-missing --archive {} --encryption-key-file",
            store.location
        )],
    );

    // The archive is not an hour old, so the page's own point is refused.
    let undo = pages::command("docs/server/inspect.md", "--to 1h") + " --yes";
    run(&undo).assert(1, &["nothing was written", "does not have this moment"]);
    undo_once(&run, &undo, &before_deletion, &time_of(4).to_string());
    let values = restored_etcdctl.run(&["get", "--prefix", "/app/", "--print-value-only", AS_ROOT]);
    assert_eq!(assert_success(values), "paid\nopen\nrestored\n");
}

/// Runs `undo`, whose point is `1h`, to `time` instead. Its plan file then accepts only that time.
fn undo_once(run: &impl Fn(&str) -> Ended, undo: &str, time: &str, other_time: &str) {
    let folder = tempfile::tempdir().unwrap();
    let undo = format!("{undo} --plan-file {}/plan", folder.path().display());
    let undo_to = |point: &str| run(&undo.replace("--to 1h", &format!("--to {point}")));
    undo_to(time).assert(0, &["Wrote 2 keys"]);
    undo_to(time).assert(0, &["has been carried out"]);
    for point in [other_time, "1h"] {
        undo_to(point).assert(1, &["--to names another point"]);
    }
}
