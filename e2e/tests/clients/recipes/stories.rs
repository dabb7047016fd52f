//! Each recipe while its process and the server keep running.

use std::{collections::BTreeSet, thread};

use e2e::process::wait_for_page;
use etcd_client::{LockOptions, Txn, TxnOp};

use super::{
    LONG_TTL, Pair,
    driver::Driver,
    store::{Store, wait_for},
};

/// A follower opens one watch stream for each change, so it must also close them. No other follower may run.
pub fn watches_are_closed(pair: Pair<'_>, url: &str) {
    let name = pair.name("streams");
    let follower = pair.driver.actor(format!("config {name}"));
    follower.wait_for_state("");
    for n in 0..3 {
        pair.store.put(&format!("config/{name}/n"), &n.to_string());
        follower.wait_for_next_state(&format!("n={n}"));
    }
    let port = url.rsplit(':').next().unwrap().parse().unwrap();
    wait_for_page(
        port,
        "/metrics",
        200,
        "\netcd_debugging_mvcc_watch_stream_total 0\n",
    );
}

/// Waiters get the lock in order. A waiter or holder whose lease is gone can write nothing.
pub fn lock(
    pair @ Pair {
        store,
        driver,
        rival,
    }: Pair<'_>,
) {
    let name = pair.name("lock");
    let prefix = format!("locks/{name}/");
    let order = format!("lock {name} {LONG_TTL}");
    let revoke = |lease| store.call(async |client| client.lease_revoke(lease).await);
    let first = rival.actor(order.clone());
    first.wait_held();
    let [evicted, second, third] = [2, 3, 4].map(|count| {
        let waiter = driver.actor(order.clone());
        store.wait_for_keys(&prefix, count);
        waiter
    });
    let keys = store.list(&prefix);
    assert_eq!(
        keys[2].key_str().unwrap(),
        format!("{prefix}{:x}", keys[2].lease())
    );

    revoke(keys[1].lease());
    evicted.expect("failed");
    first.send_expect(&format!("write {name} first"), "written");
    assert_eq!((second.poll(), third.poll()), (None, None), "{name}");
    first.send_expect("return", "ended");
    assert_eq!(second.wait_held(), keys[2].create_revision(), "{name}");
    second.send_expect(&format!("write {name} second"), "written");

    revoke(keys[2].lease());
    assert_eq!(third.wait_held(), keys[3].create_revision(), "{name}");
    second.send_expect(&format!("write {name} stale"), "refused");
    second.send_expect("return", "ended");
    assert_eq!(store.get(&name), Some(("second".to_owned(), 2)));
    third.send_expect(&format!("write {name} third"), "written");
    third.send_expect("return", "ended");
    store.wait_for_keys(&prefix, 0);
}

/// Candidates take turns, and both a follower and etcd's election service name the leader.
pub fn election(
    pair @ Pair {
        store,
        driver,
        rival,
    }: Pair<'_>,
) {
    let name = pair.name("election");
    let follower = driver.actor(format!("leader {name}"));
    follower.wait_for_state("");
    let first = driver.actor(format!("campaign {name} a {LONG_TTL}"));
    let first_term = first.wait_held();
    let second = rival.actor(format!("campaign {name} b {LONG_TTL}"));
    store.wait_for_keys(&format!("elections/{name}/"), 2);
    follower.wait_for_next_state("a");
    let leader = store.call(async |client| client.leader(format!("elections/{name}")).await);
    assert_eq!(leader.kv().unwrap().value(), b"a");

    first.send("return");
    let second_term = second.wait_held();
    follower.wait_for_next_state("b");
    store.wait_for_keys(&format!("elections/{name}/"), 2);
    second.send("return");
    assert!(
        first_term < second_term && second_term < first.wait_held(),
        "{name}"
    );
    follower.wait_for_next_state("a");
}

/// Tasks run oldest first, an ID is accepted once, and a task that fails runs again.
pub fn work_queue(pair @ Pair { store, driver, .. }: Pair<'_>) {
    let name = pair.name("queue");
    let enqueue = |task: &str| driver.actor(format!("enqueue {name} {task}"));
    enqueue("z one").expect("added");
    enqueue("z again").expect("known");
    enqueue("a two").expect("added");
    let worker = driver.actor(format!("work {name} {LONG_TTL}"));
    worker.expect("got z one");
    worker.send_expect("1", "got a two");
    worker.send_expect("fail", "got a two");
    worker.send("2");
    store.wait_for_keys(&format!("queues/{name}/"), 0);
    for (id, result) in [("z", "1"), ("a", "2")] {
        let found = store.get(&format!("results/{name}/{id}"));
        assert_eq!(found, Some((result.to_owned(), 1)), "{name}");
    }
    enqueue("z again").expect("known");
    enqueue("b three").expect("added");
    worker.expect("got b three");
}

/// An update retries after a conflict. A follower catches up when the revision of its last read is compacted.
pub fn config(
    pair @ Pair {
        store,
        driver,
        rival,
    }: Pair<'_>,
) {
    let name = pair.name("config");
    let key = |setting: &str| format!("config/{name}/{setting}");
    let follower = driver.actor(format!("config {name}"));
    follower.wait_for_state("");
    let [slow, fast] = [driver, rival].map(|language| language.actor(format!("update {name} a")));
    slow.expect("read []");
    fast.expect("read []");
    fast.send_expect("1", "ended");
    slow.send_expect("overwritten", "read [1]");
    store.put(&key("a"), "2");
    slow.send_expect("overwritten", "read [2]");
    slow.send_expect("3", "ended");
    follower.wait_for_next_state("a=3");

    // The follower has read, and has not yet begun to watch.
    let rename = [
        TxnOp::delete(key("a"), None),
        TxnOp::put(key("b"), "4", None),
    ];
    store.call(async |client| client.txn(Txn::new().and_then(rename)).await);
    store.compact();
    follower.send_expect("next", "sees [b=4]");
    follower.send("next");
    store.put(&key("c"), "5");
    follower.wait_for_state("b=4,c=5");
}

/// An address is listed once, and is removed when its instance stops, long before its lease would expire.
pub fn registry(
    pair @ Pair {
        store,
        driver,
        rival,
    }: Pair<'_>,
) {
    let name = pair.name("registry");
    let follower = driver.actor(format!("discover {name}"));
    follower.wait_for_state("");
    let instances = [(driver, "b:1"), (driver, "b:1"), (rival, "a:1")]
        .map(|(owner, address)| owner.actor(format!("register {name} {address} {LONG_TTL}")));
    store.wait_for_keys(&format!("services/{name}/"), 3);
    follower.wait_for_next_state("a:1,b:1");
    for instance in &instances[..2] {
        instance.send_expect("stop", "ended");
    }
    follower.wait_for_next_state("a:1");
}

/// All languages and etcd's lock service increment one counter, without a transaction. The lock alone protects it.
pub fn all_share_a_lock(store: &Store, drivers: &[Driver]) {
    const ROUNDS: usize = 4;
    let increment = |token: i64| {
        let (last, count) = store.get("counter").unwrap_or(("0 0".to_owned(), 0));
        let (last_token, sum) = last.split_once(' ').unwrap();
        assert!(
            last_token.parse::<i64>().unwrap() < token,
            "{last}, then {token}"
        );
        assert_eq!(sum, count.to_string(), "an increment is lost");
        format!("{token} {}", count + 1)
    };

    thread::scope(|scope| {
        for driver in drivers {
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    let holder = driver.actor(format!("lock shared {LONG_TTL}"));
                    store.put("counter", &increment(holder.wait_held()));
                    holder.send_expect("return", "ended");
                }
            });
        }
        for _ in 0..ROUNDS {
            let lease = store
                .call(async |client| client.lease_grant(LONG_TTL, None).await)
                .id();
            let options = LockOptions::new().with_lease(lease);
            let lock = store.call(async |client| client.lock("locks/shared", Some(options)).await);
            let key = store.call(async |client| client.get(lock.key(), None).await);
            store.put("counter", &increment(key.kvs()[0].create_revision()));
            store.call(async |client| client.lease_revoke(lease).await);
        }
    });

    let (last, _) = store.get("counter").unwrap();
    assert!(
        last.ends_with(&format!(" {}", (drivers.len() + 1) * ROUNDS)),
        "{last}"
    );
}

/// Workers in all languages compete for the tasks. No lease is lost, so each task runs once.
pub fn all_share_a_queue(store: &Store, drivers: &[Driver]) {
    const TASKS: usize = 20;
    let start = |driver| Driver::actor(driver, format!("work shared {LONG_TTL}"));
    let workers: Vec<_> = drivers.iter().map(start).collect();
    for (id, driver) in drivers.iter().cycle().take(TASKS).enumerate() {
        driver
            .actor(format!("enqueue shared {id} x"))
            .expect("added");
    }
    let mut started = BTreeSet::new();
    // In the first round each worker keeps its task until all have one.
    let mut lines: Vec<_> = workers.iter().map(|worker| Some(worker.line())).collect();
    wait_for("all tasks are completed", || {
        for (worker, line) in workers.iter().zip(&mut lines) {
            if let Some(line) = line.take().or_else(|| worker.poll()) {
                assert!(started.insert(line.clone()), "twice: {line}");
                worker.send("done");
            }
        }
        store.list("queues/shared/").is_empty().then_some(())
    });
    let results = store.list("results/shared/");
    assert_eq!((started.len(), results.len()), (TASKS, TASKS));
    assert!(results.iter().all(|result| result.version() == 1));
}
