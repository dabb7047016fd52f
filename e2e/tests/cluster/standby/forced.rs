//! The loss of a site. The commands are those of `docs/troubleshooting/lost-site.md`.

use std::{sync::Arc, time::Duration};

use e2e::{
    Link, Server,
    etcdctl::assert_success,
    load::{Load, Options, Targets},
    pages,
    sites::Site,
};

use super::{LOAD_PERIOD, assert_fails, cluster_id, read, run_documented, start_pair};

/// A forced promotion skips this many revisions.
const SKIPPED_REVISIONS: i64 = 1_000_000_000;

#[test]
fn one_standby_wins_and_the_old_site_fences_itself_by_the_archive() {
    let folder = tempfile::tempdir().unwrap();
    let [mut east, mut west, mut north] =
        ["east", "west", "north"].map(|name| Site::new(folder.path(), name, 1));
    let [to_east, to_west] = [&east, &west].map(|site| Link::to(&site.urls, Duration::ZERO));
    to_west.set_cut(true);
    east.start_primary(&[format!("--cairn-remote={}", to_west.endpoints())]);
    east.run_ok("put kept yes");
    let mut archiver = east.start_archiver();
    for standby in [&mut west, &mut north] {
        standby.launch_standby(&[
            format!("--cairn-remote={}", to_east.endpoints()),
            east.archive_flag(),
        ]);
        standby.wait_until_following(&east, "journal");
    }
    super::wait_until("the archive", || {
        std::path::Path::new(&east.archive())
            .join("v1/sites")
            .is_dir()
    });

    // The old site reaches neither the standby nor its archive, and keeps writing.
    to_east.set_cut(true);
    archiver.kill();
    east.run_ok("put lost yes");
    let old_id = cluster_id(&east);
    let run = |command: String| {
        run_documented(
            &command
                .replace("CLUSTER-ID", &old_id)
                .replace("REVISION", "2"),
            &east,
            &west,
        )
    };
    let status = run(pages::command(
        "docs/troubleshooting/lost-site.md",
        "cairn standby status",
    ));
    assert!(status.output.contains(&old_id), "{status:?}");
    let promoted = run(pages::command(
        "docs/troubleshooting/lost-site.md",
        "$WEST --abandon",
    ));
    assert!(
        promoted
            .errors
            .contains("the old primary is not fenced yet"),
        "{promoted:?}"
    );
    assert!(assert_success(promoted).contains("all writes up to revision 2,"));
    assert_eq!([read(&west, "kept"), read(&west, "lost")], ["yes", ""]);
    assert_eq!(west.wait_until_primary()["revision"], 2 + SKIPPED_REVISIONS);
    assert_fails(&west.run("get kept --rev=2"), "compacted");
    // A script may repeat the command.
    west.run_ok(&format!("standby promote --abandon={old_id}"));
    assert_fails(
        &north.run(&format!("standby promote --abandon={old_id}")),
        "site west has claimed",
    );

    east.run_ok("put also-lost yes");
    let status = run("cairn standby status --endpoints $EAST,$WEST".to_owned());
    assert_fails(&status, "more than one cluster accepts writes");
    let _archiver = east.start_archiver();
    east.wait_for_all(|status| status["role"] == "superseded");
    assert_fails(&east.run("put key value"), "use site west");
    assert_fails(
        &east.run("standby cancel --force"),
        "has replaced this cluster",
    );
    let lost = assert_success(run(pages::command(
        "docs/troubleshooting/lost-site.md",
        "cairn history --endpoints",
    )));
    assert!(
        lost.contains("also-lost") && lost.matches("lost").count() >= 2 && !lost.contains("kept"),
        "{lost}"
    );

    to_west.set_cut(false);
    west.run_ok("put new yes");
    assert_success(run(pages::command(
        "docs/troubleshooting/lost-site.md",
        "rejoin --endpoints $EAST",
    )));
    east.wait_until_following(&west, "journal");
    assert_eq!([read(&east, "new"), read(&east, "lost")], ["yes", ""]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn site_that_died_under_load_never_serves_again() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 3, &[], |member| member);
    let run_load = async |site: &Site| {
        let targets = Arc::new(Targets::default());
        site.servers
            .iter()
            .for_each(|server| targets.set(server.url(), server));
        let load = Load::start(targets, Options::default()).await;
        tokio::time::sleep(LOAD_PERIOD).await;
        load.finish().await;
    };
    run_load(&east).await;

    // One member of the standby is behind, and gets the rest from the others.
    west.servers[1].kill();
    east.run_ok("put last yes");
    super::wait_until("the last write", || read_at(&west, 0) == "yes");
    let old_id = cluster_id(&east);

    // Each old member has a write that the standby lacks. One without would become a standby by itself.
    west.servers[0].kill();
    west.servers[2].kill();
    for number in 0..3 {
        east.client_of(number..number + 1).run_ok("put lost yes");
    }
    east.servers.iter_mut().for_each(Server::kill);
    west.servers[0].restart();
    assert_fails(
        &west.run(&format!("standby promote --abandon={old_id}")),
        "needs 2 of the 3 members",
    );
    west.servers[1].restart();
    west.run_ok(&format!("standby promote --abandon={old_id}"));
    west.servers[2].relaunch();
    west.wait_until_primary();
    super::wait_until("the data", || {
        (0..3).all(|number| read_at(&west, number) == "yes")
    });
    run_load(&west).await;
    west.run_ok("put new yes");

    // Each member asks the other site before it serves.
    east.servers.iter_mut().for_each(Server::relaunch);
    east.wait_for_all(|status| {
        assert!(status["role"] != "primary", "{status}");
        status["role"] == "superseded"
    });
    east.run_ok("standby rejoin --discard");
    east.wait_until_following(&west, "journal");
    east.run_ok("standby switchover");
    assert_eq!(east.run_ok("get new"), "new\nyes\n");
    assert_eq!(east.run_ok("get lost"), "");
}

#[test]
fn member_shows_that_it_is_superseded_only_after_its_restart() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) =
        start_pair(folder.path(), 1, &[], |member| member.with_failpoints(""));
    let old = &mut east.servers[0];
    old.kill();
    west.run_ok(&format!("standby promote --abandon={}", cluster_id(&west)));

    // It must serve before it finds its successor.
    west.servers[0].kill();
    old.failpoints().at_start("siteAfterRecord=sleep(2000)");
    old.restart();
    east.run_ok("put lost yes");
    west.servers[0].restart();
    east.wait_for_all(|status| status["role"] == "superseded");
    let log = east.servers[0].log();
    assert_eq!(log.matches("now serving").count(), 2, "{log}");
    east.run_ok("standby rejoin");
    east.wait_until_following(&west, "journal");
}

/// The value of the key `last` at one member; empty while that does not answer.
fn read_at(site: &Site, number: usize) -> String {
    let member = site.client_of(number..number + 1);
    member
        .run("get last --consistency=s --print-value-only")
        .output
        .trim()
        .to_owned()
}
