//! How a standby gets its entries: from the journal, from the archive, after a gap, and late on purpose.

use std::{fs, time::Duration};

use e2e::{Kind, Link, client::short_log_flags, sites::Site};

use super::{assert_fails, read, start_pair, wait_until};

#[test]
#[ignore = "a minute: make full SHARD=standby"]
fn standby_changes_between_journal_and_archive() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west, mut north] =
        ["east", "west", "north"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    east.run_ok("put key first");
    let _archiver = east.start_archiver();
    let link = Link::to(&east.urls, Duration::ZERO);
    west.launch_standby(&[
        format!("--cairn-remote={}", link.endpoints()),
        east.archive_flag(),
    ]);
    north.launch_standby(&[east.archive_flag()]);
    west.wait_until_following(&east, "journal");
    north.wait_until_following(&east, "archive");

    link.set_cut(true);
    east.run_ok("put key second");
    for standby in [&west, &north] {
        standby.wait_until_following(&east, "archive");
        assert_eq!(read(standby, "key"), "second");
    }
    // The archive is only the second choice, and that is reported.
    assert_fails(&west.run("standby status"), "the primary does not answer");
    north.run_ok("standby status");

    link.set_cut(false);
    east.run_ok("put key third");
    west.wait_until_following(&east, "journal");
    assert_eq!(
        west.servers[0].log().matches("downloading a base").count(),
        1
    );

    // A standby without a route takes over with the token, and the archiver tells the old primary.
    let token = east.run_ok("standby demote --successor=north");
    north.run_ok(&format!(
        "standby promote --promotion-token={}",
        token.trim()
    ));
    assert_eq!(read(&north, "key"), "third");
    east.wait_for_all(|status| status["role"] == "standby");
}

#[test]
fn gap_is_closed_by_a_new_base() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) =
        start_pair(folder.path(), 1, &short_log_flags(Kind::Cairn), |member| {
            member
        });
    west.servers[0].kill();
    let value = "v".repeat(50_000);
    let first_segment = folder
        .path()
        .join("east0/member/wal/0000000000000000-0000000000000000.wal");
    for number in 0..30 {
        east.run_ok(&format!("put key{number} {value}"));
    }
    // A stop makes the engine durable, so the log can be truncated.
    east.servers[0].stop();
    east.servers[0].restart();
    wait_until("the truncation", || {
        east.run_ok(&format!("put more {value}"));
        !first_segment.exists()
    });

    west.servers[0].relaunch();
    west.wait_until_following(&east, "journal");
    assert!(west.servers[0].log().contains("downloading a base"));
    assert_eq!(read(&west, "key29"), value);
}

#[test]
fn copy_is_kept_when_the_primary_is_created_again() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west) = start_pair(folder.path(), 1, &[], |member| member);
    east.run_ok("put key precious");
    west.wait_until_following(&east, "journal");

    // The same flags give the empty cluster the same ID.
    east.servers[0].kill();
    fs::remove_dir_all(folder.path().join("east0")).unwrap();
    east.servers[0].restart();
    for _ in 0..5 {
        east.run_ok("put key new");
    }
    west.wait_for_all(|status| {
        status["problem"]
            .as_str()
            .unwrap()
            .contains("another history")
    });
    assert_fails(&west.run("standby status"), "cairn standby rejoin");
    assert_eq!(read(&west, "key"), "precious");

    west.run_ok("standby rejoin");
    west.wait_until_following(&east, "journal");
    assert_eq!(read(&west, "key"), "new");
    // A repeated command does not replace the copy that the first has kept.
    west.run_ok("standby rejoin");
    assert!(folder.path().join("west0/member.superseded-2").is_dir());
    assert!(folder.path().join("west0/member.superseded").is_dir());
}

#[test]
fn delayed_standby_has_the_past_until_it_is_promoted() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west, mut north] =
        ["east", "west", "north"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    east.run_ok("put key precious");
    let flags = |delay| {
        [
            east.remote_flag(),
            format!("--cairn-standby-delay={delay}"),
            "--cairn-standby-stale-reads".to_owned(),
        ]
    };
    west.launch_standby(&flags("1h"));
    north.launch_standby(&flags("2s"));
    for standby in [&west, &north] {
        standby.wait_for_all(|status| status["revision"] == 2 && status["feed"] == "journal");
    }

    east.run_ok("del key");
    wait_until("the short delay", || read(&north, "key").is_empty());
    west.servers[0].kill();
    west.servers[0].relaunch();
    let status = west.wait_for_all(|status| status["lagEntries"] != 0);
    assert_eq!(west.run_ok("get key"), "key\nprecious\n");

    west.run_ok(&format!(
        "standby promote --abandon={}",
        status["clusterId"].as_str().unwrap()
    ));
    assert_eq!(west.run_ok("get key"), "");
}
