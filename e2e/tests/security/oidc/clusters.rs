//! A cluster of two Cairns and a real etcd.

use std::{fs, path::Path};

use e2e::{
    Kind, Member, Server,
    client::{eventually, ids, leader, transfer_leadership},
    etcdctl::assert_success,
    process::contents,
};

use super::{
    INVALID_TOKEN_ERROR, ROOT_USER_FLAG, enable_auth, etcdctl, etcdctl_with_token,
    issuer::{AUDIENCE, Issuer},
    oidc_flag,
};

/// Whether a file in `folder` has `text` in its first MiB.
fn has_text(folder: &Path, text: &str) -> bool {
    let files = contents(folder).into_keys().filter(|path| path.is_file());
    // A log segment is preallocated, and its entries are at the beginning.
    files.map(|path| fs::read(path).unwrap()).any(|mut bytes| {
        bytes.truncate(1 << 20);
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

/// Uses a token through a Cairn follower, under a leader of this kind: for writes, reads, and the requests that the
/// follower forwards to the leader.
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
    let servers = Server::start_cluster(folder.path(), &members);

    let ids = ids(&servers).await;
    let follower = &servers[0];
    let etcd = &servers[2];
    // Transfer leadership to the last member of the desired kind, which is never `follower`.
    let old_leader_id = leader(follower.url()).await;
    let old_leader = ids.iter().position(|id| *id == old_leader_id).unwrap();
    let new_leader = servers
        .iter()
        .rposition(|server| server.kind() == leader_kind)
        .unwrap();
    transfer_leadership(servers[old_leader].url(), ids[new_leader]).await;
    eventually("the follower knows the leader", async || {
        (leader(follower.url()).await == ids[new_leader])
            .then_some(())
            .ok_or(())
    })
    .await;
    enable_auth(follower);

    // The follower forwards the renewal and the time-to-live query to the leader.
    let token = issuer.token("app");
    let granted = assert_success(etcdctl_with_token(follower, &token, "lease grant 600"));
    let lease = granted.split(' ').nth(1).unwrap();
    assert_success(etcdctl_with_token(
        follower,
        &token,
        &format!("put app/k v --lease={lease}"),
    ));
    let renewed = assert_success(etcdctl_with_token(
        follower,
        &token,
        &format!("lease keep-alive --once {lease}"),
    ));
    assert!(renewed.contains("TTL(600)"), "{renewed}");
    let time_to_live = assert_success(etcdctl_with_token(
        follower,
        &token,
        &format!("lease timetolive --keys {lease}"),
    ));
    assert!(time_to_live.contains("app/k"), "{time_to_live}");

    assert!(
        etcdctl_with_token(follower, &token, "put other v")
            .errors
            .contains("permission denied")
    );
    assert_eq!(
        assert_success(etcdctl_with_token(&servers[1], &token, "get app/k")),
        "app/k\nv\n"
    );
    // etcd has applied the first put and refused the second, from the user's name alone. It accepts no OIDC token.
    assert_eq!(
        assert_success(etcdctl(etcd, &format!("{ROOT_USER_FLAG} get --from-key a"))),
        "app/k\nv\n"
    );
    assert_eq!(
        etcdctl_with_token(etcd, &token, "get app/k").errors,
        INVALID_TOKEN_ERROR
    );
    assert_success(etcdctl(
        follower,
        &format!("--user=corp:app --password={token} put app/last written-last"),
    ));
    assert!(
        assert_success(etcdctl(etcd, &format!("{ROOT_USER_FLAG} get app/last")))
            .contains("written-last")
    );
    // The write reaches etcd's WAL, and the token does not.
    let etcd_wal = folder.path().join("c/member/wal");
    let signature = token.rsplit('.').next().unwrap();
    assert!(has_text(&etcd_wal, "written-last") && !has_text(&etcd_wal, signature));

    // The leader checks the token of a promotion itself, before it looks at the member. So an etcd leader refuses the
    // token, and a Cairn leader finds that the member is not a learner.
    let promote = format!("member promote {:x}", ids[0]);
    let errors = etcdctl_with_token(follower, &issuer.token("admin"), &promote).errors;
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
            etcdctl(etcd, &format!("{ROOT_USER_FLAG} {promote}")).errors,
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
