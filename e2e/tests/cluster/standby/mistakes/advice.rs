//! Runs the commands that a status prints, and those in the table of `docs/troubleshooting/lost-site.md`.

use e2e::{etcdctl::Outcome, pages};

use super::{super::run_documented, *};

/// Waits until the status of a site says `text`, and runs the command that the table has for it. The status must show
/// the `value` for its placeholder.
fn follow_table(sites: [&Site; 2], at: &Site, text: &str, command: &str, value: &str) -> String {
    let page = pages::page("docs/troubleshooting/lost-site.md");
    let is_row =
        |line: &str| line.starts_with('|') && line.contains(text) && line.contains(command);
    assert!(page.lines().any(is_row), "{text}: {command}");
    wait_for_problem(at, text);
    let status = at.run("standby status");
    assert!(
        status.output.contains(value) || status.errors.contains(value),
        "{status:?}"
    );
    let filled = ["CLUSTER-ID", "TOKEN", "REVISION"]
        .iter()
        .fold(command.to_owned(), |command, placeholder| {
            command.replace(placeholder, value)
        });
    assert_success(run_documented(&filled, sites[0], sites[1]))
}

/// Runs the command that begins with `start` and stands between two of `quote` in `text`, at the members of a site.
fn run_printed(site: &Site, text: &str, quote: char, start: &str) -> Outcome {
    let (_, rest) = text
        .split_once(&format!("{quote}{start}"))
        .unwrap_or_else(|| panic!("{start}: {text}"));
    let rest = rest.split(quote).next().unwrap();
    run_documented(&format!("{start}{rest} --endpoints $EAST"), site, site)
}

#[test]
fn table_leads_through_the_loss_of_each_site() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    west.servers[0].kill();
    east.run_ok("put lost yes");
    east.servers[0].kill();
    west.servers[0].restart();
    let promote = pages::command("docs/troubleshooting/lost-site.md", "$WEST --abandon");
    follow_table(
        [&east, &west],
        &west,
        "the primary does not answer",
        &promote,
        &cluster_id(&west),
    );

    east.servers[0].relaunch();
    let history = pages::command(
        "docs/troubleshooting/lost-site.md",
        "cairn history --endpoints",
    );
    assert!(
        follow_table(
            [&east, &west],
            &east,
            "has replaced this cluster",
            &history,
            "1"
        )
        .contains("lost")
    );
    let lost_id = cluster_id(&west);
    west.servers[0].kill();
    let way_back = pages::command("docs/troubleshooting/lost-site.md", "$EAST --abandon");
    follow_table(
        [&east, &west],
        &east,
        "has replaced this cluster",
        &way_back,
        &lost_id,
    );
    assert_eq!(read(&east, "lost"), "yes");

    west.servers[0].relaunch();
    wait_for_problem(&west, "has replaced this cluster");
    assert_success(run_printed(
        &west,
        &west.run("standby status").errors,
        '\'',
        "cairn standby rejoin",
    ));
    assert_eq!(read(&west, "lost"), "yes");
}

#[test]
fn table_leads_out_of_each_fence() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    let (demote, fenced) = ("standby demote --successor=west", "it is fenced");
    assert_success(run_printed(
        &east,
        &east.run(demote).errors,
        '\'',
        "cairn standby cancel",
    ));
    east.run_ok(demote);
    let cancel = pages::command("docs/troubleshooting/lost-site.md", "standby cancel");
    follow_table([&east, &west], &east, fenced, &cancel, "");

    west.servers[0].kill();
    east.run_ok(demote);
    let way_back = pages::command(
        "docs/troubleshooting/lost-site.md",
        "--without-claim --abandon",
    );
    follow_table([&east, &west], &east, fenced, &way_back, &cluster_id(&east));
    east.servers[0].wait_ready();
    west.servers[0].relaunch();
    west.wait_until_following(&east, "journal");

    let token = east.run_ok(demote);
    let promote = pages::command("docs/troubleshooting/lost-site.md", "--promotion-token");
    follow_table([&east, &west], &east, fenced, &promote, token.trim());
    west.run_ok("put key value");
}

#[test]
fn printed_history_lists_the_lost_writes_without_a_quorum_and_no_others() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, _link) = start_cut_pair(folder.path());
    west.servers[0].kill();
    let first = east.client_of(0..1);
    // The second write makes the commit of the first one durable.
    for _ in 0..2 {
        first.run_ok("put lost yes");
    }
    east.servers.iter_mut().for_each(Server::kill);
    west.servers[0].restart();
    west.run_ok(&abandon(&cluster_id(&west)));
    west.run_ok("put new yes");

    east.servers[0].relaunch();
    wait_for_problem(&first, "List the lost writes");
    let advice = first.run("standby status").errors;
    let list = |site: &Site| run_printed(site, &advice, '"', "cairn history");
    let mut both = west.client_of(0..1);
    both.urls.extend(east.urls.clone());
    for site in [&first, &east, &both] {
        let listed = assert_success(list(site));
        assert!(
            listed.contains("lost") && !listed.contains("new"),
            "{listed}"
        );
    }

    assert_success(run_printed(&first, &advice, '\'', "cairn standby rejoin"));
    for site in [&first, &west] {
        assert_fails(&list(site), "no lost writes");
    }
    assert!(
        west.run_ok(&format!("history new --from={}", BILLION + 1))
            .contains("created")
    );
}

#[test]
fn restore_from_before_a_drill_serves_with_the_printed_flags() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west) = start_pair(folder.path(), 1, &[], |member| member);
    east.run_ok("put key precious");
    east.run_ok(&format!("backup now --archive={}", east.archive()));
    let peer_url = east.statuses()[0]["members"][0]["peerUrls"][0].clone();
    for (standby, primary) in [(&west, &east), (&east, &west)] {
        standby.wait_until_following(primary, "journal");
        standby.run_ok("standby switchover");
    }
    west.wait_until_following(&east, "journal");

    let root = folder.path().display();
    let command = format!(
        "backup restore --archive={} --snapshot={root}/moment.db",
        east.archive()
    );
    let printed = east.run(&command).output;
    let (_, printed) = printed.split_once("  cairn ").unwrap();
    let (printed, _) = printed.split_once(" --initial-cluster ").unwrap();
    let restore = |east: &mut Site, command: &str| {
        let url = peer_url.as_str().unwrap();
        wipe(folder.path(), east);
        east.run_ok(&format!(
            "{command} --name=east0 --data-dir={root}/east0 --initial-cluster=east0={url} --initial-advertise-peer-urls={url}"
        ));
        east.servers[0].relaunch();
    };
    // As with etcdutl, the cluster then gets its old ID.
    let (without_token, _) = printed.split_once(" --initial-cluster-token").unwrap();
    restore(&mut east, &format!("{without_token} --for-etcd"));
    wait_for_problem(&east, "restore it again with a new --initial-cluster-token");
    restore(&mut east, printed);
    east.wait_until_primary();
    east.run_ok("put later yes");

    let rejoin = pages::command(
        "docs/troubleshooting/lost-site.md",
        "rejoin --endpoints $WEST",
    );
    follow_table(
        [&east, &west],
        &west,
        "does not continue this copy",
        &rejoin,
        "",
    );
    assert_eq!(
        [read(&west, "key"), read(&west, "later")],
        ["precious", "yes"]
    );
}
