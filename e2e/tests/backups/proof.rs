//! The archiver's status and `cairn backup list` report points as recoverable. Each such point must restore, with all
//! writes that were acknowledged before it. Clients write while members, archiver, clocks and bucket fail.
//!
//! `CAIRN_ROUNDS` sets the number of rounds, `CAIRN_SEED` their faults. Seven rounds cover every kind of fault. With
//! an even seed the members truncate their raft logs early, so they may drop entries that the archiver still needs.
//! `CAIRN_BUCKET` chooses the object store: `s3`, `gcs` or `azure`.

mod world;

use std::collections::BTreeSet;

use e2e::setting;
use jiff::Timestamp;
use proto::mvccpb::KeyValue;
use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};

use self::world::{Damage, Fault, World, now_millis};
use super::*;

/// How long the status and the list may still offer a point that the bucket has lost. The archiver lists the bucket
/// every 10 seconds, and here reads each object within 4 seconds. The remaining time allows for a busy machine.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(30);
/// The resolution of a restore by time in milliseconds, as `docs/reference/archive.md` states it.
const RESOLUTION_MS: i64 = 1_500;
/// A restore by time must print a warning if it contains a write that was sent more than this long after that time.
const MAX_SILENT_OVERSHOOT_MS: i64 = 3_000;
/// A Unix time that precedes every recoverable time.
const ANY_TIME: i64 = 0;
const FAULTS_PER_ROUND: usize = 2;

/// A point of a history that the archiver reports as recoverable.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RecoveryPoint {
    history: String,
    /// The value of `--to`.
    target: String,
}

/// Injects faults and damage, and restores the points that the archiver reports as recoverable.
struct ChaosRun {
    world: World,
    rng: StdRng,
    /// The times at which a restore is most likely to be wrong, in Unix milliseconds: where a fault ended, or where a
    /// damaged object ends. They are restored whenever a recoverable range contains them.
    edge_times: Vec<i64>,
    /// The points that were restored successfully since the last damage.
    verified_points: BTreeSet<RecoveryPoint>,
}

#[test]
fn every_claimed_recovery_point_restores() {
    let seed = setting("CAIRN_SEED", 1);
    let rounds = setting("CAIRN_ROUNDS", 1);
    println!("CAIRN_SEED={seed} CAIRN_ROUNDS={rounds}");
    let mut rng = StdRng::seed_from_u64(seed);
    let faults = draw_evenly(&Fault::ALL, rounds as usize * FAULTS_PER_ROUND, &mut rng);
    let damages = draw_evenly(&Damage::ALL, rounds as usize, &mut rng);
    let truncates_log_early = seed.is_multiple_of(2);
    let mut chaos_run = ChaosRun {
        world: World::start(truncates_log_early),
        rng,
        edge_times: Vec::new(),
        verified_points: BTreeSet::new(),
    };

    chaos_run.world.wait_recoverable(ANY_TIME);
    for (faults, damage) in faults.chunks(FAULTS_PER_ROUND).zip(damages) {
        for fault in faults {
            chaos_run.inject(*fault);
        }
        chaos_run.world.wait_recoverable(now_millis());
        chaos_run.verify_recoverable_points().unwrap();
        chaos_run.damage(damage);
    }
}

/// Draws `count` items at random. No kind is repeated before all kinds have been drawn.
fn draw_evenly<T: Copy>(kinds: &[T], count: usize, rng: &mut StdRng) -> Vec<T> {
    std::iter::repeat_with(|| {
        let mut deck = kinds.to_vec();
        deck.shuffle(rng);
        deck
    })
    .flatten()
    .take(count)
    .collect()
}

fn format_time(epoch_ms: i64) -> String {
    Timestamp::from_millisecond(epoch_ms).unwrap().to_string()
}

fn parse_time(text: &str) -> Option<i64> {
    Some(text.parse::<Timestamp>().ok()?.as_millisecond())
}

impl ChaosRun {
    /// Injects a fault for a random time, usually into the member that the archiver follows.
    fn inject(&mut self, fault: Fault) {
        // All random values are drawn before the followed member is looked up, so a seed always means the same faults.
        let hits_followed_member = self.rng.random_bool(0.8);
        let random_member = self.rng.random_range(0..3);
        let duration = Duration::from_millis(self.rng.random_range(3_000..8_000));
        let member = self
            .world
            .followed_member()
            .filter(|_| hits_followed_member)
            .unwrap_or(random_member);
        println!("{} {fault:?}, member {member}, {duration:?}", now());
        let began = now_millis();
        self.world.inject(fault, member, duration);
        let end = began + duration.as_millis() as i64;
        // Restore points just before the fault ends and just after it are the most likely to be wrong.
        self.edge_times.extend([end - 200, end + 1_000]);
    }

    /// Damages a random object, and checks that the archiver soon stops offering the points that need it.
    fn damage(&mut self, damage: Damage) {
        let takes_base = self.rng.random_bool(0.5);
        // The number of objects varies from run to run. A separate generator keeps it from affecting later draws.
        let seed = self.rng.random();
        let mut rng = StdRng::seed_from_u64(seed);
        if takes_base {
            self.world.take_base();
        }

        let objects = self.world.objects(damage);
        let Some(object) = objects.choose(&mut rng) else {
            return;
        };
        println!("{} {damage:?}: {}", now(), object.display());
        // The third part of a log object's name is its time range, `from-until`. Other objects have no such part.
        let name = object.file_name().unwrap().to_str().unwrap();
        let times = name.split('.').nth(2).and_then(|part| part.split_once('-'));
        self.edge_times = Vec::from_iter(times.map(|(_, until)| until.parse::<i64>().unwrap()));
        self.world.damage(damage, object);
        self.verified_points.clear();

        let damaged_at = Instant::now();
        loop {
            let waited = damaged_at.elapsed();
            match self.verify_recoverable_points() {
                Ok(()) => break,
                Err(error) => assert!(
                    waited < MAX_DETECTION_TIME,
                    "{waited:?} after {damage:?}: {error}"
                ),
            }
            sleep(Duration::from_secs(2));
        }
        // The archiver must still know of the damage after it has taken the next base.
        self.world.wait_recoverable(ANY_TIME);
        self.verify_recoverable_points().unwrap();
    }

    /// Restores both ends of each range that is reported as recoverable, and the edge times within it.
    fn verify_recoverable_points(&mut self) -> Result<(), String> {
        let mut points = BTreeSet::new();
        let mut add_points = |history: &Value, end_targets: Vec<String>, from: i64, to: i64| {
            let edge_times_in_range = self
                .edge_times
                .iter()
                .filter(|time| (from..=to).contains(time));
            for target in edge_times_in_range
                .copied()
                .map(format_time)
                .chain(end_targets)
            {
                let history = history.as_str().unwrap().to_owned();
                points.insert(RecoveryPoint { history, target });
            }
        };

        let status = self.world.status();
        let range = ["recoverableFrom", "recoverableTo"].map(|end| status[end].as_i64());
        if let [Some(from), Some(to)] = range {
            add_points(
                &status["history"],
                [from, to].map(format_time).into(),
                from,
                to,
            );
        }

        // For an empty bucket the command fails and prints no JSON.
        let list = self.world.store.run(&["list", "-o", "json"]).stdout;
        let list: Value = serde_json::from_slice(&list).unwrap_or_default();
        for history in list["histories"].as_array().into_iter().flatten() {
            for range in history["restorable"].as_array().unwrap() {
                let times = ["from", "to"].map(|end| range[end]["time"].as_str().unwrap());
                let [from, to] = times.map(|time| parse_time(time).unwrap());
                let mut end_targets: Vec<String> = times.map(str::to_owned).into();
                end_targets.push(format!("revision={}", range["to"]["revision"]));
                add_points(&history["history"], end_targets, from, to);
            }
        }

        for point in points {
            if !self.verified_points.contains(&point) {
                let explain = |error| format!("{point:?}: {error}\nstatus: {status}\nlist: {list}");
                self.restore_and_verify(&point).map_err(explain)?;
                self.verified_points.insert(point);
            }
        }
        Ok(())
    }

    /// Restores a point to a snapshot file, and compares the keys in it with the clients' writes.
    fn restore_and_verify(
        &self,
        RecoveryPoint { history, target }: &RecoveryPoint,
    ) -> Result<(), String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("snapshot");
        let snapshot = format!("--snapshot={}", path.display());
        let arguments = [
            "restore",
            &snapshot,
            "--history",
            history,
            "--to",
            target,
            "--restore-users",
        ];
        let output = self.world.store.run(&arguments);
        let stderr = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            return Err(stderr.into_owned());
        }

        let database = bolt::Database::open(fs::File::open(path).unwrap()).unwrap();
        let rows = database.rows(b"key").unwrap();
        let decode_key = |row: Vec<u8>| KeyValue::decode(&row[..]).unwrap().key.to_vec();
        let restored_keys: BTreeSet<_> = rows
            .map(|row| decode_key(row.unwrap().1.to_vec()))
            .collect();

        let revision = target
            .strip_prefix("revision=")
            .map(|number| number.parse().unwrap());
        let warns_of_later_writes = stderr.contains("it may have writes up to");
        for write in self.world.writes() {
            // The target is a time or a revision. A write close to that time, or without a response, may go either way.
            let (must_be_present, must_be_absent) = match (parse_time(target), revision) {
                (Some(time), _) => (
                    write
                        .acknowledged_at
                        .is_some_and(|acknowledged_at| acknowledged_at < time - RESOLUTION_MS),
                    write.sent_at > time + MAX_SILENT_OVERSHOOT_MS && !warns_of_later_writes,
                ),
                (None, revision) => (
                    write.revision.is_some() && write.revision <= revision,
                    write.revision > revision,
                ),
            };
            match restored_keys.contains(write.key.as_bytes()) {
                false if must_be_present => return Err(format!("the restore lacks {write:?}")),
                true if must_be_absent => return Err(format!("the restore has {write:?}")),
                _ => {}
            }
        }
        Ok(())
    }
}
