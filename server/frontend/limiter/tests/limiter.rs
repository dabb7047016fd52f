//! The limiter on a paused clock, so each wait is exact.

#![allow(clippy::unwrap_used)]

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use futures::{FutureExt, future::join_all, poll};
use limiter::{
    Demand, IDLE_TIMEOUT, Limiter, MAX_ACCOUNTS, Permit, Reason, Refusal, Rules, Subject, Usage,
};
use tokio::time::{Instant, advance, sleep};

fn limiter(text: &str) -> Limiter {
    let limiter = Limiter::default();
    limiter.set_rules(Rules::parse(text.as_bytes()).unwrap());
    limiter
}

fn user(name: &str) -> Subject {
    Subject::User(name.into())
}

/// A short call that adds `bytes` to a key.
async fn write(limiter: &Limiter, name: &str, key: &str, bytes: usize) -> Result<Permit, Refusal> {
    let has_prefix = |prefix: &[u8]| key.as_bytes().starts_with(prefix);
    let demand = Demand {
        client: limiter.client(user(name)),
        prefixes: limiter.prefixes(has_prefix),
        bytes,
        operations: 1,
        scanned_keys: 0,
        is_short: true,
        is_write: false,
        deadline: None,
        growth: &|prefix| if has_prefix(prefix) { bytes as u64 } else { 0 },
    };
    limiter.admit(demand).await
}

async fn call(limiter: &Limiter, name: &str) -> Result<Permit, Refusal> {
    write(limiter, name, "k", 0).await
}

fn usage(limiter: &Limiter, name: &str) -> Usage {
    limiter
        .usage()
        .into_iter()
        .find(|usage| usage.subject.name() == name)
        .unwrap()
}

fn refusal_reason(result: Result<impl Sized, Refusal>) -> Reason {
    result.err().unwrap().reason
}

#[test]
fn rules_parse_from_yaml_and_json_variants() {
    let yaml = "clients:\n  - name: a\n    bytesPerSecond: 2Mi\nfairShare:\n";
    let expected = Rules::parse(yaml.as_bytes()).unwrap();
    assert_ne!(
        expected,
        Rules::parse(yaml.replace("fairShare:", "").as_bytes()).unwrap()
    );
    for same in [
        format!("\u{feff}{}", yaml.replace('\n', "\r\n")),
        format!("---\n# Limits\n{}", yaml.replace("2Mi", "2 MiB")),
        r#"{"clients": [{"name": "a", "bytesPerSecond": 2097152}], "fairShare": {}}"#.to_owned(),
    ] {
        assert_eq!(
            Rules::parse(same.as_bytes()),
            Ok(expected.clone()),
            "{same}"
        );
    }
    for empty in ["", "\n", "# none yet\n", "{}", "clients:\nprefixes:\n"] {
        assert_eq!(
            Rules::parse(empty.as_bytes()),
            Ok(Rules::default()),
            "{empty:?}"
        );
    }
}

#[test]
fn invalid_file_is_refused_with_location() {
    for (text, expected_text) in [
        (
            "clients: [{name: a, requestPerSecond: 1}]",
            "requestsPerSecond",
        ),
        ("clients: [{watches: 1}]", "clients[0]: name is missing"),
        ("clients: [{name: 'a*b'}]", "only at its end"),
        (
            "clients: [{name: '*'}, {name: a}]",
            "clients[1]: \"a\" would never apply",
        ),
        ("clients: [{name: a, requestsPerSecond: 0}]", "leave it out"),
        (
            "clients: [{name: a, requestsPerSecond: -1}]",
            "leave it out",
        ),
        ("clients: [{name: a, burst: 5}]", "burst needs"),
        ("clients: [{name: a, bytesPerSecond: 0}]", "above 0"),
        ("clients: [{name: a, bytesPerSecond: much}]", "much"),
        (
            "clients: [{name: a, concurrentRequests: 0}]",
            "must be 1 to",
        ),
        ("clients: [{name: a, storedBytes: 5}]", "belong together"),
        ("clients: [{name: a, prefix: b}]", "belongs under prefixes"),
        ("prefixes: [{watches: 1}]", "prefix is missing"),
        (
            "prefixes: [{prefix: a, leases: 1}]",
            "only a rule under clients has leases",
        ),
        (
            "prefixes: [{prefix: a}, {prefix: a}]",
            "prefixes[1]: an earlier rule",
        ),
        ("fairShare: {seats: 0}", "fairShare.seats"),
        ("maxWaitSeconds: 61", "0 to 60"),
    ] {
        let error = Rules::parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(expected_text), "{text}: {error}");
    }

    let utf16 = Rules::parse(b"\xff\xfec\0").unwrap_err();
    assert!(utf16.to_string().contains("UTF-8"));
}

#[test]
fn unmatchable_rule_is_reported() {
    let find = |text: &str| Rules::parse(text.as_bytes()).unwrap().find_unmatchable();
    for (text, expected_text) in [
        ("prefixes: [{prefix: '/events/*'}]", "prefixes[0]: prefix"),
        ("prefixes: [{prefix: '/home/{user}/'}]", "as in /events/"),
        (
            "clients: [{name: a, storedBytes: 1, keyPrefix: '/{name}/'}]",
            "/home/{user}/",
        ),
        (
            "clients: [{name: a, storedBytes: 1, keyPrefix: '/${user}/'}]",
            "keyPrefix",
        ),
        ("clients: [{name: '10.0.0.1:2379'}]", "without a port"),
        ("clients: [{name: 10.0.0.0/33}]", "not an address"),
        ("clients: [{name: 10.0.0.1-10.0.0.9}]", "not an address"),
        ("clients: [{name: 'ann '}]", "space"),
        ("clients: [{name: '{user}'}]", "placeholder"),
        (
            "clients: [{name: 10.0.0.0/8}, {name: 10.1.0.0/16}]",
            "move it up",
        ),
    ] {
        assert!(find(text).unwrap().contains(expected_text), "{text}");
        assert_eq!(find(&text.replace("}]", ", literal: true}]")), None);
    }
    let valid = "clients: [{name: 10.1.2.3}, {name: 10.0.0.0/8}, {name: '11.*'}, {name: 'corp:a-b@c'}, \
                 {name: '*', storedBytes: 1, keyPrefix: '/home/{user}/'}]\nprefixes: [{prefix: ''}]";
    assert_eq!(find(valid), None);
}

#[test]
fn address_matches_network_in_any_notation() {
    let limiter = limiter(
        "clients: [{name: 10.0.0.0/8, leases: 0}, {name: '[2001:DB8:0::1]', leases: 0}, \
         {name: '::ffff:11.0.0.1', leases: 0}, {name: 'fd00::/8', leases: 0}]",
    );
    for (address, is_limited) in [
        ("10.2.3.4", true),
        ("2001:db8::1", true),
        ("11.0.0.1", true),
        ("fd12::1", true),
        ("11.0.0.2", false),
        ("2001:db8::2", false),
    ] {
        let account = limiter.client(Subject::Address(address.parse().ok()));
        assert_eq!(account.hold_lease().is_err(), is_limited, "{address}");
    }
}

#[test]
fn first_matching_rule_applies_except_to_root() {
    let rules =
        "clients: [{name: ci-1, watches: 1}, {name: ci-*, watches: 2}, {name: '*', watches: 3}]";
    let limiter = limiter(rules);
    for (name, limit) in [
        ("ci-1", Some(1.0)),
        ("ci-2", Some(2.0)),
        ("b", Some(3.0)),
        ("root", None),
    ] {
        limiter.client(user(name));
        let found = usage(&limiter, name).rule.limits().next();
        assert_eq!(found.map(|(_, limit)| limit), limit, "{name}");
    }
    let named = "clients: [{name: '*'}, {name: root, watches: 0}]";
    limiter.set_rules(Rules::parse(named.as_bytes()).unwrap());
    assert_eq!(
        refusal_reason(limiter.client(user("root")).hold_watch()),
        Reason::Watches(0)
    );
}

#[tokio::test(start_paused = true)]
async fn calls_above_rate_wait_then_get_retry_after() {
    let limiter =
        limiter("clients: [{name: '*', requestsPerSecond: 2, burst: 3}]\nmaxWaitSeconds: 2");
    let began = Instant::now();
    let timed = async || {
        let outcome = call(&limiter, "a").await.map(drop);
        (
            began.elapsed().as_millis(),
            outcome.map_err(|refusal| refusal.retry_after),
        )
    };

    // Each outcome: when the call ended in milliseconds, and the time to wait if it was refused.
    let outcomes = join_all((0..8).map(|_| timed())).await;
    let passed = [0, 0, 0, 500, 1000, 1500, 2000].map(|millis| (millis, Ok(())));
    assert_eq!(outcomes[..7], passed);
    // It is held back for a second, and can pass at 2.5 s.
    assert_eq!(outcomes[7], (1000, Err(Some(Duration::from_millis(1500)))));

    let used = usage(&limiter, "a");
    assert_eq!(
        (used.requests, used.delayed, used.refused, used.running),
        (7, 4, 1, 0)
    );
    assert!(call(&limiter, "b").now_or_never().unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn canceled_waiting_calls_return_their_tokens() {
    for rate in ["requestsPerSecond: 1", "bytesPerSecond: 100"] {
        let limiter = limiter(&format!("clients: [{{name: a, {rate}}}]"));
        let began = Instant::now();
        write(&limiter, "a", "k", 200).await.unwrap();
        for _ in 0..10 {
            assert!(write(&limiter, "a", "k", 200).now_or_never().is_none());
        }
        call(&limiter, "a").await.unwrap();
        assert_eq!(began.elapsed(), Duration::from_secs(1), "{rate}");
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_arrives_before_deadline() {
    let limiter = limiter("clients: [{name: a, requestsPerSecond: 1}]");
    call(&limiter, "a").await.unwrap();
    let deadline = Instant::now() + Duration::from_millis(500);
    let demand = Demand {
        client: limiter.client(user("a")),
        prefixes: Vec::new(),
        bytes: 0,
        operations: 1,
        scanned_keys: 0,
        is_short: true,
        is_write: false,
        deadline: Some(deadline),
        growth: &|_| 0,
    };
    assert_eq!(
        refusal_reason(limiter.admit(demand).await),
        Reason::Requests
    );
    assert!(Instant::now() < deadline);
}

#[tokio::test(start_paused = true)]
async fn later_calls_pay_for_a_large_response() {
    let limiter = limiter("clients: [{name: a, bytesPerSecond: 1000}]");
    let began = Instant::now();
    call(&limiter, "a").await.unwrap().finish(3000);
    call(&limiter, "a").await.unwrap().finish(9000);
    assert_eq!(began.elapsed(), Duration::from_secs(2));
    assert_eq!(refusal_reason(call(&limiter, "a").await), Reason::Bytes);
    limiter.client(user("a")).wait_to_send().await;
    assert_eq!(began.elapsed().as_secs(), 11);
    assert_eq!(usage(&limiter, "a").bytes, 12_000);
}

#[tokio::test(start_paused = true)]
async fn prefix_limit_spans_all_clients() {
    let limiter = limiter("prefixes: [{prefix: a/, concurrentRequests: 1}]");
    let first = write(&limiter, "x", "a/1", 0).await.unwrap();
    write(&limiter, "y", "b/1", 0).await.unwrap();
    let refusal = write(&limiter, "y", "a/2", 0).await.err().unwrap();
    assert_eq!(
        refusal.to_string(),
        "prefix \"a/\" is at its limit concurrentRequests"
    );
    let mut second = Box::pin(write(&limiter, "y", "a/2", 0));
    assert!(poll!(&mut second).is_pending());
    drop(first);
    second.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_per_client_are_bounded() {
    let limiter = limiter("clients: [{name: a, concurrentRequests: 1}]");
    let _running = call(&limiter, "a").await.unwrap();
    let large = || Box::pin(write(&limiter, "a", "k", 6 << 20));
    let mut waiting = [large(), large()];
    for call in &mut waiting {
        assert!(poll!(call).is_pending());
    }
    assert_eq!(
        refusal_reason(large().now_or_never().unwrap()),
        Reason::Waiting
    );
    drop(waiting);
    assert!(large().now_or_never().is_none());
}

/// Keeps `callers` calls of 10 ms running for a second. Returns how many ended.
async fn flood(limiter: &Limiter, name: &str, callers: usize) -> usize {
    let end = Instant::now() + Duration::from_secs(1);
    let caller = async || {
        let mut ended = 0;
        while Instant::now() < end {
            let _permit = call(limiter, name).await.unwrap();
            sleep(Duration::from_millis(10)).await;
            ended += usize::from(Instant::now() <= end);
        }
        ended
    };
    join_all((0..callers).map(|_| caller())).await.iter().sum()
}

#[tokio::test(start_paused = true)]
async fn seats_follow_weights_without_delaying_quiet_client() {
    let limiter = limiter("clients: [{name: large, weight: 3}]\nfairShare: {seats: 20}");
    assert_eq!(flood(&limiter, "small", 100).await, 10_000, "alone");
    let (quiet, small, large) = tokio::join!(
        flood(&limiter, "quiet", 1),
        flood(&limiter, "small", 300),
        flood(&limiter, "large", 50),
    );
    assert_eq!((quiet, usage(&limiter, "quiet").delayed), (100, 0));
    assert!((400..600).contains(&small), "{small}");
    assert!((1200..1700).contains(&large), "{large}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_return_their_seats() {
    let limiter = limiter("fairShare: {seats: 2}");
    call(&limiter, "other").await.unwrap();
    for _ in 0..3 {
        let admit_now = || call(&limiter, "a").now_or_never().unwrap().unwrap();
        let running = [admit_now(), admit_now()];
        let [mut granted, mut queued] = [(); 2].map(|()| Box::pin(call(&limiter, "a")));
        assert!(poll!(&mut queued).is_pending() && poll!(&mut granted).is_pending());
        drop(queued);
        drop(running);
        drop(granted);
    }
}

#[tokio::test(start_paused = true)]
async fn large_responses_take_more_seats() {
    let limiter = limiter("fairShare: {seats: 32}");
    call(&limiter, "other").await.unwrap();
    for _ in 0..20 {
        call(&limiter, "lists").await.unwrap().finish(1 << 20);
    }
    let _running = call(&limiter, "lists").await.unwrap();
    assert_eq!(refusal_reason(call(&limiter, "lists").await), Reason::Share);
}

#[tokio::test(start_paused = true)]
async fn fast_writes_take_more_seats_than_slow_ones() {
    let limiter = limiter("fairShare: {}");
    let put = || {
        limiter.admit(Demand {
            client: limiter.client(user("writer")),
            prefixes: Vec::new(),
            bytes: 100,
            operations: 1,
            scanned_keys: 0,
            is_short: true,
            is_write: true,
            deadline: None,
            growth: &|_| 0,
        })
    };
    // How long each write takes, and how many then run concurrently.
    for (micros, concurrent) in [(300, 4), (5000, 32), (1100, 8), (100_000, 32), (20, 4)] {
        for _ in 0..50 {
            let permit = put().await.unwrap();
            advance(Duration::from_micros(micros)).await;
            permit.finish(0);
        }
        call(&limiter, "other").await.unwrap();
        let running: Vec<_> = std::iter::from_fn(|| put().now_or_never()).collect();
        assert_eq!(running.len(), concurrent, "{micros} us");
    }
}

#[tokio::test(start_paused = true)]
async fn long_scans_and_transactions_run_one_at_a_time() {
    let limiter = limiter("fairShare: {}");
    for (operations, scanned_keys) in [(1, 100_000), (100, 0)] {
        call(&limiter, "other").await.unwrap();
        let long = || {
            limiter.admit(Demand {
                client: limiter.client(user("long")),
                prefixes: Vec::new(),
                bytes: 0,
                operations,
                scanned_keys,
                is_short: true,
                is_write: false,
                deadline: None,
                growth: &|_| 0,
            })
        };
        let _running = long().await.unwrap();
        assert_eq!(refusal_reason(long().await), Reason::Share);
        assert!(call(&limiter, "other").now_or_never().unwrap().is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn stored_bytes_track_changes_after_count() {
    let limiter = limiter("clients: [{name: '*', storedBytes: 100, keyPrefix: 'home/{user}/'}]");
    let stored = limiter.stored();
    let mut early = Box::pin(write(&limiter, "a", "home/a/1", 50));
    assert!(poll!(&mut early).is_pending());
    let (count, ()) = stored.begin_count(|| ((), 7)).await;
    assert_eq!(count.prefix(), b"home/a/");
    let change = |revision, key: &'static str, growth| (revision, key.as_bytes(), growth);
    stored.record(
        [
            change(7, "home/a/x", 40),
            change(8, "home/a/y", 20),
            change(8, "home/", 9),
        ]
        .into_iter(),
    );
    stored.finish_count(&count, 40);
    assert!(matches!(
        refusal_reason(early.await),
        Reason::Stored {
            used: 60,
            limit: 100,
            ..
        }
    ));

    let running = write(&limiter, "a", "home/a/1", 30).await.unwrap();
    assert!(write(&limiter, "a", "home/a/2", 30).await.is_err());
    write(&limiter, "a", "elsewhere", 500).await.unwrap();
    drop(running);
    write(&limiter, "a", "home/a/2", 30).await.unwrap();

    stored.reset();
    let (stale, ()) = stored.begin_count(|| ((), 9)).await;
    stored.reset();
    stored.finish_count(&stale, 1);
    assert_eq!(usage(&limiter, "a").stored_bytes, None);
    let (count, ()) = stored.begin_count(|| ((), 20)).await;
    stored.finish_count(&count, 5);
    assert_eq!(usage(&limiter, "a").stored_bytes, Some(5));
}

#[tokio::test(start_paused = true)]
async fn reloading_rules_keeps_usage() {
    let text = "clients: [{name: a, leases: 5000, requestsPerSecond: 0.1}]";
    let limiter = limiter(text);
    let account = limiter.client(user("a"));
    for id in 0..5000 {
        limiter.leases().insert(id, account.hold_lease().unwrap());
    }
    call(&limiter, "a").await.unwrap();
    limiter.set_rules(Rules::parse(text.as_bytes()).unwrap());
    assert_eq!(refusal_reason(call(&limiter, "a").await), Reason::Requests);
    assert_eq!(refusal_reason(account.hold_lease()), Reason::Leases(5000));
    for _ in 0..2 {
        limiter.leases().sweep(|id| id % 2 == 0);
    }
    assert_eq!(usage(&limiter, "a").leases, 2500);
    limiter.set_rules(Rules::default());
    assert!(call(&limiter, "a").now_or_never().unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn accounts_are_bounded_and_idle_ones_are_dropped() {
    let limiter = limiter("");
    let address = |n: usize| Subject::Address(Some(Ipv4Addr::from(n as u32).into()));
    let _watch = limiter.client(address(0)).hold_watch();
    for n in 0..MAX_ACCOUNTS {
        assert_eq!(*limiter.client(address(n)).subject(), address(n));
    }
    let [a, b] = [1, 2].map(|n| limiter.client(address(MAX_ACCOUNTS + n)));
    assert!(Arc::ptr_eq(&a, &b) && *a.subject() == Subject::Others);
    assert_eq!(*limiter.client(user("u")).subject(), user("u"));
    drop((a, b));
    advance(IDLE_TIMEOUT).await;
    limiter.drop_idle();
    assert_eq!(limiter.usage().len(), 1);
}
