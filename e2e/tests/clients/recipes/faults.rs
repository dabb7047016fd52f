//! The recipes when leases expire, processes are paused or killed, and the server is down.

use e2e::Server;

use super::{
    LONG_TTL, LanguagePair, SHORT_TTL,
    driver::{Actor, Driver, token},
    store::{StoreClient, wait_for},
};

/// Takes a lock with `SHORT_TTL`, and returns the holder and its fencing token. It retries, because the lease can
/// expire before the lock is held.
fn hold_with_short_ttl<'a>(driver: &'a Driver, name: &str) -> (Actor<'a>, i64) {
    wait_for(name, || {
        let holder = driver.launch(format!("lock {name} {SHORT_TTL}"));
        let token = token(&holder.next_line())?;
        Some((holder, token))
    })
}

/// A holder keeps its lock for longer than the TTL. One success proves that, so a loss on a stalled machine is retried.
pub fn leases_are_renewed(pair: LanguagePair<'_>) {
    let name = pair.name("renewal");
    wait_for(&name, || {
        let (holder, _) = hold_with_short_ttl(pair.driver, &name);
        pair.store.sleep_by_server_clock(SHORT_TTL + 1);
        holder.send(&format!("write {name} kept"));
        let is_kept = holder.next_line() == "written";
        holder.send_and_expect("return", "ended");
        is_kept.then_some(())
    });
}

/// One process holds a lock, is a leader, runs a task and is registered. It is paused beyond its TTL, continues, and is
/// then killed.
pub fn pause_and_kill(
    pair @ LanguagePair {
        store,
        driver,
        rival,
    }: LanguagePair<'_>,
) {
    let name = pair.name("pause");
    let enqueue = |id: &str| {
        rival
            .launch(format!("enqueue {name} {id} x"))
            .expect("added")
    };
    let result = |id: &str| store.get(&format!("results/{name}/{id}"));

    // The driver's process takes task 1, the lock and the leadership, and registers its address, all with a short TTL.
    enqueue("1");
    let worker = driver.launch(format!("work {name} {SHORT_TTL}"));
    worker.expect("got 1 x");
    let (holder, lock_token) = hold_with_short_ttl(driver, &name);
    let leader = driver.launch(format!("campaign {name} own {SHORT_TTL}"));
    let leader_token = leader.wait_for_token();
    driver.launch(format!("register {name} own:1 {SHORT_TTL}"));
    let address_watcher = rival.launch(format!("discover {name}"));
    address_watcher.wait_until_it_sees("own:1");

    // The rival waits for the lock, the leadership and the task.
    let next_holder = rival.launch(format!("lock {name} {LONG_TTL}"));
    let next_leader = rival.launch(format!("campaign {name} rival {LONG_TTL}"));
    let next_worker = rival.launch(format!("work {name} {LONG_TTL}"));

    // Pause the driver until its leases expire. The rival takes over everything, with higher fencing tokens.
    driver.signal("STOP");
    assert!(next_holder.wait_for_token() > lock_token, "{name}");
    assert!(next_leader.wait_for_token() > leader_token, "{name}");
    next_worker.expect("got 1 x");
    address_watcher.resume_until_it_sees("");
    for successor in [&next_holder, &next_leader] {
        successor.send_and_expect(&format!("write {name} new"), "written");
    }

    // These commands wait in the pipe, so the resumed process writes before it notices the loss. It must be refused.
    for stale in [&holder, &leader] {
        stale.send(&format!("write {name} stale"));
    }
    worker.send("stale");
    driver.signal("CONT");
    for stale in [&holder, &leader] {
        stale.expect("refused");
        stale.send_and_expect("await", "lost");
        stale.send("return");
    }
    holder.expect("ended");

    // The key has version 2, so only the rival's two writes took effect. The resumed worker takes a new task, and the
    // address is registered again.
    assert_eq!(store.get(&name), Some(("new".to_owned(), 2)));
    next_holder.send_and_expect(&format!("write {name} kept"), "written");
    enqueue("2");
    worker.expect("got 2 x");
    assert_eq!(result("1"), None, "{name}: a stale worker completed a task");
    address_watcher.resume_until_it_sees("own:1");

    // The rival resigns each time that it is elected, until the driver's candidate is the leader again.
    next_leader.send("return");
    let leader_token = wait_for("the old leader is elected again", || {
        if next_leader.try_next_line().is_some() {
            next_leader.send("return");
        }
        token(&leader.try_next_line()?)
    });

    // Kill the driver. The rival becomes the leader and completes both tasks, each once, and the address disappears.
    driver.signal("KILL");
    assert!(next_leader.wait_for_token() > leader_token, "{name}");
    next_worker.send_and_expect("first", "got 2 x");
    next_worker.send("second");
    store.wait_for_keys(&format!("queues/{name}/"), 0);
    assert_eq!(result("1"), Some(("first".to_owned(), 1)), "{name}");
    assert_eq!(result("2"), Some(("second".to_owned(), 1)), "{name}");
    address_watcher.resume_until_it_sees("");
}

/// The server is killed, which breaks all watches. It stays down for longer than the short TTL, and returns.
pub fn outage(pairs: &[LanguagePair<'_>], server: &mut Server) {
    // For each language, start a config watcher, an idle worker, a lock holder with a waiter, a registration, and a
    // holder of a lock with a short TTL.
    let actors_by_name: Vec<_> = pairs
        .iter()
        .map(|pair @ LanguagePair { store, driver, .. }| {
            let name = pair.name("outage");
            let config_watcher = driver.launch(format!("config {name}"));
            config_watcher.wait_until_it_sees("");
            config_watcher.send("next");
            let worker = driver.launch(format!("work {name} {LONG_TTL}"));
            let holder = driver.launch(format!("lock {name} {LONG_TTL}"));
            holder.wait_for_token();
            let waiter = driver.launch(format!("lock {name} {LONG_TTL}"));
            store.wait_for_keys(&format!("locks/{name}/"), 2);
            driver.launch(format!("register {name} own:1 {SHORT_TTL}"));
            store.wait_for_keys(&format!("services/{name}/"), 1);
            let (short_ttl_holder, _) = hold_with_short_ttl(driver, &pair.name("brief"));
            (
                name,
                [config_watcher, worker, holder, waiter, short_ttl_holder],
            )
        })
        .collect();
    // etcd's Go client sends a lease's first renewal within half a second. If that gets no response within 5 s, the
    // client gives the lease up, however long its TTL is. So let that renewal complete before the kill.
    std::thread::sleep(std::time::Duration::from_secs(2));

    server.kill();
    for (_, [.., short_ttl_holder]) in &actors_by_name {
        // No server can report the loss, so the holder must notice it by its own clock.
        short_ttl_holder.send_and_expect("await", "lost");
    }
    server.restart();

    // Make changes that the recipes must notice. Then compact, so that they cannot just resume their watches.
    let store = StoreClient::connect(server.url());
    for (name, _) in &actors_by_name {
        store.put(&format!("config/{name}/a"), "1");
        store.put(&format!("queues/{name}/tasks/1"), "x");
    }
    store.compact();
    for (name, [config_watcher, worker, holder, waiter, _]) in &actors_by_name {
        config_watcher.wait_until_it_sees("a=1");
        worker.expect("got 1 x");
        holder.send_and_expect(&format!("write {name} kept"), "written");
        holder.send_and_expect("return", "ended");
        waiter.wait_for_token();
        // The restart renewed the registration's old lease. Revoke it, so that the key awaited below must be a new one.
        for old in store.list(&format!("services/{name}/")) {
            // The error is ignored, because the lease may have expired already.
            store.call(async |client| Ok(client.lease_revoke(old.lease()).await.is_ok()));
        }
    }
    for (name, _) in &actors_by_name {
        store.wait_for_keys(&format!("services/{name}/"), 1);
    }
}
