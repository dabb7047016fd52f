//! The laws that hold after each step, whatever that step was.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    thread::sleep,
    time::Duration,
};

use jiff::Timestamp;

use super::{
    clients::Write,
    plan::{
        Part::All,
        Place::{East, Etcd, West},
    },
    world::{Member, World, within},
};

/// How long members get for what they do by themselves, such as an election or a fence.
pub const PATIENCE: Duration = Duration::from_secs(40);
/// A member that accepts writes acknowledges one within this time.
const WRITE_WINDOW: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct Violation {
    /// The number of the law, and how it was broken. It names nothing that differs between two runs.
    pub kind: String,
    pub detail: String,
}

impl Violation {
    pub fn new(law: u8, what: &str, detail: impl Debug) -> Self {
        Self {
            kind: format!("law {law}: {what}"),
            detail: format!("{detail:?}"),
        }
    }
}

pub type Verdict = Result<(), Violation>;

pub fn require(holds: bool, law: u8, what: &str, detail: impl Debug) -> Verdict {
    if holds {
        Ok(())
    } else {
        Err(Violation::new(law, what, detail))
    }
}

/// A violation counts only if it lasts: a member that starts, for example, has not applied its whole log yet.
fn lasting(mut check: impl FnMut() -> Verdict) -> Verdict {
    within(PATIENCE, || check().ok()).map_or_else(check, Ok)
}

impl World {
    pub fn check_laws(&mut self) -> Verdict {
        self.collect_exits();
        lasting(|| self.check_last_copies())?;
        lasting(|| self.check_one_primary())?;
        self.check_lag()?;
        self.check_fences()?;
        let history = self.clients.history.lock();
        require(
            history.watch_gap.is_none(),
            2,
            "a watch skips or repeats a revision",
            history.watch_gap,
        )?;
        check_revisions(&history.writes, &self.untraceable)
    }

    /// Waits for a write that is sent from now on.
    pub fn wait_for_write(&self, matches: impl Fn(&Write) -> bool) -> Option<Write> {
        let now = Timestamp::now();
        within(PATIENCE, || {
            self.clients.writes_since(now).into_iter().find(&matches)
        })
    }

    /// The writes of the next moment.
    pub fn current_writes(&self) -> Vec<Write> {
        let now = Timestamp::now();
        sleep(WRITE_WINDOW);
        self.clients.writes_since(now)
    }

    pub fn check_has_writes(&self, member: usize, expected: &BTreeSet<u64>) -> Verdict {
        lasting(|| {
            let found = self
                .clients
                .read(&self.members[member].url)
                .unwrap_or_default();
            let missing = expected.difference(&found).count();
            require(
                missing == 0,
                4,
                "the new primary lacks writes that a command has promised",
                missing,
            )
        })
    }

    /// Law 1. A member that does not answer is taken to have what it had.
    fn check_last_copies(&mut self) -> Verdict {
        let read = |member: &Member| {
            let answers = member.process.is_some() && !member.is_paused;
            answers
                .then(|| self.clients.read(&member.url))
                .flatten()
                .unwrap_or_else(|| member.data.clone())
        };
        let copies: Vec<BTreeSet<u64>> = self.members.iter().map(read).collect();
        for member in &self.members {
            let is_gone = |number: &&u64| !copies.iter().any(|copy| copy.contains(number));
            let gone = member
                .data
                .difference(&member.released)
                .filter(is_gone)
                .count();
            require(
                gone == 0,
                1,
                "a member has dropped the last copy of writes",
                (&member.name, gone),
            )?;
        }
        for (member, copy) in self.members.iter_mut().zip(copies) {
            member.released.retain(|number| copy.contains(number));
            member.data = copy;
        }
        Ok(())
    }

    /// Law 2.
    fn check_one_primary(&mut self) -> Verdict {
        let share_archives = self.is_archiving(East) && self.is_archiving(West);
        let sites_meet = share_archives || (self.has_journal() && !self.is_partitioned);
        let writes = self.current_writes();
        let clusters: BTreeSet<_> = writes
            .iter()
            .map(|write| (write.place, write.cluster_id, write.origin))
            .collect();
        for ((place, _, origin), (other_place, _, other_origin)) in
            clusters.iter().zip(clusters.iter().skip(1))
        {
            let what = if place == other_place {
                "one site has two primaries"
            } else if *place != Etcd && !sites_meet {
                continue;
            } else if origin == other_origin {
                "two sites accept writes"
            } else {
                "a site that began empty accepts writes beside the primary"
            };
            return Err(Violation::new(2, what, &clusters));
        }
        Ok(())
    }

    /// Law 3. A green standby has all that the primary had acknowledged at the time that it reports.
    fn check_lag(&self) -> Verdict {
        let (outcome, statuses) = self.status(&[East, West], All);
        self.note(&format!("status {} {}", outcome.code, outcome.errors));
        for status in statuses
            .iter()
            .filter(|status| outcome.code == 0 && status["role"] == "standby")
        {
            let member = self
                .members
                .iter()
                .find(|member| status["member"] == member.name)
                .unwrap();
            let Some(copy) = self.clients.read(&member.url) else {
                continue;
            };
            let current_at = Timestamp::from_millisecond(status["currentAt"].as_i64().unwrap())
                .unwrap()
                - self.clock_lead(member.place.other());
            let lacking = &self.data_of(member.place.other()) - &copy;
            let writes = self.clients.writes_since(Timestamp::MIN);
            let missing = writes.iter().find(|write| {
                write.acknowledged_at < current_at && lacking.contains(&write.number)
            });
            require(
                missing.is_none(),
                3,
                "a green standby lacks more than its status says",
                (missing, status.to_string()),
            )?;
        }
        Ok(())
    }

    /// Law 6.
    fn check_fences(&self) -> Verdict {
        for fence in self.sites.values().filter_map(|site| site.fence) {
            let writes = self.clients.writes_since(fence.since);
            let passed = writes
                .iter()
                .find(|write| write.cluster_id == fence.cluster_id);
            require(
                passed.is_none(),
                6,
                "a command has lifted the fence of another",
                passed,
            )?;
        }
        Ok(())
    }
}

/// Law 2. Among the descendants of one bootstrap, each revision is one write, and a new cluster begins above all earlier ones.
/// No member can know how far a restore has raised the revisions of `untraceable`, as the manual says.
fn check_revisions(writes: &[Write], untraceable: &BTreeSet<u64>) -> Verdict {
    let mut by_revision = BTreeMap::new();
    let mut clusters = BTreeSet::new();
    for write in writes {
        let twin = by_revision.insert((write.origin, write.revision), write);
        require(twin.is_none(), 2, "revisions are used again", (twin, write))?;
        if clusters.insert((write.origin, write.cluster_id)) {
            let mut earlier = writes.iter().filter(|other| {
                other.origin == write.origin && other.acknowledged_at < write.sent_at
            });
            let higher = earlier.find(|other| {
                other.revision > write.revision && !untraceable.contains(&other.number)
            });
            require(
                higher.is_none(),
                2,
                "revisions are used again",
                (higher, write),
            )?;
        }
    }
    Ok(())
}
