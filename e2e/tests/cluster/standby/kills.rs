//! A member of each site is killed in each step of a switchover. It completes the change after its restart.

use std::time::Duration;

use e2e::{Link, Server, failpoints::died_at, sites::Site};

use super::{LoadOnBoth, assert_fails, cluster_id, read, start_pair, wait_until};

/// The first is a step of a new standby. The second and the third are steps of the member that leads a promotion.
pub const FAILPOINTS: &[&str] = &[
    "standbyBeforeBase=panic",
    "siteAfterFence=panic",
    "siteAfterClaim=panic",
    "siteAfterRecord=panic",
    "siteAfterState=panic",
    "siteAfterLog=panic",
];
/// The steps of a rejoin. Before the record, the member keeps its role.
pub const REJOIN_FAILPOINTS: &[&str] = &[
    "standbyBeforeBase=panic",
    "standbyBeforeSwap=panic",
    "siteAfterRecord=panic",
    "standbyDuringSwap=panic",
    "standbyDuringSwap=1*off->panic",
    "siteAfterLog=panic",
];
/// Lets the last entries be applied between a promotion's first flush and its look at what is left.
pub const PAUSE_AFTER_FLUSH: &str = r#"standbyAfterFlush=sleep("1s")"#;

/// Restarts the members that a failpoint has killed, and returns their number.
fn restart_the_dead(site: &mut Site, failpoint: &str) -> usize {
    let mut count = 0;
    for server in &mut site.servers {
        if server.exit_status().is_some() {
            assert_eq!(
                died_at(&server.log()),
                failpoint.split('=').next(),
                "{}",
                server.log()
            );
            server.failpoints().at_start("");
            server.relaunch();
            count += 1;
        }
    }
    count
}

fn restart_with(server: &mut Server, failpoints: &str) {
    server.kill();
    server.failpoints().at_start(failpoints);
    server.relaunch();
}

/// Makes `standby` the primary, while a failpoint kills each member that reaches it once.
fn switch_over_with_crashes(primary: &mut Site, standby: &mut Site, failpoint: &str) {
    for site in [&mut *primary, &mut *standby] {
        site.servers
            .iter_mut()
            .for_each(|server| restart_with(server, failpoint));
    }
    standby.wait_until_following(primary, "journal");

    // The command waits for members that the failpoint kills, so their restarts need a thread of their own.
    let mut crashes = 0;
    let client = standby.client_of(0..standby.urls.len());
    let has_role = |site: &Site, role: &str| {
        let statuses = site.statuses();
        statuses.len() == site.urls.len() && statuses.iter().all(|status| status["role"] == role)
    };
    std::thread::scope(|scope| {
        let mut command = scope.spawn(|| client.run("standby switchover"));
        wait_until("the new roles", || {
            crashes += restart_the_dead(primary, failpoint) + restart_the_dead(standby, failpoint);
            if command.is_finished() && has_role(standby, "standby") {
                let failed = std::mem::replace(
                    &mut command,
                    scope.spawn(|| client.run("standby switchover")),
                );
                println!("{:?}", failed.join().unwrap());
            }
            has_role(standby, "primary") && has_role(primary, "standby")
        });
    });
    assert!(crashes > 0, "{failpoint} was not reached");
}

#[test]
#[ignore = "it crashes at each step: make full SHARD=standby"]
fn single_members_survive_each_crash() {
    let folder = tempfile::tempdir().unwrap();
    let (mut primary, mut standby) =
        start_pair(folder.path(), 1, &[], |member| member.with_failpoints(""));
    for failpoint in &FAILPOINTS[1..] {
        primary.run_ok(&format!("put key {failpoint}"));
        switch_over_with_crashes(&mut primary, &mut standby, failpoint);
        (primary, standby) = (standby, primary);
        standby.wait_until_following(&primary, "journal");
        assert_eq!(
            [read(&primary, "key"), read(&standby, "key")],
            [*failpoint; 2]
        );
    }

    standby.servers[0].kill();
    std::fs::remove_dir_all(folder.path().join(format!("{}0", standby.name))).unwrap();
    standby.servers[0].failpoints().at_start(FAILPOINTS[0]);
    standby.servers[0].relaunch();
    wait_until("the crash", || {
        restart_the_dead(&mut standby, FAILPOINTS[0]) > 0
    });
    standby.wait_until_following(&primary, "journal");
}

#[test]
#[ignore = "it crashes at each step: make full SHARD=standby"]
fn rejoin_leaves_the_old_data_or_the_new_copy_after_each_crash() {
    for (step, failpoint) in REJOIN_FAILPOINTS.iter().enumerate() {
        println!("{failpoint}");
        let folder = tempfile::tempdir().unwrap();
        // With the log apart, the swap moves two folders.
        let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| {
            let log = folder.path().join(format!("{}-log", member.name()));
            member
                .with_failpoints("")
                .with_flags(vec![format!("--wal-dir={}", log.display())])
        });
        west.servers[0].kill();
        east.run_ok("put key east");
        east.servers[0].kill();
        west.servers[0].restart();
        west.run_ok(&format!("standby promote --abandon={}", cluster_id(&west)));
        west.run_ok("put key west");
        east.servers[0].relaunch();
        east.wait_for_all(|status| status["role"] == "superseded");
        restart_with(&mut east.servers[0], failpoint);
        east.wait_for_all(|status| status["role"] == "superseded");

        // The successor is lost with the crash, so the member has only what is on its disk.
        let (client, way_back) = (east.client_of(0..1), cluster_id(&west));
        std::thread::scope(|scope| {
            scope.spawn(|| client.run("standby rejoin"));
            wait_until("the crash", || east.servers[0].exit_status().is_some());
            west.servers[0].kill();
            assert_eq!(restart_the_dead(&mut east, failpoint), 1);
        });
        let (role, value) = if step < 2 {
            ("superseded", "east")
        } else {
            ("standby", "west")
        };
        east.wait_for_all(|status| status["role"] == role);
        // A superseded member serves before the election that commits the last entry of its log.
        wait_until("the value", || read(&east, "key") == value);
        assert_eq!(
            folder.path().join("east0/member.superseded").exists(),
            role == "standby"
        );

        east.run_ok(&format!("standby promote --abandon={way_back}"));
        assert_eq!(east.run_ok("get key"), format!("key\n{value}\n"));
        assert!(!folder.path().join("east0/cairn-next-copy").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "two minutes: make full SHARD=standby"]
async fn history_holds_with_a_crash_in_each_step() {
    let folder = tempfile::tempdir().unwrap();
    let (mut primary, mut standby) =
        start_pair(folder.path(), 3, &[], |member| member.with_failpoints(""));
    let both = LoadOnBoth::start(&primary, &standby).await;
    for failpoint in &FAILPOINTS[1..] {
        println!("{failpoint}");
        switch_over_with_crashes(&mut primary, &mut standby, failpoint);
        (primary, standby) = (standby, primary);
        both.continue_on(&primary, &standby).await;
    }
    both.load.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute: make full SHARD=standby"]
async fn members_that_miss_a_switchover_find_their_roles() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 3, &[], |member| member);
    let both = LoadOnBoth::start(&east, &west).await;
    for site in [&mut east, &mut west] {
        both.targets.remove(&site.urls[0]);
        site.servers[0].kill();
    }
    tokio::time::sleep(super::LOAD_PERIOD).await;
    wait_until("the switchover", || {
        west.run("standby switchover").code == 0
    });

    for site in [&mut east, &mut west] {
        site.servers[0].relaunch();
    }
    east.wait_until_following(&west, "journal");
    both.continue_on(&west, &east).await;
    both.load.finish().await;
}

#[test]
fn switchover_continues_after_the_old_primary_has_seen_its_claim() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[west.remote_flag()]);
    east.run_ok("put key value");
    let _archiver = east.start_archiver();
    let flags = [
        east.remote_flag(),
        east.archive_flag(),
        "--cairn-standby".to_owned(),
    ];
    wait_until("the archive", || {
        std::path::Path::new(&east.archive())
            .join("v1/sites")
            .is_dir()
    });
    west.launch_with(&flags, |member| {
        member.with_failpoints("siteAfterClaim=panic")
    });
    west.wait_until_following(&east, "journal");

    assert_ne!(west.run("standby switchover").code, 0);
    east.wait_for_all(|status| status["role"] == "standby");
    assert_eq!(restart_the_dead(&mut west, "siteAfterClaim"), 1);
    west.wait_for_all(|status| status["token"] != "");
    west.run_ok("standby switchover");
    east.wait_until_following(&west, "journal");
    assert_eq!(read(&east, "key"), "value");
}

/// Behind a load balancer, the member that answers `cancel` may not be the one that was promoted.
#[test]
fn restarted_member_objects_to_cancelling_an_interrupted_promotion() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair(folder.path(), 1, &[], |member| member.with_failpoints(""));
    restart_with(&mut west.servers[0], "siteAfterClaim=panic");
    west.wait_until_following(&east, "journal");
    assert_ne!(west.run("standby switchover").code, 0);
    wait_until("the crash", || {
        restart_the_dead(&mut west, "siteAfterClaim") > 0
    });
    west.wait_for_all(|status| status["token"] != "");
    assert_fails(&east.run("standby cancel"), "has an unfinished promotion");

    // The objection is only to that fence.
    east.run_ok("standby cancel --force");
    east.run_ok("put key value");
    west.wait_until_following(&east, "journal");
    east.run_ok("standby demote --successor=west");
    west.wait_for_all(|status| status["token"] != "" && status["revision"] == 2);
    east.run_ok("standby cancel");
}

#[test]
fn promotion_and_cancellation_at_once_never_both_succeed() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    // The answer that the standby is idle arrives late, and the promotion needs no time to ask.
    let to_west = Link::to(&west.urls, Duration::from_millis(600));
    east.start_primary(&[format!("--cairn-remote={}", to_west.endpoints())]);
    west.launch_standby(&[east.remote_flag()]);
    west.wait_until_following(&east, "journal");
    let token = east.run_ok("standby demote --successor=west");
    let promote = format!("standby promote --promotion-token={}", token.trim());

    let client = east.client_of(0..1);
    let (cancelled, promoted) = std::thread::scope(|scope| {
        let cancel = scope.spawn(|| client.run("standby cancel"));
        std::thread::sleep(Duration::from_millis(400));
        let promoted = west.run(&promote);
        (cancel.join().unwrap(), promoted)
    });
    assert!(
        cancelled.code != 0 || promoted.code != 0,
        "{cancelled:?} {promoted:?}"
    );
}

/// The restart for the new role keeps only what was flushed.
#[test]
fn entries_that_are_applied_during_the_flush_survive_a_promotion() {
    // Enough for several batches, of which the flush can include only the first.
    const VALUES: usize = 30;
    const VALUE_BYTES: usize = 100_000;
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west] = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    east.start_primary(&[]);
    east.run_ok("put first yes");
    let flags = [
        east.remote_flag(),
        "--cairn-standby".to_owned(),
        "--cairn-standby-delay=1h".to_owned(),
    ];
    west.launch_with(&flags, |member| member.with_failpoints(PAUSE_AFTER_FLUSH));
    west.wait_for_all(|status| status["feed"] == "journal" && status["revision"] == 2);
    for number in 0..VALUES {
        east.run_ok(&format!("put {number} {}", "v".repeat(VALUE_BYTES)));
    }
    east.run_ok("put last yes");

    west.run_ok(&format!("standby promote --abandon={}", cluster_id(&east)));
    assert_eq!(read(&west, "last"), "yes");
}
