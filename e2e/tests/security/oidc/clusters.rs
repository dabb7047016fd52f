//! A cluster of two Cairns and a real etcd.

use std::{fs, path::Path};

use e2e::{
    Kind, Member, Server,
    client::{eventually, ids, leader, transfer_leadership},
    etcdctl::ok,
    process::contents,
};

use super::{
    INVALID_TOKEN_ERROR, ROOT, enable_auth, etcdctl,
    issuer::{AUDIENCE, Issuer},
    oidc_flag, with_token,
};

fn has_text(folder: &Path, text: &str) -> bool {
    let files = contents(folder).into_keys().filter(|path| path.is_file());
    // A log segment is preallocated, and its entries are at the beginning.
    files.map(|path| fs::read(path).unwrap()).any(|mut bytes| {
        bytes.truncate(1 << 20);
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

/// Through a Cairn follower: writes, reads, and the requests that it forwards to the leader.
async fn use_token_through_follower(leader_kind: Kind) {
    let issuer = Issuer::start(&["ec"]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("oidc.yaml");
    issuer.write_file(&file, AUDIENCE, &[]);
    // Leadership must not move on a busy machine.
    let common = [
        "--bcrypt-cost=4",
        "--election-timeout=3000",
        "--strict-reconfig-check=false",
    ]
    .map(str::to_owned);
    let cairn = |name| Member::new(Kind::Cairn, name).with_flags(vec![oidc_flag(&file)]);
    let members = [cairn("a"), cairn("b"), Member::new(Kind::Etcd, "c")]
        .map(|member| member.with_flags(common.to_vec()));
    let servers = Server::found(folder.path(), &members);

    let ids = ids(&servers).await;
    let follower = &servers[0];
    let etcd = &servers[2];
    let first = leader(follower.url()).await;
    let first = ids.iter().position(|id| *id == first).unwrap();
    let next = servers
        .iter()
        .rposition(|server| server.kind() == leader_kind)
        .unwrap();
    transfer_leadership(servers[first].url(), ids[next]).await;
    eventually("the follower knows the leader", async || {
        (leader(follower.url()).await == ids[next])
            .then_some(())
            .ok_or(())
    })
    .await;
    enable_auth(follower);

    let token = issuer.token("app");
    let granted = ok(with_token(follower, &token, "lease grant 600"));
    let lease = granted.split(' ').nth(1).unwrap();
    ok(with_token(
        follower,
        &token,
        &format!("put app/k v --lease={lease}"),
    ));
    let renewed = ok(with_token(
        follower,
        &token,
        &format!("lease keep-alive --once {lease}"),
    ));
    assert!(renewed.contains("TTL(600)"), "{renewed}");
    let time_to_live = ok(with_token(
        follower,
        &token,
        &format!("lease timetolive --keys {lease}"),
    ));
    assert!(time_to_live.contains("app/k"), "{time_to_live}");

    assert!(
        with_token(follower, &token, "put other v")
            .errors
            .contains("permission denied")
    );
    assert_eq!(
        ok(with_token(&servers[1], &token, "get app/k")),
        "app/k\nv\n"
    );
    // etcd has decided both writes the same way, from the user's name alone. It takes no token itself.
    assert_eq!(
        ok(etcdctl(etcd, &format!("{ROOT} get --from-key a"))),
        "app/k\nv\n"
    );
    assert_eq!(
        with_token(etcd, &token, "get app/k").errors,
        INVALID_TOKEN_ERROR
    );
    ok(etcdctl(
        follower,
        &format!("--user=corp:app --password={token} put app/last written-last"),
    ));
    assert!(ok(etcdctl(etcd, &format!("{ROOT} get app/last"))).contains("written-last"));
    let log = folder.path().join("c/member/wal");
    assert!(has_text(&log, "written-last") && !has_text(&log, token.rsplit('.').next().unwrap()));

    // The leader checks the token of a promotion itself, before it looks at the member.
    let promote = format!("member promote {:x}", ids[0]);
    let errors = with_token(follower, &issuer.token("admin"), &promote).errors;
    let learner_error = "Error: etcdserver: can only promote a learner member\n";
    if leader_kind == Kind::Cairn {
        assert_eq!(errors, learner_error);
    } else {
        assert_eq!(errors, INVALID_TOKEN_ERROR);
        assert!(
            follower
                .log()
                .contains("transfer leadership to a Cairn member")
        );
        assert_eq!(
            etcdctl(etcd, &format!("{ROOT} {promote}")).errors,
            learner_error
        );
    }
}

#[tokio::test]
async fn follower_accepts_tokens_under_cairn_leader() {
    use_token_through_follower(Kind::Cairn).await;
}

#[tokio::test]
async fn follower_accepts_tokens_under_etcd_leader() {
    use_token_through_follower(Kind::Etcd).await;
}
