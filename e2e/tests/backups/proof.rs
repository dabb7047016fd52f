//! A green status is a proof: each moment that the archiver's status or `cairn backup list` calls recoverable is restored,
//! with the writes that were acknowledged before it. Clients write while members, archiver, clocks and bucket fail.
//!
//! `CAIRN_ROUNDS` sets the number of rounds, `CAIRN_SEED` their faults. Seven rounds have every kind of fault. With an even
//! seed the members keep a short log, so that the archiver falls behind it.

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

use self::world::{Damage, Fault, World, millis};
use super::*;

/// How long status and list may claim what the bucket has lost. The archiver lists it every 10 seconds, and here reads
/// each object within 4 seconds. The rest is for a busy machine.
const NOTICE: Duration = Duration::from_secs(30);
/// The resolution of a restore by time in milliseconds, as `docs/reference/archive.md` states it.
const RESOLUTION_MS: i64 = 1_500;
/// Without a warning, a restore has no write that was sent more milliseconds than this after its time.
const MAX_LATER_MS: i64 = 3_000;
const FAULTS_PER_ROUND: usize = 2;

/// A moment that is called recoverable.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    history: String,
    /// The value of `--to`.
    to: String,
}

struct Checker {
    world: World,
    rng: StdRng,
    /// Times that are restored if a range has them: within faults, and within damaged objects.
    suspects: Vec<i64>,
    /// The claims that have held since the last damage.
    proven: BTreeSet<Claim>,
}

#[test]
fn what_is_called_recoverable_is_restored() {
    let (seed, rounds) = (setting("CAIRN_SEED", 1), setting("CAIRN_ROUNDS", 1));
    println!("CAIRN_SEED={seed} CAIRN_ROUNDS={rounds}");
    let mut rng = StdRng::seed_from_u64(seed);
    let faults = deal(&Fault::ALL, rounds as usize * FAULTS_PER_ROUND, &mut rng);
    let damages = deal(&Damage::ALL, rounds as usize, &mut rng);
    let mut checker = Checker {
        world: World::start(seed % 2 == 0),
        rng,
        suspects: Vec::new(),
        proven: BTreeSet::new(),
    };

    checker.world.wait_recoverable(0);
    for (faults, damage) in faults.chunks(FAULTS_PER_ROUND).zip(damages) {
        for fault in faults {
            checker.inject(*fault);
        }
        checker.world.wait_recoverable(millis());
        checker.check().unwrap();
        checker.damage(damage);
    }
}

/// Draws from shuffled decks, so that no kind is left out for long.
fn deal<T: Copy>(kinds: &[T], count: usize, rng: &mut StdRng) -> Vec<T> {
    let decks = std::iter::repeat_with(|| {
        let mut deck = kinds.to_vec();
        deck.shuffle(rng);
        deck
    });
    decks.flatten().take(count).collect()
}

fn format_time(millis: i64) -> String {
    Timestamp::from_millisecond(millis).unwrap().to_string()
}

fn parse_time(text: &str) -> Option<i64> {
    Some(text.parse::<Timestamp>().ok()?.as_millisecond())
}

impl Checker {
    fn inject(&mut self, fault: Fault) {
        // Drawn before the world is asked, so that a seed always means the same faults.
        let (is_followed, other) = (self.rng.random_bool(0.8), self.rng.random_range(0..3));
        let length = Duration::from_millis(self.rng.random_range(3_000..8_000));
        let member = self.world.followed().filter(|_| is_followed);
        let member = member.unwrap_or(other);
        println!("{} {fault:?}, member {member}, {length:?}", now());
        let began = millis();
        self.world.inject(fault, member, length);
        let end = began + length.as_millis() as i64;
        self.suspects.extend([end - 200, end + 1_000]);
    }

    fn damage(&mut self, damage: Damage) {
        let (has_base, pick) = (self.rng.random_bool(0.5), self.rng.random());
        let mut rng = StdRng::seed_from_u64(pick);
        if has_base {
            self.world.take_base();
        }
        let objects = self.world.objects(damage);
        let Some(object) = objects.choose(&mut rng) else {
            return;
        };
        println!("{} {damage:?}: {}", now(), object.display());
        // The third part of a log object's name has its times.
        let name = object.file_name().unwrap().to_str().unwrap();
        let times = name.split('.').nth(2).and_then(|part| part.split_once('-'));
        self.suspects = Vec::from_iter(times.map(|(_, until)| until.parse::<i64>().unwrap()));
        self.world.damage(damage, object);
        self.proven.clear();

        let damaged = Instant::now();
        loop {
            let waited = damaged.elapsed();
            match self.check() {
                Ok(()) => break,
                Err(lie) => assert!(waited < NOTICE, "{waited:?} after {damage:?}: {lie}"),
            }
            sleep(Duration::from_secs(2));
        }
        // The next base must not make the damage forgotten.
        self.world.wait_recoverable(0);
        self.check().unwrap();
    }

    /// Restores the ends of each claimed range, and the suspect times in it.
    fn check(&mut self) -> Result<(), String> {
        let mut claims = BTreeSet::new();
        let mut claim = |history: &Value, ends: Vec<String>, from: i64, to: i64| {
            let inside = self.suspects.iter().filter(|at| (from..=to).contains(at));
            for to in inside.copied().map(format_time).chain(ends) {
                let history = history.as_str().unwrap().to_owned();
                claims.insert(Claim { history, to });
            }
        };
        let status = self.world.status();
        let range = ["recoverableFrom", "recoverableTo"].map(|end| status[end].as_i64());
        if let [Some(from), Some(to)] = range {
            claim(
                &status["history"],
                [from, to].map(format_time).into(),
                from,
                to,
            );
        }
        // An empty bucket has no archive to list.
        let list = self.world.store.run(&["list", "-o", "json"]).stdout;
        let list: Value = serde_json::from_slice(&list).unwrap_or_default();
        for history in list["histories"].as_array().into_iter().flatten() {
            for range in history["restorable"].as_array().unwrap() {
                let times = ["from", "to"].map(|end| range[end]["time"].as_str().unwrap());
                let [from, to] = times.map(|time| parse_time(time).unwrap());
                let mut ends: Vec<String> = times.map(str::to_owned).into();
                ends.push(format!("revision={}", range["to"]["revision"]));
                claim(&history["history"], ends, from, to);
            }
        }

        for claim in claims {
            if !self.proven.contains(&claim) {
                let explain = |lie| format!("{claim:?}: {lie}\nstatus: {status}\nlist: {list}");
                self.restore(&claim).map_err(explain)?;
                self.proven.insert(claim);
            }
        }
        Ok(())
    }

    fn restore(&self, Claim { history, to }: &Claim) -> Result<(), String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("snapshot");
        let snapshot = format!("--snapshot={}", path.display());
        let arguments = ["restore", &snapshot, "--history", history, "--to", to];
        let output = self.world.store.run(&arguments);
        let errors = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() {
            return Err(errors.into_owned());
        }

        let database = bolt::Database::open(fs::File::open(path).unwrap()).unwrap();
        let rows = database.rows(b"key").unwrap();
        let key = |row: Vec<u8>| KeyValue::decode(&row[..]).unwrap().key.to_vec();
        let keys: BTreeSet<_> = rows.map(|row| key(row.unwrap().1.to_vec())).collect();
        let revision = to.strip_prefix("revision=").map(|of| of.parse().unwrap());
        let may_be_later = errors.contains("it may have writes up to");
        for write in self.world.writes() {
            let (is_due, is_later) = match (parse_time(to), revision) {
                (Some(time), _) => (
                    write
                        .acknowledged
                        .is_some_and(|at| at < time - RESOLUTION_MS),
                    write.sent > time + MAX_LATER_MS && !may_be_later,
                ),
                (None, revision) => (
                    write.revision.is_some() && write.revision <= revision,
                    write.revision > revision,
                ),
            };
            match keys.contains(write.key.as_bytes()) {
                false if is_due => return Err(format!("the restore lacks {write:?}")),
                true if is_later => return Err(format!("the restore has {write:?}")),
                _ => {}
            }
        }
        Ok(())
    }
}
