//! The recipes when leases expire, processes are paused or killed, and the server is down.

use e2e::Server;

use super::{
    LONG_TTL, Pair, SHORT_TTL,
    driver::{Actor, Driver, token},
    store::{Store, wait_for},
};

/// Takes a lock with the short TTL. It retries, because the lease can expire before the lock is held.
fn hold_briefly<'a>(driver: &'a Driver, name: &str) -> (Actor<'a>, i64) {
    wait_for(name, || {
        let holder = driver.actor(format!("lock {name} {SHORT_TTL}"));
        let token = token(&holder.line())?;
        Some((holder, token))
    })
}

/// A holder keeps its lock for longer than the TTL. One success shows that, so a stalled machine only causes a retry.
pub fn leases_are_renewed(pair: Pair<'_>) {
    let name = pair.name("renewal");
    wait_for(&name, || {
        let (holder, _) = hold_briefly(pair.driver, &name);
        pair.store.outlive_lease(SHORT_TTL + 1);
        holder.send(&format!("write {name} kept"));
        let is_kept = holder.line() == "written";
        holder.send_expect("return", "ended");
        is_kept.then_some(())
    });
}

/// One process holds a lock, is a leader, runs a task and is registered. It is paused beyond its TTL, continues, and is
/// then killed.
pub fn pause_and_kill(
    pair @ Pair {
        store,
        driver,
        rival,
    }: Pair<'_>,
) {
    let name = pair.name("pause");
    let enqueue = |id: &str| {
        rival
            .actor(format!("enqueue {name} {id} x"))
            .expect("added")
    };
    let result = |id: &str| store.get(&format!("results/{name}/{id}"));

    enqueue("1");
    let worker = driver.actor(format!("work {name} {SHORT_TTL}"));
    worker.expect("got 1 x");
    let (holder, lock_token) = hold_briefly(driver, &name);
    let leader = driver.actor(format!("campaign {name} own {SHORT_TTL}"));
    let term = leader.wait_held();
    driver.actor(format!("register {name} own:1 {SHORT_TTL}"));
    let addresses = rival.actor(format!("discover {name}"));
    addresses.wait_for_state("own:1");

    let next_holder = rival.actor(format!("lock {name} {LONG_TTL}"));
    let next_leader = rival.actor(format!("campaign {name} rival {LONG_TTL}"));
    let next_worker = rival.actor(format!("work {name} {LONG_TTL}"));

    driver.signal("STOP");
    assert!(next_holder.wait_held() > lock_token, "{name}");
    assert!(next_leader.wait_held() > term, "{name}");
    next_worker.expect("got 1 x");
    addresses.wait_for_next_state("");
    for successor in [&next_holder, &next_leader] {
        successor.send_expect(&format!("write {name} new"), "written");
    }

    // These orders wait in the pipe, so the process writes before it can notice the loss.
    for stale in [&holder, &leader] {
        stale.send(&format!("write {name} stale"));
    }
    worker.send("stale");
    driver.signal("CONT");
    for stale in [&holder, &leader] {
        stale.expect("refused");
        stale.send_expect("await", "lost");
        stale.send("return");
    }
    holder.expect("ended");

    assert_eq!(store.get(&name), Some(("new".to_owned(), 2)));
    next_holder.send_expect(&format!("write {name} kept"), "written");
    enqueue("2");
    worker.expect("got 2 x");
    assert_eq!(result("1"), None, "{name}: a stale worker completed a task");
    addresses.wait_for_next_state("own:1");

    next_leader.send("return");
    let term = wait_for("the old leader is elected again", || {
        if next_leader.poll().is_some() {
            next_leader.send("return");
        }
        token(&leader.poll()?)
    });

    driver.signal("KILL");
    assert!(next_leader.wait_held() > term, "{name}");
    next_worker.send_expect("first", "got 2 x");
    next_worker.send("second");
    store.wait_for_keys(&format!("queues/{name}/"), 0);
    assert_eq!(result("1"), Some(("first".to_owned(), 1)), "{name}");
    assert_eq!(result("2"), Some(("second".to_owned(), 1)), "{name}");
    addresses.wait_for_next_state("");
}

/// The server is killed, which breaks all watches. It stays down for longer than the short TTL, and returns.
pub fn outage(pairs: &[Pair<'_>], server: &mut Server) {
    let prepared: Vec<_> = pairs
        .iter()
        .map(|pair @ Pair { store, driver, .. }| {
            let name = pair.name("outage");
            let follower = driver.actor(format!("config {name}"));
            follower.wait_for_state("");
            follower.send("next");
            let worker = driver.actor(format!("work {name} {LONG_TTL}"));
            let holder = driver.actor(format!("lock {name} {LONG_TTL}"));
            holder.wait_held();
            let waiter = driver.actor(format!("lock {name} {LONG_TTL}"));
            store.wait_for_keys(&format!("locks/{name}/"), 2);
            driver.actor(format!("register {name} own:1 {SHORT_TTL}"));
            store.wait_for_keys(&format!("services/{name}/"), 1);
            let (brief, _) = hold_briefly(driver, &pair.name("brief"));
            (name, [follower, worker, holder, waiter, brief])
        })
        .collect();
    // etcd's Go client sends a lease's first renewal within half a second. If that gets no response within 5 s, the
    // client gives the lease up, however long its TTL is.
    std::thread::sleep(std::time::Duration::from_secs(2));

    server.kill();
    for (_, [.., brief]) in &prepared {
        // No server can report the loss, so the holder must notice it by its own clock.
        brief.send_expect("await", "lost");
    }
    server.restart();

    let store = Store::connect(server.url());
    for (name, _) in &prepared {
        store.put(&format!("config/{name}/a"), "1");
        store.put(&format!("queues/{name}/tasks/1"), "x");
    }
    store.compact();
    for (name, [follower, worker, holder, waiter, _]) in &prepared {
        follower.wait_for_state("a=1");
        worker.expect("got 1 x");
        holder.send_expect(&format!("write {name} kept"), "written");
        holder.send_expect("return", "ended");
        waiter.wait_held();
        // The restart has renewed the old lease. Its revocation makes sure that the next key is a new registration.
        for old in store.list(&format!("services/{name}/")) {
            // The lease may be gone already.
            store.call(async |client| Ok(client.lease_revoke(old.lease()).await.is_ok()));
        }
    }
    for (name, _) in &prepared {
        store.wait_for_keys(&format!("services/{name}/"), 1);
    }
}
