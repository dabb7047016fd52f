//! Three members are migrated under writers, watchers, lease holders and compactions. The history checker must accept
//! the whole run as that of one etcd.

use std::{sync::Arc, time::Duration};

use e2e::{
    Kind,
    load::{Load, Options, Targets},
    migration::Migration,
};
use tokio::time::sleep;

use super::{ALL_ETCDS, Source};

/// How long the load runs before and after a step. That is enough for a compaction and an expired lease.
const LOAD_PERIOD: Duration = Duration::from_millis(2500);

/// Runs `migrate`, which must end with a cut-over, while a load runs. Then checks all that the clients saw.
pub(super) async fn check_history(
    source: &mut Source,
    migrate: impl AsyncFnOnce(&mut Source) -> Migration,
) {
    let targets = Arc::new(Targets::default());
    source.set_targets(&targets, &source.servers);
    let load = Load::start(Arc::clone(&targets), Options::default()).await;
    sleep(LOAD_PERIOD).await;

    let migration = migrate(source).await;
    source.set_targets(&targets, &migration.new);
    let operations_before = load.operations();
    sleep(LOAD_PERIOD).await;
    assert!(load.operations() > operations_before);
    let verdict = load.finish().await;
    println!(
        "{:?}: writes paused for {:?}",
        source.servers[0].kind(),
        verdict.longest_write_pause
    );

    // The members began with separate copies, and must have the same data, also after their own compactions.
    super::wait_until("equal hashes", || {
        let hashes = source.etcdctl("endpoint hashkv --write-out=json");
        let hashes: Vec<serde_json::Value> =
            serde_json::from_str(&hashes.output).unwrap_or_default();
        let hash_of = |answer: &serde_json::Value| answer["HashKV"]["hash"].clone();
        hashes.len() == migration.new.len()
            && hashes
                .iter()
                .all(|other| hash_of(other) == hash_of(&hashes[0]))
    });
}

async fn migrate_under_load(mut source: Source) {
    check_history(&mut source, async |source| {
        let mut migration = source.follow(&[]);
        sleep(LOAD_PERIOD).await;
        migration.cut_over(&source.servers);
        // A difference would have been repaired by a second snapshot, and so would go unnoticed.
        for server in &migration.new {
            assert_eq!(
                server.log().matches("downloading a snapshot").count(),
                1,
                "{}",
                server.log()
            );
        }
        migration
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_3_4_with_tls_and_users() {
    migrate_under_load(Source::start_secured(Kind::Etcd34)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the gate migrates another release under load: make full SHARD=migration"]
async fn etcd_3_5_12_with_promoted_learners() {
    migrate_under_load(Source::start_with_promoted_learners(Kind::Etcd3512).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "three minutes: make full SHARD=migration"]
async fn each_release_with_and_without_tls_and_users() {
    for kind in ALL_ETCDS {
        migrate_under_load(Source::start(kind, 3, &[])).await;
        migrate_under_load(Source::start_secured(kind)).await;
    }
}
