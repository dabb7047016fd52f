//! The work queue: retries, dead letters, fencing, and eight agents while agents and leaders are killed.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread::{self, sleep},
    time::Duration,
};

use e2e::{Kind, Member, Server, client, setting};
use etcd_client::EventType;
use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    faults::StopOnDrop,
    harness::{field_of_each, finish_call, on_etcd_and_cairn, wait_until},
    stdio::StdioSession,
    store::StoreClient,
};

#[test]
fn failed_job_is_retried_and_then_a_dead_letter() {
    on_etcd_and_cairn(&[], |fixture| {
        let mcp = &fixture.mcp;
        let add = json!({"queue": "q", "id": "a", "payload": "p", "max_attempts": 2});
        let take = |wait: i64| {
            mcp.expect_success(
                "take_job",
                json!({"queue": "q", "holder": "w", "wait_seconds": wait}),
            )
        };
        let waiting = mcp.begin_call(
            "take_job",
            json!({"queue": "q", "holder": "w", "wait_seconds": 60}),
        );
        assert_eq!(mcp.expect_success("add_job", add.clone())["added"], true);
        assert_eq!(mcp.expect_success("add_job", add.clone())["added"], false);
        let first = finish_call(waiting).unwrap()["job"].clone();
        assert_eq!(take(0), json!({"open_jobs": 1}));
        mcp.expect_error(
            "invalid_argument",
            "release",
            json!({"handle": first["handle"]}),
        );
        let fence = json!({"name": "q/taken/a", "job": true, "token": first["token"]});
        let write = |key| json!({"key": key, "value": "v", "if_revision": 0, "fence": fence});
        mcp.expect_success("write", write("in time"));

        // A failure can be repeated, and its handle completes nothing any more.
        let fail = json!({"handle": first["handle"], "error": "boom", "retry_after_seconds": 1});
        for _ in 0..2 {
            assert_eq!(
                mcp.expect_success("fail_job", fail.clone())["state"],
                "open"
            );
        }
        let second = take(60)["job"].clone();
        assert_eq!(
            (&second["attempt"], &second["last_error"]),
            (&json!(2), &json!("boom"))
        );
        assert!(second["token"].as_i64() > first["token"].as_i64());
        mcp.expect_error("lost", "complete_job", json!({"handle": first["handle"]}));
        mcp.expect_error("fenced", "write", write("late"));
        mcp.expect_error(
            "invalid_argument",
            "complete_job",
            json!({"handle": second["handle"], "output": "r"}),
        );
        let fail = json!({"handle": second["handle"], "error": "again"});
        assert_eq!(mcp.expect_success("fail_job", fail)["state"], "dead");
        assert_eq!(take(0), json!({"open_jobs": 0}));

        // The dead letter is queued again, completed once, and then not added again.
        assert_eq!(mcp.expect_success("add_job", add.clone())["added"], true);
        let complete = json!({"handle": take(0)["job"]["handle"], "result": "r"});
        for _ in 0..2 {
            assert_eq!(
                mcp.expect_success("complete_job", complete.clone())["state"],
                "done"
            );
        }
        assert_eq!(
            mcp.expect_success("add_job", add),
            json!({"id": "a", "added": false, "state": "done"})
        );
        let listed = mcp.expect_success("list", json!({"space": "jobs"}));
        assert_eq!(
            field_of_each(&listed["entries"], "key"),
            json!(["q/done/a"])
        );
        assert_eq!(fixture.store.leases(), [0; 0]);
    });
}

#[test]
fn idempotency_key_repeats_an_answer_and_leaves_the_order() {
    on_etcd_and_cairn(&[], |fixture| {
        let mcp = &fixture.mcp;
        let job = |payload, key| json!({"queue": "q", "payload": payload, "idempotency_key": key});
        let first = mcp.expect_success("add_job", job("first", "zzzz-1234"));
        mcp.expect_success("add_job", job("second", "a"));
        let taken =
            mcp.expect_success("take_job", json!({"queue": "q", "holder": "w"}))["job"].take();
        assert_eq!(taken["id"], first["id"]);
        let add_again = || {
            mcp.expect_success(
                "add_job",
                json!({"queue": "q", "payload": "p", "id": first["id"], "idempotency_key": "b"}),
            )
        };
        assert_eq!(add_again()["added"], false);
        mcp.expect_success(
            "fail_job",
            json!({"handle": taken["handle"], "error": "e", "retry": false}),
        );

        assert_eq!(
            mcp.expect_success("add_job", job("first", "zzzz-1234")),
            first
        );
        assert_eq!(add_again()["added"], false);
        mcp.expect_error(
            "idempotency_key_reused",
            "add_job",
            job("third", "zzzz-1234"),
        );
        assert_eq!(
            ["open", "dead"].map(|state| fixture.store.list(&format!("mcp/jobs/q/{state}/")).len()),
            [1, 1]
        );
    });
}

#[test]
fn calls_on_a_compacted_store_leave_no_watcher() {
    on_etcd_and_cairn(&[], |fixture| {
        let (mcp, store) = (&fixture.mcp, &fixture.store);
        store.compact(store.put(&["k"], b"v", 0));
        mcp.expect_success("add_job", json!({"queue": "q", "payload": "p"}));
        mcp.expect_success("take_job", json!({"queue": "q", "holder": "w"}));
        mcp.expect_success("history", json!({}));
        store.wait_for_watchers(0);
    });
}

#[test]
fn finished_jobs_never_run_again_and_expire() {
    on_etcd_and_cairn(&["--keep-jobs=2"], |fixture| {
        let (mcp, store) = (&fixture.mcp, &fixture.store);
        let take =
            || mcp.expect_success("take_job", json!({"queue": "q", "holder": "w"}))["job"].take();
        let done = || {
            field_of_each(
                &mcp.expect_success("list", json!({"space": "jobs", "prefix": "q/done/"}))["entries"],
                "key",
            )
        };
        store.put(
            &["mcp/jobs/q/done/old", "mcp/jobs/q/open/old"],
            br#"{"finished_ms": 1}"#,
            0,
        );
        store.put(&["mcp/jobs/q/done/undated"], b"{}", 0);
        store.put(
            &["mcp/jobs/idle/done/a", "mcp/jobs/idle/dead/b"],
            br#"{"finished_ms": 1, "expires_ms": 1}"#,
            0,
        );
        let recent = json!({"finished_ms": e2e::availability::unix_millis(), "expires_ms": 1});
        store.put(&["mcp/jobs/idle/done/d"], recent.to_string().as_bytes(), 0);
        store.put(&["mcp/jobs/idle/done/c"], br#"{"finished_ms": 1}"#, 0);
        for (id, kept) in [("c", "c"), ("b", "b c"), ("a", "a b")] {
            mcp.expect_success("add_job", json!({"queue": "q", "id": id, "payload": "p"}));
            mcp.expect_success("complete_job", json!({"handle": take()["handle"]}));
            let kept: Value = kept
                .split(' ')
                .chain(["undated"])
                .map(|id| format!("q/done/{id}"))
                .collect();
            wait_until("the sweep", || done() == kept);
        }

        wait_until("the sweep of the idle queue", || {
            let listed = mcp.expect_success("list", json!({"space": "jobs", "prefix": "idle/"}));
            field_of_each(&listed["entries"], "key")
                == json!(["idle/dead/b", "idle/done/c", "idle/done/d"])
        });

        // As after an undo, before a job is taken and while it runs.
        store.put(&["mcp/jobs/q/open/a", "mcp/jobs/q/open/x"], b"{}", 0);
        let taken = take();
        assert_eq!(taken["id"], "x");
        store.put(&["mcp/jobs/q/done/x"], b"{}", 0);
        mcp.expect_error("lost", "complete_job", json!({"handle": taken["handle"]}));
    });
}

#[test]
fn jobs_of_other_clients_and_of_dead_workers_block_no_queue() {
    on_etcd_and_cairn(&[], |fixture| {
        // The layout is that of the manual.
        let put = |id: &str, value: &str| {
            fixture
                .store
                .put(&[&format!("mcp/jobs/q/open/{id}")], value.as_bytes(), 0)
        };
        put("1", "no JSON");
        put(
            "2",
            r#"{"payload": "kills its worker", "max_attempts": 1, "priority": 7}"#,
        );
        let take = json!({"queue": "q", "holder": "w", "ttl_seconds": 2});
        let abandoned = fixture.mcp.expect_success("take_job", take.clone())["job"].clone();
        assert_eq!(abandoned["payload"], "kills its worker");

        wait_until("the queue is empty", || {
            fixture.mcp.expect_success("take_job", take.clone()) == json!({"open_jobs": 0})
        });
        fixture.mcp.expect_error(
            "lost",
            "complete_job",
            json!({"handle": abandoned["handle"]}),
        );
        let dead: Vec<_> = fixture
            .store
            .list("mcp/jobs/q/dead/")
            .iter()
            .map(|kv| kv.value_str().unwrap().to_owned())
            .collect();
        assert!(
            dead[0].contains("not the JSON of a job")
                && dead[1].contains("expired")
                && dead[1].contains("priority"),
            "{dead:?}"
        );
    });
}

/// The jobs whose completion an agent has seen confirmed, each with the token of its attempt.
type Completions = Mutex<Vec<(String, i64)>>;

/// Takes and completes jobs over stdio. At random its process is killed, or it pauses until its job has expired.
fn work(endpoints: &str, seed: u64, completions: &Completions, is_over: &AtomicBool) {
    let mut rng = StdRng::seed_from_u64(seed);
    let start =
        || StdioSession::with_arguments(&["mcp", "--endpoints", endpoints, "--command-timeout=2s"]);
    let mut session = start();
    let take = json!({"queue": "q", "holder": format!("agent-{seed}"), "ttl_seconds": 2, "wait_seconds": 1});
    while !is_over.load(SeqCst) {
        let taken = session.call_tool("take_job", &take);
        let Some(job) = taken.ok().and_then(|answer| answer.get("job").cloned()) else {
            continue;
        };

        let complete = json!({"handle": job["handle"], "result": job["token"].to_string()});
        match rng.random_range(0..16) {
            0 => {
                session = start();
                continue;
            }
            // The process dies with its call on the way. A new one repeats the call.
            1 => {
                session.begin_tool("complete_job", &complete);
                sleep(Duration::from_millis(rng.random_range(0..4)));
                session = start();
            }
            2 => sleep(Duration::from_secs(3)),
            _ => sleep(Duration::from_millis(rng.random_range(0..200))),
        }
        loop {
            match session.call_tool("complete_job", &complete) {
                Ok(_) => completions.lock().push((
                    job["id"].as_str().unwrap().to_owned(),
                    job["token"].as_i64().unwrap(),
                )),
                Err(error) if error["error"] == "unavailable" => continue,
                Err(error) => assert_eq!(error["error"], "lost"),
            }
            break;
        }
    }
}

#[test]
#[ignore = "eight agents work through rounds of faults: make full SHARD=mcp"]
fn eight_agents_complete_each_job_exactly_once() {
    let (seed, rounds) = (setting("CAIRN_SEED", 1), setting("CAIRN_ROUNDS", 3));
    println!("CAIRN_SEED={seed}");
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| Member::new(Kind::Cairn, name));
    let mut servers = Server::start_cluster(folder.path(), &members);
    let endpoints = servers
        .iter()
        .map(Server::url)
        .collect::<Vec<_>>()
        .join(",");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let ids = runtime.block_on(client::ids(&servers));

    const JOBS_PER_ROUND: u64 = 40;
    let (completions, is_over) = (Completions::default(), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        for agent in 0..8 {
            let (endpoints, completions, is_over) = (&endpoints, &completions, &is_over);
            scope.spawn(move || work(endpoints, seed * 8 + agent, completions, is_over));
        }
        let mut producer = StdioSession::with_arguments(&["mcp", "--endpoints", &endpoints]);
        for round in 0..rounds {
            let first = round * JOBS_PER_ROUND;
            for id in first..first + JOBS_PER_ROUND {
                let add = json!({"queue": "q", "id": id.to_string(), "payload": "p", "max_attempts": 100});
                wait_until("a job is added", || {
                    producer.call_tool("add_job", &add).is_ok()
                });
            }
            // The leader dies while the agents are in the middle of this round's jobs.
            let leader = runtime.block_on(client::leader(servers[0].url()));
            let leader = &mut servers[ids.iter().position(|id| *id == leader).unwrap()];
            leader.kill();
            wait_until("the jobs are done", || {
                completions.lock().len() as u64 >= first + JOBS_PER_ROUND
            });
            leader.restart();
        }
    });

    // In the store's history, each job is done once, by the attempt that held it then.
    let (mut holders, mut done, mut attempts) = (BTreeMap::new(), BTreeMap::new(), 0);
    for event in StoreClient::new(servers[0].url()).history("mcp/jobs/q/") {
        let kv = event.kv().unwrap();
        let (state, id) = kv.key_str().unwrap()["mcp/jobs/q/".len()..]
            .split_once('/')
            .unwrap();
        match (state, event.event_type()) {
            ("taken", EventType::Put) => {
                assert!(
                    kv.version() == 1 && !done.contains_key(id),
                    "job {id} is taken twice"
                );
                holders.insert(id.to_owned(), kv.mod_revision());
                attempts += 1;
            }
            ("done", _) => {
                let job: Value = serde_json::from_slice(kv.value()).unwrap();
                assert_eq!(job["result"], holders[id].to_string());
                assert_eq!(done.insert(id.to_owned(), holders[id]), None);
            }
            _ => assert_ne!(state, "dead"),
        }
    }
    let mut completions = completions.into_inner();
    completions.sort();
    assert_eq!(completions, done.into_iter().collect::<Vec<_>>());
    assert_eq!(completions.len() as u64, rounds * JOBS_PER_ROUND);
    assert!(attempts > completions.len(), "no attempt was lost");
    println!("{} jobs in {attempts} attempts", completions.len());
}
