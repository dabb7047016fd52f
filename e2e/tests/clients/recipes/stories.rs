//! Scenarios for each recipe without faults: no process is paused or killed.

use std::{collections::BTreeSet, thread};

use e2e::process::wait_for_page;
use etcd_client::{LockOptions, Txn, TxnOp};

use super::{
    LONG_TTL, LanguagePair,
    driver::Driver,
    store::{StoreClient, wait_for},
};

/// The config recipe opens one watch stream for each change, so it must also close them. This counts all streams of the
/// server, so no other scenario may run at the same time.
pub fn watches_are_closed(pair: LanguagePair<'_>, url: &str) {
    let name = pair.name("streams");
    let watcher = pair.driver.launch(format!("config {name}"));
    watcher.wait_until_it_sees("");
    for n in 0..3 {
        pair.store.put(&format!("config/{name}/n"), &n.to_string());
        watcher.resume_until_it_sees(&format!("n={n}"));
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
    pair @ LanguagePair {
        store,
        driver,
        rival,
    }: LanguagePair<'_>,
) {
    let name = pair.name("lock");
    let prefix = format!("locks/{name}/");
    let lock_command = format!("lock {name} {LONG_TTL}");
    let revoke = |lease| store.call(async |client| client.lease_revoke(lease).await);

    // The rival holds the lock, and three waiters queue up. `keys` lists all four in that order.
    let holder = rival.launch(lock_command.clone());
    holder.wait_for_token();
    let [revoked_waiter, second, third] = [2, 3, 4].map(|key_count| {
        let waiter = driver.launch(lock_command.clone());
        store.wait_for_keys(&prefix, key_count);
        waiter
    });
    let keys = store.list(&prefix);
    // As in etcd's lock service, a key ends with its lease ID in hex.
    assert_eq!(
        keys[2].key_str().unwrap(),
        format!("{prefix}{:x}", keys[2].lease())
    );

    // The first waiter loses its lease and fails. The next gets the lock only when the holder unlocks (`return`).
    revoke(keys[1].lease());
    revoked_waiter.expect("failed");
    holder.send_and_expect(&format!("write {name} first"), "written");
    assert_eq!(
        (second.try_next_line(), third.try_next_line()),
        (None, None),
        "{name}"
    );
    holder.send_and_expect("return", "ended");
    assert_eq!(second.wait_for_token(), keys[2].create_revision(), "{name}");
    second.send_and_expect(&format!("write {name} second"), "written");

    // The new holder loses its lease. The last waiter gets the lock, and the old holder's write is refused.
    revoke(keys[2].lease());
    assert_eq!(third.wait_for_token(), keys[3].create_revision(), "{name}");
    second.send_and_expect(&format!("write {name} stale"), "refused");
    second.send_and_expect("return", "ended");
    assert_eq!(store.get(&name), Some(("second".to_owned(), 2)));
    third.send_and_expect(&format!("write {name} third"), "written");
    third.send_and_expect("return", "ended");
    store.wait_for_keys(&prefix, 0);
}

/// Candidates take turns. Both the `leader` recipe and etcd's election service report the current leader.
pub fn election(
    pair @ LanguagePair {
        store,
        driver,
        rival,
    }: LanguagePair<'_>,
) {
    let name = pair.name("election");
    let watcher = driver.launch(format!("leader {name}"));
    watcher.wait_until_it_sees("");
    let first = driver.launch(format!("campaign {name} a {LONG_TTL}"));
    let first_token = first.wait_for_token();
    let second = rival.launch(format!("campaign {name} b {LONG_TTL}"));
    store.wait_for_keys(&format!("elections/{name}/"), 2);
    watcher.resume_until_it_sees("a");
    let leader = store.call(async |client| client.leader(format!("elections/{name}")).await);
    assert_eq!(leader.kv().unwrap().value(), b"a");

    // A leader resigns on `return` and campaigns again, so leadership goes to b and back to a, with rising tokens.
    first.send("return");
    let second_token = second.wait_for_token();
    watcher.resume_until_it_sees("b");
    store.wait_for_keys(&format!("elections/{name}/"), 2);
    second.send("return");
    assert!(
        first_token < second_token && second_token < first.wait_for_token(),
        "{name}"
    );
    watcher.resume_until_it_sees("a");
}

/// Tasks run oldest first, an ID is accepted once, and a task that fails runs again.
pub fn work_queue(pair @ LanguagePair { store, driver, .. }: LanguagePair<'_>) {
    let name = pair.name("queue");
    let enqueue = |task: &str| driver.launch(format!("enqueue {name} {task}"));
    // A task is `<ID> <payload>`, and "known" means a duplicate ID. Task z is older than a, though its ID sorts later.
    enqueue("z one").expect("added");
    enqueue("z again").expect("known");
    enqueue("a two").expect("added");
    // The worker prints each task that it gets. The test replies with the task's result, or with `fail`.
    let worker = driver.launch(format!("work {name} {LONG_TTL}"));
    worker.expect("got z one");
    worker.send_and_expect("1", "got a two");
    worker.send_and_expect("fail", "got a two");
    worker.send("2");
    store.wait_for_keys(&format!("queues/{name}/"), 0);
    // Each result has version 1, so it was written once.
    for (id, result) in [("z", "1"), ("a", "2")] {
        let found = store.get(&format!("results/{name}/{id}"));
        assert_eq!(found, Some((result.to_owned(), 1)), "{name}");
    }
    // The ID of a completed task stays known.
    enqueue("z again").expect("known");
    enqueue("b three").expect("added");
    worker.expect("got b three");
}

/// An update retries after a conflict. A watcher catches up when the revision of its last read is compacted.
pub fn config(
    pair @ LanguagePair {
        store,
        driver,
        rival,
    }: LanguagePair<'_>,
) {
    let name = pair.name("config");
    let key = |setting: &str| format!("config/{name}/{setting}");
    let watcher = driver.launch(format!("config {name}"));
    watcher.wait_until_it_sees("");

    // Two updates read the same value. The slow one conflicts twice, and reads again each time.
    let [slow, fast] = [driver, rival].map(|driver| driver.launch(format!("update {name} a")));
    slow.expect("read []");
    fast.expect("read []");
    fast.send_and_expect("1", "ended");
    slow.send_and_expect("overwritten", "read [1]");
    store.put(&key("a"), "2");
    slow.send_and_expect("overwritten", "read [2]");
    slow.send_and_expect("3", "ended");
    watcher.resume_until_it_sees("a=3");

    // The watcher has read but not yet begun to watch. Change the keys and compact, so that it must read again.
    let rename_ops = [
        TxnOp::delete(key("a"), None),
        TxnOp::put(key("b"), "4", None),
    ];
    store.call(async |client| client.txn(Txn::new().and_then(rename_ops)).await);
    store.compact();
    watcher.send_and_expect("next", "sees [b=4]");
    watcher.send("next");
    store.put(&key("c"), "5");
    watcher.wait_until_it_sees("b=4,c=5");
}

/// An address is listed once, and is removed when its instance stops, long before its lease would expire.
pub fn registry(
    pair @ LanguagePair {
        store,
        driver,
        rival,
    }: LanguagePair<'_>,
) {
    let name = pair.name("registry");
    let watcher = driver.launch(format!("discover {name}"));
    watcher.wait_until_it_sees("");
    // Two instances register the same address, and a third registers another.
    let instances = [(driver, "b:1"), (driver, "b:1"), (rival, "a:1")]
        .map(|(owner, address)| owner.launch(format!("register {name} {address} {LONG_TTL}")));
    store.wait_for_keys(&format!("services/{name}/"), 3);
    watcher.resume_until_it_sees("a:1,b:1");
    for instance in &instances[..2] {
        instance.send_and_expect("stop", "ended");
    }
    watcher.resume_until_it_sees("a:1");
}

/// All languages and etcd's lock service increment one counter, without a transaction. The lock alone protects it.
pub fn all_share_a_lock(store: &StoreClient, drivers: &[Driver]) {
    const ROUNDS: usize = 4;
    // Returns the counter's next value, `<fencing token> <count>`. Tokens must rise, and the count must equal the key's
    // version.
    let next_counter_value = |token: i64| {
        let (last, version) = store.get("counter").unwrap_or(("0 0".to_owned(), 0));
        let (last_token, count) = last.split_once(' ').unwrap();
        assert!(
            last_token.parse::<i64>().unwrap() < token,
            "{last}, then {token}"
        );
        assert_eq!(count, version.to_string(), "an increment is lost");
        format!("{token} {}", version + 1)
    };

    thread::scope(|scope| {
        for driver in drivers {
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    let holder = driver.launch(format!("lock shared {LONG_TTL}"));
                    store.put("counter", &next_counter_value(holder.wait_for_token()));
                    holder.send_and_expect("return", "ended");
                }
            });
        }
        // This thread competes through etcd's lock service, where the token is the key's create revision.
        for _ in 0..ROUNDS {
            let lease = store
                .call(async |client| client.lease_grant(LONG_TTL, None).await)
                .id();
            let options = LockOptions::new().with_lease(lease);
            let lock = store.call(async |client| client.lock("locks/shared", Some(options)).await);
            let lock_key = store.call(async |client| client.get(lock.key(), None).await);
            store.put(
                "counter",
                &next_counter_value(lock_key.kvs()[0].create_revision()),
            );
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
pub fn all_share_a_queue(store: &StoreClient, drivers: &[Driver]) {
    const TASKS: usize = 20;
    let start = |driver| Driver::launch(driver, format!("work shared {LONG_TTL}"));
    let workers: Vec<_> = drivers.iter().map(start).collect();
    for (id, driver) in drivers.iter().cycle().take(TASKS).enumerate() {
        driver
            .launch(format!("enqueue shared {id} x"))
            .expect("added");
    }
    let mut started_tasks = BTreeSet::new();
    // Wait until every worker has a task before any completes one, so that all languages take part.
    let mut first_task_lines: Vec<_> = workers
        .iter()
        .map(|worker| Some(worker.next_line()))
        .collect();
    wait_for("all tasks are completed", || {
        for (worker, line) in workers.iter().zip(&mut first_task_lines) {
            if let Some(line) = line.take().or_else(|| worker.try_next_line()) {
                assert!(
                    started_tasks.insert(line.clone()),
                    "a task ran twice: {line}"
                );
                worker.send("done");
            }
        }
        store.list("queues/shared/").is_empty().then_some(())
    });
    let results = store.list("results/shared/");
    assert_eq!((started_tasks.len(), results.len()), (TASKS, TASKS));
    // Each result was written once.
    assert!(results.iter().all(|result| result.version() == 1));
}
