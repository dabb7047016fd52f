//! Agents compete for one name while they pause beyond their time to live, and members and instances are killed, and
//! their clocks jump. The crate `checker` checks each call to the store. The store's history is then compared with the
//! answers that the agents got.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use e2e::{Clock, Kind, Member, Server, client::LIMIT, setting};
use etcd_client::{Event, EventType};
use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    harness::{Client, Instance, until},
    recorder::Recorder,
    store::StoreClient,
};

const NAME: &str = "lock";
const TTL_SECONDS: u64 = 2;
const AGENTS: u64 = 4;
/// How far a clock is off: by more than a time to live, up to years.
const CLOCK_OFFSETS: [&str; 6] = ["+0", "+5", "-5", "+2h", "-2h", "+400d"];

/// What the agents saw.
#[derive(Default)]
struct Observations {
    /// The holder of each token.
    holders: BTreeMap<i64, String>,
    /// The revision of each acknowledged write, by its key. `None` if it was refused.
    writes: BTreeMap<String, Option<i64>>,
    /// Writes that were refused after a pause.
    late_writes: usize,
    /// The changes of the claim that `wait` reported: their revisions, and whether they were deletions.
    changes: Vec<(i64, bool)>,
}

struct Agent<'a> {
    id: u64,
    calls: u64,
    rng: StdRng,
    instances: [Client; 2],
    observations: &'a Mutex<Observations>,
}

impl Agent<'_> {
    /// A name that no other call has.
    fn unique_name(&mut self) -> String {
        self.calls += 1;
        format!("agent-{}-{}", self.id, self.calls)
    }

    /// Repeats a call on random instances until it has a definite result.
    fn call(&mut self, tool: &str, arguments: &Value) -> Result<Value, String> {
        let began = Instant::now();
        loop {
            let instance = self.instances[self.rng.random_range(0..2)];
            match instance.try_call(tool, arguments.clone()) {
                Some(Ok(answer)) => return Ok(answer),
                Some(Err(error)) if error["error"] != "unavailable" => {
                    return Err(error["error"].as_str().unwrap().to_owned());
                }
                failed => assert!(began.elapsed() < 2 * LIMIT, "{tool}: {failed:?}"),
            }
            sleep(Duration::from_millis(50));
        }
    }

    fn call_idempotent(&mut self, tool: &str, mut arguments: Value) -> Result<Value, String> {
        arguments["idempotency_key"] = json!(self.unique_name());
        self.call(tool, &arguments)
    }

    /// Calls `claim` or `hand_over`.
    fn acquire(&mut self, tool: &str, mut arguments: Value, refusal: &str) -> Option<Value> {
        arguments["ttl_seconds"] = json!(TTL_SECONDS);
        let highest_token = self.observations.lock().holders.keys().max().copied();
        let claim = self.call_idempotent(tool, arguments);
        // A claim can end before its call is repeated.
        let assert_expected = |code: &String| assert!(code == refusal || code == "lost", "{code}");
        let claim = claim.inspect_err(assert_expected).ok()?;

        let token = claim["token"].as_i64().unwrap();
        assert!(
            Some(token) > highest_token,
            "token {token} after {highest_token:?}"
        );
        let holder = claim["holder"].as_str().unwrap().to_owned();
        let previous_holder = self.observations.lock().holders.insert(token, holder);
        assert_eq!(previous_holder, None, "two holders got token {token}");
        Some(claim)
    }

    /// Writes a new key with the token as its value. Returns whether it was accepted.
    fn write(&mut self, claim: &Value) -> bool {
        let key = self.unique_name();
        let token = &claim["token"];
        let fence = json!({"name": NAME, "token": token});
        let write =
            json!({"key": key, "value": token.to_string(), "if_revision": 0, "fence": fence});
        let written = self
            .call_idempotent("write", write)
            .inspect_err(|code| assert_eq!(code, "fenced"))
            .ok();
        let revision = written.map(|answer| answer["revision"].as_i64().unwrap());
        self.observations.lock().writes.insert(key, revision);
        revision.is_some()
    }

    fn take_turn(&mut self) {
        let arguments = json!({"name": NAME, "holder": self.unique_name(), "wait_seconds": 1});
        let Some(mut claim) = self.acquire("claim", arguments, "held") else {
            return;
        };
        self.write(&claim);

        match self.rng.random_range(0..12) {
            0 => {
                // The pause lasts until the store has ended the claim. A leader election extends leases.
                let read = json!({"space": "claims", "key": NAME});
                while self.call("read", &read).unwrap()["revision"] == claim["token"] {
                    sleep(Duration::from_millis(300));
                }
                assert!(!self.write(&claim), "a write with the expired {claim}");
                let renewed = self.call("renew", &json!({"handle": claim["handle"]}));
                assert_eq!(renewed.unwrap_err(), "lost");
                self.observations.lock().late_writes += 1;
            }
            1..4 => {
                let to = format!("{} from {}", self.unique_name(), claim["token"]);
                let arguments = json!({"handle": claim["handle"], "to": to});
                if let Some(next) = self.acquire("hand_over", arguments, "lost") {
                    assert!(!self.write(&claim), "a write with the replaced {claim}");
                    claim = next;
                }
            }
            _ => {
                let renewed = self.call("renew", &json!({"handle": claim["handle"]}));
                assert!(renewed.err().is_none_or(|code| code == "lost"));
            }
        }

        self.write(&claim);
        self.call_idempotent("release", json!({"handle": claim["handle"]}))
            .unwrap();
        sleep(Duration::from_millis(20));
    }

    fn observe(&mut self, after: &mut Value) {
        let wait = json!({"space": "claims", "after_revision": after, "wait_seconds": 1});
        let answer = self.call("wait", &wait).unwrap();
        let changes = answer["changes"].as_array().unwrap().iter().map(|change| {
            (
                change["revision"].as_i64().unwrap(),
                change["deleted"] == true,
            )
        });
        self.observations.lock().changes.extend(changes);
        *after = answer["store_revision"].clone();
    }
}

/// Replays the store's history, and compares it with what the agents saw.
fn check_history(history: &[Event], observations: &Observations) {
    let mut holders = BTreeMap::new();
    let mut writes = BTreeMap::new();
    let mut changes = Vec::new();
    let mut token = None;
    for event in history {
        let kv = event.kv().unwrap();
        let key = kv.key_str().unwrap();
        let value = kv.value_str().unwrap();
        let revision = kv.mod_revision();
        if key.starts_with("mcp/claims/") {
            let is_deleted = event.event_type() == EventType::Delete;
            changes.push((revision, is_deleted));
            if !is_deleted {
                let from = value
                    .split_once(" from ")
                    .map(|(_, from)| from.parse().unwrap());
                assert_eq!(from, token, "{value} became a second holder at {revision}");
                holders.insert(revision, value.to_owned());
            }
            token = (!is_deleted).then_some(revision);
        } else if let Some(key) = key.strip_prefix("mcp/keys/") {
            assert_eq!(
                value.parse().ok(),
                token,
                "{key} was written with an old token"
            );
            assert_eq!(
                writes.insert(key, revision),
                None,
                "{key} was written twice"
            );
        }
    }

    // The store can have more: a claim that ends before its call is repeated is never reported.
    for (token, holder) in &observations.holders {
        assert_eq!(holders.get(token), Some(holder), "token {token}");
    }
    for (key, revision) in &observations.writes {
        assert_eq!(writes.get(key.as_str()), revision.as_ref(), "{key}");
    }
    assert!(
        changes.starts_with(&observations.changes),
        "wait lost or repeated a change"
    );

    println!(
        "{} holders, {} writes, {} refused, {} of them after a pause; wait saw {} of {} changes",
        holders.len(),
        writes.len(),
        observations.writes.len() - writes.len(),
        observations.late_writes,
        observations.changes.len(),
        changes.len()
    );
}

/// Stops the agents also when the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

fn run(kind: Kind, rounds: u64) {
    let seed = setting("CAIRN_SEED", 1);
    println!("CAIRN_SEED={seed}");
    let folder = tempfile::tempdir().unwrap();

    // Three clocks for the members, and two for the instances of `cairn mcp`.
    let clocks = [0, 1, 2, 3, 4].map(|n| Clock::new(folder.path().join(format!("clock-{n}"))));
    let members = [0, 1, 2]
        .map(|n| Member::new(kind, &format!("m{n}")).with_environment(clocks[n].environment()));
    let mut servers = Server::found(folder.path(), &members);
    let recorder = Recorder::new();
    let mut urls = [0, 1, 2].map(|n| recorder.add(n as u64, servers[n].url()));
    let mut instances = [&clocks[3], &clocks[4]].map(|clock| {
        urls.rotate_left(1);
        Instance::start(
            folder.path(),
            &urls.join(","),
            &["--dial-timeout=1s", "--command-timeout=2s"],
        )
        .with_clock(clock)
    });
    let clients = instances.each_ref().map(|instance| instance.client);

    let observations = Mutex::new(Observations::default());
    let is_stopped = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_stopped);

        // The last agent only observes the changes of the claim.
        for id in 0..=AGENTS {
            let mut agent = Agent {
                id,
                calls: 0,
                rng: StdRng::seed_from_u64(seed * 100 + id),
                instances: clients,
                observations: &observations,
            };
            let is_stopped = &is_stopped;
            let mut after = json!(0);
            scope.spawn(move || {
                while !is_stopped.load(SeqCst) {
                    match id {
                        AGENTS => agent.observe(&mut after),
                        _ => agent.take_turn(),
                    }
                }
            });
        }

        let wait_for_new_holders = || {
            let before = observations.lock().holders.len();
            until("the name has new holders", || {
                observations.lock().holders.len() >= before + 3
            });
        };

        let mut rng = StdRng::seed_from_u64(seed);
        for round in 0..rounds {
            for clock in &clocks {
                clock.set(CLOCK_OFFSETS[rng.random_range(0..CLOCK_OFFSETS.len())]);
            }
            wait_for_new_holders();
            instances[rng.random_range(0..2)].restart();
            // Each member has its turn, so the leader has one too.
            let server = &mut servers[round as usize % 3];
            if round % 4 == 3 {
                server.signal("STOP");
                wait_for_new_holders();
                server.signal("CONT");
            } else {
                server.kill();
                wait_for_new_holders();
                server.restart();
            }
        }

        until("a paused agent has written", || {
            observations.lock().late_writes > 0
        });
        let newest = *observations.lock().holders.keys().max().unwrap();
        until("wait has caught up", || {
            observations.lock().changes.contains(&(newest, false))
        });
    });

    let summary = recorder.check(servers[0].url());
    assert!(summary.writes > 0 && summary.expired > 0, "{summary:?}");
    println!("{summary:?}");
    check_history(
        &StoreClient::new(servers[0].url()).history("mcp/"),
        &observations.lock(),
    );
}

#[test]
fn fencing_holds_under_faults() {
    run(Kind::Cairn, 3);
}

#[test]
#[ignore = "takes minutes: make full SHARD=mcp"]
fn fencing_holds_under_many_faults_on_both_stores() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        run(kind, setting("CAIRN_ROUNDS", 40));
    }
}
