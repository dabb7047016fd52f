//! The limiter on a paused clock, so each wait is exact.

#![allow(clippy::unwrap_used)]

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use budget::Client;
use futures::{FutureExt, future::join_all, poll};
use limiter::{
    AdmissionRequest, IDLE_TIMEOUT, Limiter, MAX_ACCOUNTS, Permit, Reason, Refusal, Rules, Subject,
    Usage,
};
use mvcc::{Growth, LiveSize};
use tokio::time::{Instant, advance, sleep};

fn limiter_with_rules(text: &str) -> Limiter {
    let limiter = Limiter::default();
    limiter.set_rules(Rules::parse(text.as_bytes()).unwrap());
    limiter
}

fn user(name: &str) -> Subject {
    Subject::User(name.into())
}

/// Requests admission for a user's call that has `bytes` and adds as many under `key`.
async fn admit_bytes(
    limiter: &Limiter,
    name: &str,
    key: &str,
    bytes: usize,
) -> Result<Permit, Refusal> {
    let has_prefix = |prefix: &[u8]| key.as_bytes().starts_with(prefix);
    let request = AdmissionRequest {
        client: limiter.client_account(user(name)),
        connection: Client::SERVER,
        prefixes: limiter.prefix_accounts(has_prefix),
        bytes,
        operations: 1,
        scanned_keys: 0,
        is_concurrency_limited: true,
        is_write: false,
        deadline: None,
        added_bytes_under: &|prefix| if has_prefix(prefix) { bytes as u64 } else { 0 },
    };
    limiter.admit(request).await
}

/// Requests admission for a user's call of zero bytes.
async fn admit_call(limiter: &Limiter, name: &str) -> Result<Permit, Refusal> {
    admit_bytes(limiter, name, "k", 0).await
}

fn usage_of(limiter: &Limiter, name: &str) -> Usage {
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
    // An empty `fairShare:` enables fair sharing, so it differs from a file without it.
    assert_ne!(
        expected,
        Rules::parse(yaml.replace("fairShare:", "").as_bytes()).unwrap()
    );
    // A byte order mark, CRLF, comments, other units and JSON all give the same rules.
    for equivalent in [
        format!("\u{feff}{}", yaml.replace('\n', "\r\n")),
        format!("---\n# Limits\n{}", yaml.replace("2Mi", "2 MiB")),
        yaml.replace("2Mi", "2.097152e+06"),
        r#"{"clients": [{"name": "a", "bytesPerSecond": 2097152}], "fairShare": {}}"#.to_owned(),
    ] {
        assert_eq!(
            Rules::parse(equivalent.as_bytes()),
            Ok(expected.clone()),
            "{equivalent}"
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
    // (content of the file, part of the expected error)
    for (text, expected_text) in [
        (
            "prefixes:\n- prefix: /a/\n  storedBytes:\n",
            "a limit is empty",
        ),
        ("clients: [{name: a, watches: null}]", "a limit is empty"),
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
        // All rows: (content of the file, part of the expected error)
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
        ("clients:\n- name: a*\u{a0}", "line 2 has a no-break space"),
        (
            "clients:\n- name: a\n  watches:\u{a0}1",
            "line 3 has a no-break space",
        ),
    ] {
        let error = Rules::parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(expected_text), "{text}: {error}");
    }

    let latin1 = Rules::parse(b"# \xe4").unwrap_err();
    assert!(latin1.to_string().contains("UTF-8"));
}

#[test]
fn unmatchable_rule_is_reported() {
    let find_problem = |text: &str| Rules::parse(text.as_bytes()).unwrap().find_unmatchable();
    // (content of the file, part of the expected report)
    for (text, expected_text) in [
        ("prefixes: [{prefix: '/events/*'}]", "prefixes[0]: prefix"),
        ("prefixes: [{prefix: '/home/{user}/'}]", "as in /events/"),
        ("prefixes: [{prefix: /events/\u{a0}}]", "no-break space"),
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
        assert!(
            find_problem(text).unwrap().contains(expected_text),
            "{text}"
        );
        // `literal: true` suppresses the report.
        assert_eq!(find_problem(&text.replace("}]", ", literal: true}]")), None);
    }
    let valid = "clients: [{name: 10.1.2.3}, {name: 10.0.0.0/8}, {name: '11.*'}, {name: 'corp:a-b@c'}, \
                 {name: '*', storedBytes: 1, keyPrefix: '/home/{user}/'}]\nprefixes: [{prefix: ''}]";
    assert_eq!(find_problem(valid), None);
}

#[test]
fn address_matches_network_in_any_notation() {
    // A matching rule allows no lease, so a refused lease shows that an address is matched.
    let limiter = limiter_with_rules(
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
        let account = limiter.client_account(Subject::Address(address.parse().ok()));
        assert_eq!(account.hold_lease().is_err(), is_limited, "{address}");
    }
}

#[test]
fn first_matching_rule_applies_except_to_root() {
    let rules =
        "clients: [{name: ci-1, watches: 1}, {name: ci-*, watches: 2}, {name: '*', watches: 3}]";
    let limiter = limiter_with_rules(rules);
    // (user, its limit of watches)
    for (name, limit) in [
        ("ci-1", Some(1.0)),
        ("ci-2", Some(2.0)),
        ("b", Some(3.0)),
        ("root", None),
    ] {
        limiter.client_account(user(name));
        let found = usage_of(&limiter, name).rule.limits().next();
        assert_eq!(found.map(|(_, limit)| limit), limit, "{name}");
    }
    // Only a rule named exactly "root" limits root.
    let named = "clients: [{name: '*'}, {name: root, watches: 0}]";
    limiter.set_rules(Rules::parse(named.as_bytes()).unwrap());
    assert_eq!(
        refusal_reason(limiter.client_account(user("root")).hold_watch()),
        Reason::Watches(0)
    );
}

#[tokio::test(start_paused = true)]
async fn calls_above_rate_wait_then_get_retry_after() {
    let limiter = limiter_with_rules(
        "clients: [{name: '*', requestsPerSecond: 2, burst: 3}]\nmaxWaitSeconds: 2",
    );
    let began = Instant::now();
    let timed_call = async || {
        let outcome = admit_call(&limiter, "a").await.map(drop);
        (
            began.elapsed().as_millis(),
            outcome.map_err(|refusal| refusal.retry_after),
        )
    };

    // Each outcome: when the call ended in milliseconds, and the time to wait if it was refused.
    let outcomes = join_all((0..8).map(|_| timed_call())).await;
    // The burst of 3 passes at once, then one call every 500 ms, up to the maximum wait of 2 s.
    let passed = [0, 0, 0, 500, 1000, 1500, 2000].map(|millis| (millis, Ok(())));
    assert_eq!(outcomes[..7], passed);
    // The eighth call could pass only at 2.5 s. Its refusal is delayed for 1 s, which leaves 1.5 s to wait.
    assert_eq!(outcomes[7], (1000, Err(Some(Duration::from_millis(1500)))));

    let usage = usage_of(&limiter, "a");
    assert_eq!(usage.requests, 7);
    assert_eq!(usage.delayed, 4);
    assert_eq!(usage.refused, 1);
    assert_eq!(usage.running, 0);
    // Another client has its own bucket.
    assert!(admit_call(&limiter, "b").now_or_never().unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn canceled_waiting_calls_return_their_tokens() {
    for rate in ["requestsPerSecond: 1", "bytesPerSecond: 100"] {
        let limiter = limiter_with_rules(&format!("clients: [{{name: a, {rate}}}]"));
        let began = Instant::now();
        // After the burst, the first call leaves a wait of one second at either rate. The next ten are canceled.
        admit_bytes(&limiter, "a", "k", 200).await.unwrap();
        for _ in 0..10 {
            assert!(
                admit_bytes(&limiter, "a", "k", 200)
                    .now_or_never()
                    .is_none()
            );
        }
        // So the last call waits only for the first.
        admit_call(&limiter, "a").await.unwrap();
        assert_eq!(began.elapsed(), Duration::from_secs(1), "{rate}");
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_arrives_before_deadline() {
    let limiter = limiter_with_rules("clients: [{name: a, requestsPerSecond: 1}]");
    admit_call(&limiter, "a").await.unwrap();
    // The next token comes after 1 s, which is later than this call's deadline.
    let deadline = Instant::now() + Duration::from_millis(500);
    let request = AdmissionRequest {
        client: limiter.client_account(user("a")),
        connection: Client::SERVER,
        prefixes: Vec::new(),
        bytes: 0,
        operations: 1,
        scanned_keys: 0,
        is_concurrency_limited: true,
        is_write: false,
        deadline: Some(deadline),
        added_bytes_under: &|_| 0,
    };
    assert_eq!(
        refusal_reason(limiter.admit(request).await),
        Reason::Requests
    );
    assert!(Instant::now() < deadline);
}

#[tokio::test(start_paused = true)]
async fn later_calls_pay_for_a_large_response() {
    let limiter = limiter_with_rules("clients: [{name: a, bytesPerSecond: 1000}]");
    let began = Instant::now();
    // The bucket starts with 1000 bytes. A response of 3000 leaves a debt of 2 s, which the second call waits for.
    admit_call(&limiter, "a").await.unwrap().finish(3000);
    admit_call(&limiter, "a").await.unwrap().finish(9000);
    assert_eq!(began.elapsed(), Duration::from_secs(2));
    // The debt of 9 s is above the maximum wait, so a call is refused. A stream waits until it is repaid.
    assert_eq!(
        refusal_reason(admit_call(&limiter, "a").await),
        Reason::Bytes
    );
    limiter.client_account(user("a")).wait_to_send().await;
    assert_eq!(began.elapsed().as_secs(), 11);
    assert_eq!(usage_of(&limiter, "a").bytes, 12_000);
}

#[tokio::test(start_paused = true)]
async fn prefix_limit_spans_all_clients() {
    let limiter = limiter_with_rules("prefixes: [{prefix: a/, concurrentRequests: 1}]");
    // Client x takes the only permit of `a/`. Client y can use other keys, but is refused under `a/`.
    let first = admit_bytes(&limiter, "x", "a/1", 0).await.unwrap();
    admit_bytes(&limiter, "y", "b/1", 0).await.unwrap();
    let refusal = admit_bytes(&limiter, "y", "a/2", 0).await.err().unwrap();
    assert_eq!(
        refusal.to_string(),
        "prefix \"a/\" is at its limit concurrentRequests"
    );
    // A waiting call gets the permit when it is released.
    let mut second = Box::pin(admit_bytes(&limiter, "y", "a/2", 0));
    assert!(poll!(&mut second).is_pending());
    drop(first);
    second.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_per_client_are_bounded() {
    let limiter = limiter_with_rules("clients: [{name: a, concurrentRequests: 1}]");
    let _running = admit_call(&limiter, "a").await.unwrap();
    // A client's waiting calls may hold 16 MiB, so two calls of 6 MiB can wait and a third is refused.
    let large_call = || Box::pin(admit_bytes(&limiter, "a", "k", 6 << 20));
    let mut waiting = [large_call(), large_call()];
    for waiting_call in &mut waiting {
        assert!(poll!(waiting_call).is_pending());
    }
    assert_eq!(
        refusal_reason(large_call().now_or_never().unwrap()),
        Reason::TooManyWaiting
    );
    drop(waiting);
    assert!(large_call().now_or_never().is_none());
}

/// Runs calls of 10 ms from `callers` concurrent tasks for one second. Returns how many finished within it.
async fn flood(limiter: &Limiter, name: &str, callers: usize) -> usize {
    let end = Instant::now() + Duration::from_secs(1);
    let caller = async || {
        let mut finished = 0;
        while Instant::now() < end {
            let _permit = admit_call(limiter, name).await.unwrap();
            sleep(Duration::from_millis(10)).await;
            finished += usize::from(Instant::now() <= end);
        }
        finished
    };
    join_all((0..callers).map(|_| caller())).await.iter().sum()
}

#[tokio::test(start_paused = true)]
async fn seats_follow_weights_without_delaying_quiet_client() {
    let limiter = limiter_with_rules("clients: [{name: large, weight: 3}]\nfairShare: {seats: 20}");
    // A lone client is not limited: each of its 100 callers finishes 100 calls.
    assert_eq!(flood(&limiter, "small", 100).await, 10_000, "alone");
    let (quiet, small, large) = tokio::join!(
        flood(&limiter, "quiet", 1),
        flood(&limiter, "small", 300),
        flood(&limiter, "large", 50),
    );
    // The quiet client never waits. The other two share the remaining seats about 1 to 3, by their weights.
    assert_eq!((quiet, usage_of(&limiter, "quiet").delayed), (100, 0));
    assert!((400..600).contains(&small), "{small}");
    assert!((1200..1700).contains(&large), "{large}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_calls_return_their_seats() {
    let limiter = limiter_with_rules("fairShare: {seats: 2}");
    // Seats are limited only while clients contend, so let another client call first.
    admit_call(&limiter, "other").await.unwrap();
    // Each round would fail to admit its two calls at once if the previous round had leaked a seat.
    for _ in 0..3 {
        let admit_now = || admit_call(&limiter, "a").now_or_never().unwrap().unwrap();
        let running = [admit_now(), admit_now()];
        let [mut granted, mut queued] = [(); 2].map(|()| Box::pin(admit_call(&limiter, "a")));
        assert!(poll!(&mut queued).is_pending() && poll!(&mut granted).is_pending());
        // Cancel one call while it is queued, and the other after it was granted a seat.
        drop(queued);
        drop(running);
        drop(granted);
    }
}

#[tokio::test(start_paused = true)]
async fn large_responses_take_more_seats() {
    let limiter = limiter_with_rules("fairShare: {seats: 32}");
    // Seats are limited only while clients contend, so let another client call first.
    admit_call(&limiter, "other").await.unwrap();
    // After many responses of 1 MiB, one call of this client takes all 32 seats.
    for _ in 0..20 {
        admit_call(&limiter, "lists").await.unwrap().finish(1 << 20);
    }
    let _running = admit_call(&limiter, "lists").await.unwrap();
    assert_eq!(
        refusal_reason(admit_call(&limiter, "lists").await),
        Reason::FairShare
    );
}

#[tokio::test(start_paused = true)]
async fn fast_writes_take_more_seats_than_slow_ones() {
    let limiter = limiter_with_rules("fairShare: {}");
    let put = || {
        limiter.admit(AdmissionRequest {
            client: limiter.client_account(user("writer")),
            connection: Client::SERVER,
            prefixes: Vec::new(),
            bytes: 100,
            operations: 1,
            scanned_keys: 0,
            is_concurrency_limited: true,
            is_write: true,
            deadline: None,
            added_bytes_under: &|_| 0,
        })
    };
    // (duration of each write, how many fit into 32 seats). A write takes 4 ms / duration seats, from 1 to 8.
    for (micros, concurrent) in [(300, 4), (5000, 32), (1100, 8), (100_000, 32), (20, 4)] {
        // Let the moving average of the write time settle.
        for _ in 0..50 {
            let permit = put().await.unwrap();
            advance(Duration::from_micros(micros)).await;
            permit.finish(0);
        }
        // A call of another client makes the limit of seats apply. Then admit writes until one has to wait.
        admit_call(&limiter, "other").await.unwrap();
        let running: Vec<_> = std::iter::from_fn(|| put().now_or_never()).collect();
        assert_eq!(running.len(), concurrent, "{micros} us");
    }
}

#[tokio::test(start_paused = true)]
async fn long_scans_and_transactions_run_one_at_a_time() {
    let limiter = limiter_with_rules("fairShare: {}");
    // Either call needs more than half of the default 32 seats. The client "other" makes the limit apply.
    for (operations, scanned_keys) in [(1, 100_000), (100, 0)] {
        admit_call(&limiter, "other").await.unwrap();
        let admit_long_call = || {
            limiter.admit(AdmissionRequest {
                client: limiter.client_account(user("long")),
                connection: Client::SERVER,
                prefixes: Vec::new(),
                bytes: 0,
                operations,
                scanned_keys,
                is_concurrency_limited: true,
                is_write: false,
                deadline: None,
                added_bytes_under: &|_| 0,
            })
        };
        let _running = admit_long_call().await.unwrap();
        assert_eq!(refusal_reason(admit_long_call().await), Reason::FairShare);
        assert!(
            admit_call(&limiter, "other")
                .now_or_never()
                .unwrap()
                .is_ok()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn stored_bytes_track_changes_after_count() {
    let limiter =
        limiter_with_rules("clients: [{name: '*', storedBytes: 100, keyPrefix: 'home/{user}/'}]");
    let storage_usage = limiter.storage_usage();
    // A write of 50 bytes waits until the prefix is scanned, at revision 7.
    let mut early_write = Box::pin(admit_bytes(&limiter, "a", "home/a/1", 50));
    assert!(poll!(&mut early_write).is_pending());
    let (scan, ()) = storage_usage.begin_scan(|| ((), 7)).await;
    assert_eq!(scan.prefix(), b"home/a/");
    let change = |revision, key: &'static str, stored_bytes| Growth {
        revision,
        key: key.as_bytes(),
        stored_bytes,
        ..Growth::default()
    };
    let found = |stored_bytes| LiveSize {
        stored_bytes,
        ..LiveSize::default()
    };
    // Only the second change counts: the first is included in the scan, and the third is outside the prefix.
    storage_usage.record(
        [
            change(7, "home/a/x", 40),
            change(8, "home/a/y", 20),
            change(8, "home/", 9),
        ]
        .into_iter(),
    );
    // The scan finds 40 bytes. With the 20 recorded ones, the waiting write would exceed the limit.
    storage_usage.finish_scan(&scan, found(40));
    assert!(matches!(
        refusal_reason(early_write.await),
        Reason::StoredBytes {
            used: 60,
            limit: 100,
            ..
        }
    ));

    // A running write reserves its 30 bytes, so a second one fits only after it. Other keys are not limited.
    let running = admit_bytes(&limiter, "a", "home/a/1", 30).await.unwrap();
    assert!(admit_bytes(&limiter, "a", "home/a/2", 30).await.is_err());
    admit_bytes(&limiter, "a", "elsewhere", 500).await.unwrap();
    drop(running);
    admit_bytes(&limiter, "a", "home/a/2", 30).await.unwrap();

    // The first reset requests a scan. A second reset makes that scan stale, so only the scan after it counts.
    storage_usage.reset();
    let (stale, ()) = storage_usage.begin_scan(|| ((), 9)).await;
    storage_usage.reset();
    storage_usage.finish_scan(&stale, found(1));
    assert_eq!(usage_of(&limiter, "a").stored_bytes, None);
    let (scan, ()) = storage_usage.begin_scan(|| ((), 20)).await;
    storage_usage.finish_scan(&scan, found(5));
    assert_eq!(usage_of(&limiter, "a").stored_bytes, Some(5));
}

#[tokio::test(start_paused = true)]
async fn reloading_rules_keeps_usage() {
    let text = "clients: [{name: a, leases: 5000, requestsPerSecond: 0.1}]";
    let limiter = limiter_with_rules(text);
    let account = limiter.client_account(user("a"));
    // Use up the leases and the request rate. Reloading the same rules must reset neither.
    for id in 0..5000 {
        limiter.leases().insert(id, account.hold_lease().unwrap());
    }
    admit_call(&limiter, "a").await.unwrap();
    limiter.set_rules(Rules::parse(text.as_bytes()).unwrap());
    assert_eq!(
        refusal_reason(admit_call(&limiter, "a").await),
        Reason::Requests
    );
    assert_eq!(refusal_reason(account.hold_lease()), Reason::Leases(5000));
    // Leases with odd IDs have ended. One sweep checks 4096 leases, so two sweeps cover all.
    for _ in 0..2 {
        limiter.leases().sweep(|id| id % 2 == 0);
    }
    assert_eq!(usage_of(&limiter, "a").leases, 2500);
    // Removing the rules lifts the limit at once.
    limiter.set_rules(Rules::default());
    assert!(admit_call(&limiter, "a").now_or_never().unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn accounts_are_bounded_and_idle_ones_are_dropped() {
    let limiter = limiter_with_rules("");
    let address = |n: usize| Subject::Address(Some(Ipv4Addr::from(n as u32).into()));
    let _watch = limiter.client_account(address(0)).hold_watch();
    for n in 0..MAX_ACCOUNTS {
        assert_eq!(*limiter.client_account(address(n)).subject(), address(n));
    }
    // Further addresses share one account. Users have their own maximum.
    let [a, b] = [1, 2].map(|n| limiter.client_account(address(MAX_ACCOUNTS + n)));
    assert!(Arc::ptr_eq(&a, &b) && *a.subject() == Subject::Others);
    assert_eq!(*limiter.client_account(user("u")).subject(), user("u"));
    drop((a, b));
    // After the idle timeout, only the account that holds a watcher remains.
    advance(IDLE_TIMEOUT).await;
    limiter.drop_idle();
    assert_eq!(limiter.usage().len(), 1);
}
