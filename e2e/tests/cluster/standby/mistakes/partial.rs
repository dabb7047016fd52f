//! The successor is lost while the members of the old site have different roles.

use super::*;

/// Promotes west by force, and writes there. Returns the command that abandons it.
fn promote_west(west: &Site) -> String {
    west.run_ok(&abandon(&cluster_id(west)));
    west.run_ok("put key west");
    abandon(&cluster_id(west))
}

/// Lets a member of east rejoin, and waits for its copy.
fn rejoin(east: &Site, number: usize, west: &Site) {
    let member = east.client_of(number..number + 1);
    member.wait_for_all(|status| status["role"] == "superseded");
    wait_until("a rejoin", || member.run("standby rejoin").code == 0);
    member.wait_until_following(west, "journal");
}

/// While a member restarts for a new role, the refusals are other ones.
fn wait_for_refusal(site: &Site, command: &str, text: &str) {
    wait_until(text, || {
        let outcome = site.run(command);
        assert_ne!(outcome.code, 0, "{outcome:?}");
        outcome.errors.contains(text)
    });
}

/// Leaves a member of east as a standby with its old data. A wrong URL shows only after it has left its cluster.
fn fail_to_return(east: &Site, number: usize, way_back: &str) {
    let member = east.client_of(number..number + 1);
    member.wait_for_all(|status| status["role"] == "superseded");
    let wrong = format!("{way_back} --members=east{number}=http://127.0.0.1:1");
    wait_for_refusal(&member, &wrong, "a promotion needs 1");
}

/// Follows the advice for members beside a newer copy, which all of them then serve.
fn rejoin_and_promote(east: &Site, way_back: &str) {
    wait_for_refusal(east, way_back, "east0 has a newer copy");
    wait_until("a rejoin", || {
        let outcome = east.run("standby rejoin");
        outcome.code == 0 && outcome.output.contains("keeps its copy")
    });
    east.client_of(1..3)
        .wait_for_all(|status| status["role"] == "standby" && status["index"] == 0);
    east.run_ok(way_back);
    assert_serves(east, "west");
}

fn assert_serves(east: &Site, value: &str) {
    east.wait_for_all(|status| status["role"] == "primary" && status["hasLeader"] == true);
    for number in 0..3 {
        let member = east.client_of(number..number + 1);
        assert_eq!(member.run_ok("get key"), format!("key\n{value}\n"));
    }
}

#[test]
fn members_that_were_down_learn_of_the_successor_from_its_copy() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, _link) = start_cut_pair(folder.path());
    east.run_ok("put key east");
    east.servers[1..].iter_mut().for_each(Server::kill);
    let way_back = promote_west(&west);
    rejoin(&east, 0, &west);
    west.servers[0].kill();

    east.servers[1..].iter_mut().for_each(Server::relaunch);
    let others = east.client_of(1..3);
    others.wait_for_all(|status| status["role"] == "superseded");
    wait_for_refusal(&others, &way_back, "east0 has a newer copy");
    rejoin_and_promote(&east, &way_back);
    assert!(folder.path().join("east2/member.superseded").exists());
}

#[test]
fn fenced_members_follow_the_successor_that_a_neighbour_has_copied() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, link) = start_cut_pair(folder.path());
    link.set_cut(false);
    let token = east.run_ok("standby demote --successor=west");
    east.wait_for_all(|status| status["role"] == "fenced");
    east.servers[1..].iter_mut().for_each(Server::kill);
    west.run_ok(&format!(
        "standby promote --promotion-token={}",
        token.trim()
    ));
    west.run_ok("put key west");
    east.client_of(0..1).wait_until_following(&west, "journal");
    let way_back = abandon(&cluster_id(&west));
    west.servers[0].kill();

    east.servers[1..].iter_mut().for_each(Server::relaunch);
    east.wait_for_all(|status| status["role"] == "standby");
    east.run_ok(&way_back);
    assert_serves(&east, "west");
}

/// The fence changes no key, so this member has the revision and the digest of the fork.
#[test]
fn member_that_lacks_only_the_fence_becomes_a_standby() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, link) = start_cut_pair(folder.path());
    link.set_cut(false);
    east.servers[2].kill();
    wait_until("the switchover", || {
        west.run("standby switchover").code == 0
    });
    west.run_ok("put key west");
    east.client_of(0..2).wait_until_following(&west, "journal");
    let way_back = abandon(&cluster_id(&west));
    west.servers[0].kill();

    east.servers[2].relaunch();
    east.wait_for_all(|status| status["role"] == "standby");
    assert!(folder.path().join("east2/member.superseded").exists());
    east.run_ok(&way_back);
    assert_serves(&east, "west");
}

#[test]
fn members_of_a_failed_return_rejoin_beside_a_copy() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, mut west, _link) = start_cut_pair(folder.path());
    east.run_ok("put key east");
    let way_back = promote_west(&west);
    east.wait_for_all(|status| status["role"] == "superseded");
    rejoin(&east, 0, &west);
    west.servers[0].kill();
    east.servers[0].kill();
    for number in 1..3 {
        fail_to_return(&east, number, &way_back);
    }

    east.servers[0].relaunch();
    east.wait_for_all(|status| status["role"] == "standby");
    rejoin_and_promote(&east, &way_back);
}

#[test]
fn repeated_return_does_not_replace_a_successor_that_is_back() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west, _link) = start_cut_pair(folder.path());
    east.run_ok("put key east");
    let way_back = promote_west(&west);
    east.wait_for_all(|status| status["role"] == "superseded");
    west.servers[0].kill();
    for number in 0..3 {
        fail_to_return(&east, number, &way_back);
    }

    west.servers[0].restart();
    assert_fails(&east.run(&way_back), "all its writes would be lost");
    west.run_ok("put key again");
}

#[test]
fn copy_is_not_given_up_for_a_primary_without_a_quorum() {
    let folder = tempfile::tempdir().unwrap();
    let (mut east, west, link) = start_cut_pair(folder.path());
    link.set_cut(false);
    east.servers[1..].iter_mut().for_each(Server::kill);
    east.client_of(0..1)
        .wait_for_all(|status| status["hasLeader"] == false);
    assert_fails(&west.run("standby rejoin"), "it has no leader");
}
