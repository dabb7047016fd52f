//! Each party is killed in each phase of a cut-over. The source then accepts writes again, or the cut-over ends.

use e2e::{
    Kind, Process,
    client::status,
    etcdctl::assert_success,
    failpoints::died_at,
    migration::{Migration, endpoints, migrate, stop_command, successors},
};

use super::{Source, assert_fails, under_load::check_history, wait_until};

/// The steps of a follower and of a coordinator, at which they are killed.
pub const FAILPOINTS: &[&str] = &[
    "followAfterDownload=panic",
    "followAfterVerify=panic",
    "followAfterCommit=panic",
    "promoteAfterState=panic",
    "promoteBeforeRename=panic",
    "cutoverAfterFence=panic",
    "cutoverAfterHold=panic",
    "cutoverAfterStop=panic",
];
/// The steps of a coordinator at which another party is killed.
const PAUSED_STEPS: [&str; 2] = ["cutoverAfterFence", "cutoverAfterHold"];
/// Followers lift a fence after this time.
const SHORT_PAUSE: &str = "--max-pause=6s";

fn spawn_cutover(
    source: &Source,
    migration: &Migration,
    more: &[&str],
    failpoints: &str,
) -> Process {
    let stop = stop_command(&source.servers);
    migration.spawn_cutover(&[&["--stop-command", &stop], more].concat(), failpoints)
}

/// Migrates with a crash at one failpoint, of the coordinator or of the first follower.
fn migrate_with_crash(source: &Source, failpoint: &str) -> Migration {
    let step = failpoint.split('=').next();
    let is_in_follower = !failpoint.starts_with("cutover");
    let mut migration = source.follow_with(|member| match member.name() {
        "new0" if is_in_follower => member.with_failpoints(failpoint),
        // A follower that sees the votes of a majority serves without a vote of its own.
        _ if step == Some("followAfterCommit") => {
            member.with_failpoints("followAfterCommit=sleep(2000)")
        }
        _ => member,
    });
    let wait_for_crash = |migration: &mut Migration| {
        let follower = &mut migration.new[0];
        wait_until("the crash", || follower.exit_status().is_some());
        assert_eq!(died_at(&follower.log()), step);
        follower.failpoints().at_start("");
    };
    if step == Some("followAfterDownload") {
        wait_for_crash(&mut migration);
        migration.new[0].relaunch();
        migration.wait_until_following();
        migration.cut_over(&source.servers);
        return migration;
    }

    migration.wait_until_following();
    let mut cutover = spawn_cutover(source, &migration, &[SHORT_PAUSE], failpoint);
    match step {
        // The coordinator lifts the fence while the follower is still dead.
        Some("followAfterVerify") => {
            wait_for_crash(&mut migration);
            assert!(!cutover.wait_for_exit().success());
            assert!(
                cutover.log().contains("accepts writes again"),
                "{}",
                cutover.log()
            );
            assert_eq!(assert_success(source.etcdctl("alarm list")), "");
            migration.new[0].relaunch();
            migration.wait_until_following();
        }
        // The source is stopped, and the restarted follower ends the cut-over.
        _ if is_in_follower => {
            wait_for_crash(&mut migration);
            migration.new[0].relaunch();
            assert!(cutover.wait_for_exit().success(), "{}", cutover.log());
        }
        _ => {
            cutover.wait_for_exit();
            assert_eq!(died_at(&cutover.log()), step);
            if step != Some("cutoverAfterStop") {
                wait_until("the followers to lift the fence", || {
                    source.etcdctl("alarm list").output.is_empty()
                });
            }
        }
    }
    // This begins again, finishes the interrupted attempt, or only confirms its result.
    migration.cut_over(&source.servers);
    migration
}

/// A single follower has no other to learn from.
#[test]
#[ignore = "it crashes at each step: make full SHARD=migration"]
fn single_follower_survives_each_crash() {
    for failpoint in FAILPOINTS {
        let source = Source::start(Kind::Etcd35, 1, &[]);
        assert_success(source.etcdctl("put key value"));
        let _migration = migrate_with_crash(&source, failpoint);
        assert_eq!(
            assert_success(source.etcdctl("get key")),
            "key\nvalue\n",
            "{failpoint}"
        );
        assert_success(source.etcdctl("put key later"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "three minutes: make full SHARD=migration"]
async fn three_followers_survive_each_crash_under_load() {
    for (failpoint, kind) in FAILPOINTS.iter().zip(super::ALL_ETCDS.into_iter().cycle()) {
        println!("{failpoint}");
        let mut source = Source::start(kind, 3, &[]);
        check_history(&mut source, async |source| {
            migrate_with_crash(source, failpoint)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute: make full SHARD=migration"]
async fn source_leader_dies_in_each_phase_under_load() {
    async fn kill_leader(source: &mut Source) -> usize {
        loop {
            for (number, server) in source.servers.iter_mut().enumerate() {
                let status = status(server.url()).await;
                if status.leader == status.header.unwrap().member_id {
                    server.kill();
                    return number;
                }
            }
        }
    }

    for step in PAUSED_STEPS {
        let mut source = Source::start(Kind::Etcd35, 3, &[]);
        check_history(&mut source, async |source| {
            // The first kill comes while the followers load, and the second while they follow.
            let migration = source.follow_with(|member| member);
            for _ in 0..2 {
                let leader = kill_leader(source).await;
                migration.wait_until_following();
                source.servers[leader].restart();
            }

            let mut cutover =
                spawn_cutover(source, &migration, &[], &format!("{step}=sleep(2000)"));
            wait_for_step(source, &migration, step);
            kill_leader(source).await;
            assert!(cutover.wait_for_exit().success(), "{}", cutover.log());
            migration
        })
        .await;
    }
}

fn wait_for_step(source: &Source, migration: &Migration, step: &str) {
    match step {
        "cutoverAfterFence" => wait_until("the fence", || {
            !source.etcdctl("alarm list").output.is_empty()
        }),
        _ => migration.wait_for_all(|status| status["vote"]["phase"] == "Holding"),
    }
}

#[test]
fn majority_serves_without_a_follower_that_died_holding() {
    let mut source = Source::start(Kind::Etcd35, 3, &[]);
    let mut migration = source.follow(&[]);
    assert_success(source.etcdctl("put key value"));
    spawn_cutover(&source, &migration, &[], "cutoverAfterStop=panic").wait_for_exit();
    migration.new[2].kill();

    let mut cutover = spawn_cutover(&source, &migration, &[], "");
    migration.new[0].wait_ready();
    migration.new[1].wait_ready();
    assert_fails(&migration.run("abort", &[]), "is committed");

    // The third learns the outcome from the others, and has the data from its own copy.
    migration.new[2].restart();
    assert!(cutover.wait_for_exit().success(), "{}", cutover.log());
    assert_eq!(assert_success(source.etcdctl("get key")), "key\nvalue\n");

    // A source that is started again stays fenced.
    migration.new.iter_mut().for_each(e2e::Server::kill);
    source.servers.iter_mut().for_each(e2e::Server::relaunch);
    source.servers.iter_mut().for_each(e2e::Server::wait_ready);
    source.assert_fenced();
}

#[test]
fn failed_or_interrupted_stop_lifts_the_fence() {
    let source = Source::start(Kind::Etcd34, 1, &[]);
    let migration = source.follow(&[]);
    for (stop, pause, expected) in [
        ("false", "30s", "--stop-command has failed"),
        ("true", "30s", "--stop-command has not stopped"),
        ("exec sleep 60", "6s", "still runs after the maximum pause"),
    ] {
        let outcome = migration.run("cutover", &["--stop-command", stop, "--max-pause", pause]);
        assert_fails(&outcome, expected);
        assert_fails(&outcome, "accepts writes again");
        assert_success(source.etcdctl("put key value"));
    }

    let mut cutover = migration.spawn_cutover(&["--stop-command", "exec sleep 60"], "");
    cutover.wait_for("Stopping the source");
    source.assert_fenced();
    cutover.signal("INT");
    assert!(!cutover.wait_for_exit().success());
    assert_success(source.etcdctl("put key value"));
}

#[test]
fn abort_lifts_only_with_consent_or_force() {
    let mut source = Source::start(Kind::Etcd, 1, &[]);
    let mut migration = source.follow(&[]);
    let crash_at = |source: &Source, migration: &Migration, failpoint| {
        spawn_cutover(source, migration, &["--max-pause=10m"], failpoint).wait_for_exit();
    };

    crash_at(&source, &migration, "cutoverAfterHold=panic");
    source.assert_fenced();
    let (from, file) = (
        endpoints(&source.servers),
        source.folder.path().join("back.db"),
    );
    let back = [
        "back",
        "--from",
        &from,
        "--etcd-version=3.5",
        file.to_str().unwrap(),
    ];
    assert_fails(&migrate(&back), "a migration has fenced this cluster");
    assert!(!file.exists());
    assert_success(migration.run("abort", &[]));
    assert_success(source.etcdctl("put key 1"));

    // An abort while the source is stopped takes effect when the source is back.
    crash_at(&source, &migration, "cutoverAfterStop=panic");
    assert_fails(&migration.run("abort", &[]), "Start its members");
    source.servers[0].kill();
    source.servers[0].restart();
    source.wait_for_writes();

    crash_at(&source, &migration, "cutoverAfterHold=panic");
    migration.new[0].kill();
    assert_fails(&migration.run("abort", &[]), "no follower answers");
    source.assert_fenced();
    assert_success(migrate(&[
        "abort",
        "--force",
        "--from",
        &endpoints(&source.servers),
    ]));
    assert_success(source.etcdctl("put key 2"));

    // The follower should have been deleted. It notices that its final state is outdated.
    migration.new[0].relaunch();
    migration.wait_for_all(|status| status["vote"]["phase"] == "Aborted");
    migration.cut_over(&source.servers);
    assert_eq!(assert_success(source.etcdctl("get key")), "key\n2\n");
}

#[test]
fn failed_stop_leaves_no_process_and_can_be_repeated() {
    let source = Source::start(Kind::Etcd35, 1, &[]);
    let mut migration = source.follow(&[]);
    let lock = source.folder.path().join("lock");
    let stop = format!(
        "trap '' TERM; exec 9> {}; flock 9; (sleep 60; true) >&- 2>&- & false",
        lock.display()
    );
    assert_fails(
        &migration.run("cutover", &["--stop-command", &stop]),
        "accepts writes again",
    );
    std::fs::File::open(lock).unwrap().try_lock().unwrap();

    let stop = format!("{}; false", stop_command(&source.servers));
    assert_fails(
        &migration.run("cutover", &["--stop-command", &stop]),
        "Run this command again",
    );
    migration.cut_over(&source.servers);
    source.wait_for_writes();
}

#[test]
fn user_that_is_deleted_behind_the_fence_stays_deleted() {
    let source = Source::start(Kind::Etcd35, 1, &[]);
    assert_success(source.etcdctl("user add leaver:secret"));
    let mut migration = source.follow(&[]);
    let mut cutover = migration.spawn_cutover(&["--stop-command", "sleep 60"], "");
    cutover.wait_for("Stopping the source");
    assert_success(source.etcdctl("user delete leaver"));
    assert!(!cutover.wait_for_exit().success());
    assert!(
        cutover.log().contains("users or roles have changed"),
        "{}",
        cutover.log()
    );

    migration.cut_over(&source.servers);
    assert_fails(&source.etcdctl("user get leaver"), "not found");
}

#[test]
fn repeated_cutover_knows_the_members_that_no_flag_names() {
    let source = Source::start(Kind::Etcd35, 3, &[]);
    let named = &source.servers[..1];
    let migration = Migration::start(source.folder.path(), named, successors(named));
    migration.wait_until_following();
    let stop = format!("{}; kill -s KILL $PPID", stop_command(named));
    migration
        .spawn_cutover(&["--stop-command", &stop], "")
        .wait_for_exit();

    assert_ne!(
        migration.run("cutover", &["--stop-command", "true"]).code,
        0
    );
    assert!(!migration.new[0].is_ready());
    source.wait_for_writes();
}
