//! Planned changes of the roles. The commands are those of `docs/server/standby.md`.

use std::{cell::RefCell, fs};

use e2e::{
    Authority, CertificateSpec, Kind, etcdctl::assert_success, pages, previous, process::page,
    sites::Site,
};

use super::{LoadOnBoth, assert_fails, etcdctl, read, run_documented, start_pair, wait_until};

const PAGE: &str = "docs/server/standby.md";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_holds_there_and_back_under_load() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west) = start_pair(folder.path(), 3, &[], |member| member);
    let both = LoadOnBoth::start(&east, &west).await;

    let output = assert_success(run_documented(
        &pages::command(PAGE, "switchover --endpoints"),
        &east,
        &west,
    ));
    assert!(output.contains("No write was lost"), "{output}");
    both.continue_on(&west, &east).await;
    east.run_ok("standby switchover");
    both.continue_on(&east, &west).await;

    println!(
        "writes paused for {:?}",
        both.load.finish().await.longest_write_pause
    );
    // The members' last checks of each other may be from the time of the restarts.
    let status = pages::command(PAGE, "status --endpoints");
    wait_until("a green status", || {
        run_documented(&status, &east, &west).code == 0
    });
    // The checker would notice a bumped revision, and this a needless copy.
    for server in &east.servers {
        assert!(
            !server.log().contains("downloading a base"),
            "{}",
            server.log()
        );
    }
}

#[test]
fn standby_refuses_changes_and_names_the_primary() {
    let folder = tempfile::tempdir().unwrap();
    let (east, west) = start_pair(folder.path(), 1, &[], |member| member);
    east.run_ok("put key value");
    west.wait_until_following(&east, "journal");
    assert_eq!(read(&west, "key"), "value");
    for command in ["put key other", "del key", "get key"] {
        assert_fails(
            &west.run(command),
            &format!("use the primary at {}", east.endpoints()),
        );
    }
    for command in [
        "user add ann:secret",
        "member add x --peer-urls=http://127.0.0.1:1",
        "compact 2",
    ] {
        assert_ne!(
            etcdctl(&west, &format!("{command} --command-timeout=1s")).code,
            0,
            "{command}"
        );
    }

    // A load balancer must not send writers there, unless it asks for that.
    let port = west.urls[0].rsplit(':').next().unwrap().parse().unwrap();
    let code = |path| page(port, path).unwrap().0;
    assert_eq!(
        ["/health", "/readyz", "/readyz?standby=true", "/livez"].map(code),
        [503, 503, 200, 200]
    );
    let (_, metrics) = page(port, "/metrics").unwrap();
    for line in [
        "cairn_site_role{role=\"standby\"} 1",
        "cairn_standby_follows_journal 1",
        "cairn_standby_differs 0",
    ] {
        assert!(metrics.contains(line), "{line}");
    }

    // Commands for the wrong site change nothing.
    assert_fails(&east.run("standby switchover"), "this is no standby");
    assert_fails(&east.run("standby rejoin"), "keeps its data");
    assert_fails(&east.run("standby demote --successor=east"), "own site");
    assert_fails(
        &west.run("standby demote --successor=east"),
        "this is a standby",
    );
    assert_fails(&west.run("standby promote"), "give either");
    assert_fails(
        &west.run("standby promote --abandon=1f"),
        "not the one that is to be abandoned",
    );
    assert_fails(
        &west.run("standby promote --promotion-token=v1.x"),
        "no token",
    );
    east.run_ok("put key later");
    wait_until("the later value", || read(&west, "key") == "later");
}

#[test]
fn token_serves_one_successor_and_only_while_the_fence_stands() {
    let folder = tempfile::tempdir().unwrap();
    let (east, mut west) = start_pair(folder.path(), 1, &[], |member| member);
    // The primary cannot check the name of a successor that is down.
    west.servers[0].kill();
    let token = east.run_ok("standby demote --successor=north");
    west.servers[0].relaunch();
    west.wait_for_all(|status| status["token"] != "" && status["comparedRevision"] != 0);
    let run = |needle| run_documented(&pages::block(PAGE, "sh", needle), &east, &west);
    let promote = |token: &str| {
        west.run(&format!(
            "standby promote --promotion-token={}",
            token.trim()
        ))
    };

    assert_fails(&promote(&token), "for another successor");
    assert_fails(&west.run("standby switchover"), "fenced for another site");
    assert_fails(&east.run("standby cancel"), "is not the successor");
    east.run_ok("standby cancel --force");

    let token = east.run_ok("standby demote --successor=west");
    assert_fails(&east.run("put key value"), "is fenced");
    assert_fails(&east.run("standby status"), "waits for its successor");
    // A nightly job may disarm all alarms.
    etcdctl(&east, "alarm disarm");
    assert_fails(&east.run("get key"), "is fenced");
    assert_success(run("standby cancel"));
    east.run_ok("put key value");
    wait_until("the write", || read(&west, "key") == "value");
    assert_fails(&promote(&token), "its token is void");

    assert_success(run("standby demote"));
    east.wait_until_following(&west, "journal");
    assert_eq!(read(&west, "key"), "value");
    assert_fails(&east.run("standby cancel"), "this is a standby");
}

#[test]
fn users_and_leases_survive_a_switchover_with_tls() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new("both sites");
    let files = authority.issue(folder.path(), "member", &CertificateSpec::default());
    let [ca, password] = ["ca.crt", "password"].map(|name| folder.path().join(name));
    fs::write(&ca, authority.pem()).unwrap();
    fs::write(&password, "secret\n").unwrap();
    let mut sites = ["east", "west"].map(|name| Site::new(folder.path(), name, 1));
    for site in &mut sites {
        site.urls[0] = site.urls[0].replace("http", "https");
        site.client_flags = vec![format!("--cacert={}", ca.display())];
    }
    let [mut east, mut west] = sites;
    let flags = |other: &Site| {
        [
            other.remote_flag(),
            format!("--cert-file={}", files.certificate.display()),
            format!("--key-file={}", files.key.display()),
            format!("--cairn-remote-cacert={}", ca.display()),
            format!("--cairn-remote-password-file={}", password.display()),
            "--bcrypt-cost=4".to_owned(),
        ]
    };

    east.start_primary(&flags(&west));
    for command in [
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        assert_success(etcdctl(&east, command));
    }
    west.launch_standby(&flags(&east));
    for site in [&mut east, &mut west] {
        site.client_flags.push("--user=root:secret".to_owned());
    }
    west.wait_until_following(&east, "journal");
    for command in [
        "role add reader",
        "role grant-permission reader read lock",
        "user add ann:hers",
        "user grant-role ann reader",
    ] {
        assert_success(etcdctl(&east, command));
    }
    let granted = assert_success(etcdctl(&east, "lease grant 600"));
    let lease = granted.split(' ').nth(1).unwrap();
    east.run_ok(&format!("put lock held --lease={lease}"));
    west.wait_until_following(&east, "journal");

    // A standby knows the roles, and only root changes a site.
    west.client_flags[1] = "--user=ann:hers".to_owned();
    assert_eq!(read(&west, "lock"), "held");
    assert_fails(&west.run("get other --consistency=s"), "permission denied");
    assert_fails(&west.run("standby switchover"), "permission denied");

    west.client_flags[1] = "--user=root:secret".to_owned();
    west.run_ok("standby switchover");
    assert!(
        assert_success(etcdctl(&west, &format!("lease keep-alive --once {lease}")))
            .contains("TTL(600)")
    );
    assert_success(etcdctl(&west, &format!("lease revoke {lease}")));
    east.wait_until_following(&west, "journal");
    east.client_flags[1] = "--user=ann:hers".to_owned();
    assert_eq!(read(&east, "lock"), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs an earlier release: make full SHARD=releases"]
async fn released_sites_are_upgraded_under_load_and_switched_over() {
    let folder = tempfile::tempdir().unwrap();
    let members = RefCell::new(Vec::new());
    let (mut east, mut west) = start_pair(folder.path(), 3, &[], |member| {
        members.borrow_mut().push(member.clone());
        member.with_kind(Kind::CairnRelease(previous::newest()))
    });
    let members = members.into_inner();
    let both = LoadOnBoth::start(&east, &west).await;

    // The sites take turns, so each has old members beside new ones while the other has too.
    for index in [0, 3, 1, 4, 2, 5] {
        let (site, other) = if index < 3 {
            (&mut east, &west)
        } else {
            (&mut west, &east)
        };
        let cluster: Vec<_> = members[index / 3 * 3..][..3].iter().collect();
        let flags = vec![format!("--cairn-site={}", site.name), other.remote_flag()];
        let member = members[index]
            .clone()
            .with_client_url(&site.urls[index % 3])
            .with_flags(flags);
        assert!(site.servers[index % 3].stop().success());
        site.servers[index % 3] = member.launch(folder.path(), &cluster, "new");
        both.continue_on(&east, &west).await;
    }
    for site in [&east, &west] {
        site.wait_for_all(|status| status["histories"][0]["ids"][0].is_string());
    }

    west.run_ok("standby switchover");
    both.continue_on(&west, &east).await;
    both.load.finish().await;
    for server in east.servers.iter().chain(&west.servers) {
        assert!(!server.log().contains("downloading a base"));
    }
}
