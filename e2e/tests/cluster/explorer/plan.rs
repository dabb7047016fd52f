//! What a tired administrator does: the procedures of the manual, with mistakes and faults between their steps.

use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};

use Part::{All, First, Others};
use Place::{East, Etcd, West};

/// A site. `East` is the first primary, or replaces `Etcd`. `West` is its standby.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Place {
    Etcd,
    East,
    West,
}

impl Place {
    pub fn name(self) -> &'static str {
        ["etcd", "east", "west"][self as usize]
    }

    pub fn other(self) -> Self {
        if self == East { West } else { East }
    }
}

/// Some members of a site. In a site of one, each part is that member.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub enum Part {
    All,
    First,
    Others,
}

/// What `--stop-command` does.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub enum Stop {
    Works,
    FailsAfterwards,
    Hangs,
    StopsOne,
    DeletesUser,
}

/// A command of `cairn migrate` or `cairn standby`.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub enum Task {
    CutOver(Stop),
    Abort,
    ForceAbort,
    Back,
    Switchover,
    Demote,
    Promote,
    Abandon,
    AbandonWithMembers,
    AbandonWithoutClaim,
    Cancel,
    ForceCancel,
    Rejoin,
}

/// When and how a command is interrupted.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub struct Interruption {
    /// It happens `millis` after the command has printed this many lines.
    pub lines: usize,
    pub millis: u64,
    /// Whether the site's members crash and start again. Otherwise only the command is killed.
    pub crashes_site: bool,
}

/// A step that cannot be taken does nothing, so any part of a plan is a plan.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub enum Step {
    Run(Task, Place, Part),
    Interrupt(Task, Place, Interruption),
    Kill(Place, Part),
    Pause(Place, Part),
    /// Starts or resumes all members, with the flags that they always had.
    Start(Place),
    /// The site is gone with its disks.
    Lose(Place),
    /// The members start again on empty disks.
    Wipe(Place, Part),
    /// A standby gets a new machine in place of its last one.
    Replace(Place),
    BackUp(Place),
    Restore(Place),
    /// Starts etcd on the file of `cairn migrate back`.
    ReturnToEtcd(Place),
    Partition(bool),
    /// Whether each site can only read the archive of the other.
    ReadOnlyArchives(bool),
    ChangePassword,
    /// The archives get their other encryption key.
    ChangeKey,
    /// A standby gets a quota below the size of its data.
    ShrinkQuota(Place),
    /// A member of a primary runs for a while without the settings of its site.
    OmitSettings(Place),
    /// Writes so much that the logs are truncated.
    Fill,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Setting {
    /// `East` begins as a follower of etcd.
    Migration,
    /// The flags of the migration name only one member of etcd.
    OneEtcdEndpoint,
    ThreeMembers(Place),
    Archives,
    /// With `Archives`, they are the only feed.
    NoJournal,
    Passwords,
    /// `West` applies writes an hour late.
    Delay,
    /// All client ports have TLS, and demand a certificate.
    Tls,
    /// The clocks of `West` are ahead by this many seconds.
    Clock(i8),
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Plan {
    pub settings: Vec<Setting>,
    pub steps: Vec<Step>,
}

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let chances = [
            (Setting::Migration, 0.35),
            (Setting::OneEtcdEndpoint, 0.4),
            (Setting::ThreeMembers(Etcd), 0.5),
            (Setting::ThreeMembers(East), 0.3),
            (Setting::ThreeMembers(West), 0.3),
            (Setting::Archives, 0.5),
            (Setting::NoJournal, 0.3),
            (Setting::Passwords, 0.3),
            (Setting::Delay, 0.05),
            (Setting::Tls, 0.3),
            (
                Setting::Clock(*[-40, -5, 5, 40].choose(&mut random).unwrap()),
                0.25,
            ),
        ];
        let settings: Vec<Setting> = chances
            .into_iter()
            .filter_map(|(setting, chance)| random.random_bool(chance).then_some(setting))
            .collect();
        let mut author = Author {
            random,
            primary: East,
            steps: Vec::new(),
        };
        if settings.contains(&Setting::Migration) {
            author.migrate();
        }
        for _ in 0..author.random.random_range(1..=3) {
            if author.random.random_bool(0.5) {
                author.maintain(&settings);
            }
            let procedure = author.choose_procedure();
            author.follow(&procedure);
        }
        Self {
            settings,
            steps: author.steps,
        }
    }

    /// Leaves out each step and setting without which the plan `still_fails`.
    pub fn shrink(mut self, still_fails: impl Fn(&Self) -> bool) -> Self {
        loop {
            let before = self.clone();
            for index in (0..self.settings.len() + self.steps.len()).rev() {
                let mut smaller = self.clone();
                if let Some(step) = index.checked_sub(before.settings.len()) {
                    smaller.steps.remove(step);
                } else {
                    smaller.settings.remove(index);
                }
                if still_fails(&smaller) {
                    self = smaller;
                }
            }
            if self == before {
                return self;
            }
        }
    }
}

struct Author {
    random: StdRng,
    /// The site that would be the primary if all had gone well.
    primary: Place,
    steps: Vec<Step>,
}

impl Author {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.random).unwrap()
    }

    fn migrate(&mut self) {
        use Stop::*;

        let run = |task| Step::Run(task, East, All);
        if self.random.random_bool(0.7) {
            let first =
                Task::CutOver(self.pick(&[Works, FailsAfterwards, Hangs, StopsOne, DeletesUser]));
            let (place, part) = (self.pick(&[Etcd, East]), self.pick(&[All, First, Others]));
            let fault = self.pick(&[Step::Kill(place, part), Step::Pause(place, part)]);
            let interrupted = self.interrupt(first, East);
            let steps = match self.random.random_range(0..6) {
                0 | 1 => vec![run(first)],
                2 | 3 => vec![interrupted, run(first)],
                4 => vec![interrupted, fault, run(Task::Abort), Step::Start(place)],
                _ => vec![fault, run(first), Step::Start(place)],
            };
            self.steps.extend(steps);
            self.steps.push(Step::Start(Etcd));
        }
        self.steps
            .extend([run(Task::CutOver(Works)), Step::Start(West)]);
    }

    fn choose_procedure(&mut self) -> Vec<Step> {
        use {Step::*, Task::*};

        let (primary, standby) = (self.primary, self.primary.other());
        let run = |task, place| Run(task, place, All);
        let (outage, repair) = self.pick(&[
            (Kill(primary, All), Start(primary)),
            (Pause(primary, All), Start(primary)),
            (Partition(true), Partition(false)),
        ]);
        let rejoin = run(Rejoin, primary);
        let aftermath = self.pick(&[rejoin, rejoin, Lose(standby), Wipe(primary, All)]);
        // After a restore or a wipe, the administrator chooses between the two histories.
        let choice = self.pick(&[Rejoin, Abandon]);
        let chosen = if choice == Abandon { standby } else { primary };
        let (next_primary, steps) = match self.random.random_range(0..22) {
            0..5 => (standby, vec![run(Switchover, standby)]),
            5..7 => (standby, vec![run(Demote, primary), run(Promote, standby)]),
            7..11 => (
                standby,
                vec![outage, run(Abandon, standby), repair, aftermath],
            ),
            11..13 => {
                let promote = Run(AbandonWithMembers, standby, First);
                (
                    standby,
                    vec![
                        outage,
                        Kill(standby, Others),
                        promote,
                        Start(standby),
                        repair,
                    ],
                )
            }
            13..15 => (standby, vec![Lose(primary), run(Abandon, standby)]),
            15..17 => (
                chosen,
                vec![BackUp(primary), Restore(primary), run(choice, standby)],
            ),
            17 => (primary, vec![Wipe(primary, All), Fill]),
            18..20 => (
                chosen,
                vec![
                    Kill(standby, All),
                    Wipe(primary, All),
                    Fill,
                    Fill,
                    Start(standby),
                    run(choice, standby),
                ],
            ),
            20 => (primary, vec![run(Demote, primary), run(Cancel, primary)]),
            _ => {
                let end = self.pick(&[ReturnToEtcd(primary), run(ForceAbort, primary)]);
                (primary, vec![run(Back, primary), end])
            }
        };
        self.primary = next_primary;
        steps
    }

    /// Adds a change that the next procedure has to cope with.
    fn maintain(&mut self, settings: &[Setting]) {
        let standby = self.primary.other();
        let part = self.pick(&[All, First, Others]);
        let choices = [
            (Step::Wipe(standby, part), None),
            (Step::ShrinkQuota(standby), None),
            (Step::Fill, None),
            (Step::Replace(standby), Some(Setting::ThreeMembers(standby))),
            (
                Step::OmitSettings(self.primary),
                Some(Setting::ThreeMembers(self.primary)),
            ),
            (Step::ChangePassword, Some(Setting::Passwords)),
            (Step::ChangeKey, Some(Setting::Archives)),
            (Step::ReadOnlyArchives(true), Some(Setting::Archives)),
        ];
        // A change that needs a setting has fewer chances, so it weighs more.
        let weight = |(_, needed): &(Step, Option<Setting>)| {
            needed.map_or(1, |setting| 3 * u8::from(settings.contains(&setting)))
        };
        self.steps
            .push(choices.choose_weighted(&mut self.random, weight).unwrap().0);
    }

    fn follow(&mut self, procedure: &[Step]) {
        // The last step is the one that is forgotten most often.
        let forgets = procedure.len() > 2 && self.random.random_bool(0.4);
        for &step in &procedure[..procedure.len() - usize::from(forgets)] {
            let steps = match (step, self.random.random_range(0..20)) {
                (Step::Run(..), 0) => vec![step, step],
                (Step::Run(task, place, _), 1) => vec![self.interrupt(task, place)],
                (Step::Run(task, place, _), 2) => vec![self.interrupt(task, place), step],
                (Step::Run(task, place, _), 3) => vec![Step::Run(task, place, First)],
                (Step::Run(task, place, part), 4) => {
                    vec![Step::Run(task, place.other(), part), step]
                }
                (_, 5 | 6) => vec![self.any_step(), step],
                _ => vec![step],
            };
            self.steps.extend(steps);
        }

        // A command that has reached only some members is given to the others later.
        for &step in procedure {
            if let Step::Run(task, place, First) = step
                && self.random.random_bool(0.6)
            {
                self.steps.push(Step::Run(task, place, Others));
            }
        }
    }

    fn interrupt(&mut self, task: Task, place: Place) -> Step {
        let prints_progress = matches!(task, Task::CutOver(_));
        let interruption = Interruption {
            lines: if prints_progress {
                self.random.random_range(3..=5)
            } else {
                0
            },
            millis: 10 << self.random.random_range(0..6),
            crashes_site: self.random.random_bool(0.4),
        };
        Step::Interrupt(task, place, interruption)
    }

    fn any_step(&mut self) -> Step {
        use {Step::*, Task::*};

        let (place, part) = (self.pick(&[East, West]), self.pick(&[All, First, Others]));
        if self.random.random() {
            let task = self.pick(&[
                ForceAbort, Switchover, Demote, Promote, Abandon, Cancel, Rejoin,
            ]);
            return Run(task, place, part);
        }
        let begins = self.random.random();
        self.pick(&[
            Kill(place, part),
            Pause(place, part),
            Start(place),
            Partition(begins),
            ReadOnlyArchives(begins),
            Fill,
        ])
    }
}
