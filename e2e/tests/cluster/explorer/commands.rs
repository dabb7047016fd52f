//! Runs the real commands, and compares what they claim with what clients see.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::process::CommandExt,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use e2e::{Kind, Process, tool};
use etcd_client::LeaseTimeToLiveOptions;
use jiff::Timestamp;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use super::{
    clients::Write,
    laws::{PATIENCE, Verdict, Violation, require},
    plan::{
        Interruption,
        Part::{self, All, First},
        Place::{self, East, Etcd, West},
        Setting, Stop, Task,
    },
    steps::{LEAVER, LOCK_LEASE},
    world::{Fence, World, within},
};

/// Above the longest timeout of a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(360);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A status may be a moment late, so it has to stay green through this many refusals.
const GREEN_REFUSALS: usize = 3;
/// A stop command that hangs holds a lock on this file.
const HANG_LOCK: &str = "stop.lock";

#[derive(Default)]
pub struct Report {
    pub is_success: bool,
    /// Standard output and standard error.
    pub text: String,
}

/// A command whose children are killed with it.
struct Group(Process);

impl Drop for Group {
    fn drop(&mut self) {
        // The group is usually empty by now.
        let _ = killpg(Pid::from_raw(self.0.pid() as i32), Signal::SIGKILL);
    }
}

impl World {
    /// Runs a command, and checks laws 3, 4 and 6 for it.
    pub fn run_checked(&mut self, task: Task, place: Place, part: Part) -> Verdict {
        let began = Timestamp::now();
        let was_serving = !self.current_writes().is_empty();
        let is_cutover = matches!(task, Task::CutOver(_));
        let was_copy = if is_cutover {
            self.is_on_etcd()
        } else {
            self.is_standby(place, part)
        };
        let is_delayed = was_copy && place == West && self.has(Setting::Delay);
        let is_possible = task == Task::Abandon
            || (task == Task::Switchover && self.has_journal() && !is_delayed);
        let was_green = was_copy && is_possible && self.is_green();

        let running = self.count_running(place);
        let mut report = self.run(task, place, part, None)?;
        require(
            self.count_running(place) == running,
            4,
            "a command makes a member exit",
            task,
        )?;

        let mut refusals = 0;
        while was_green && !report.is_success && self.stays_green() {
            refusals += 1;
            require(
                refusals < GREEN_REFUSALS,
                3,
                "the status is green, and a promotion fails",
                &report.text,
            )?;
            report = self.run(task, place, part, None)?;
        }

        if !report.is_success && is_delayed && self.is_standby(place, All) {
            let before = self.data_of(place);
            let now = self
                .clients
                .read(&self.endpoints(place, First))
                .unwrap_or_default();
            require(
                before.is_empty() || now.is_subset(&before),
                6,
                "a failed command has lifted the delay",
                task,
            )?;
        }
        if !report.is_success && was_serving && self.wait_for_write(|_| true).is_none() {
            let mended = if is_cutover {
                Task::CutOver(Stop::Works)
            } else {
                task
            };
            report = self.run(mended, place, part, None)?;
            let what = if is_cutover {
                "a failed cut-over stops all writes, and fails again"
            } else {
                "a failed command stops all writes, and fails again"
            };
            require(report.is_success, 4, what, &report.text)?;
        }
        if !report.is_success {
            return Ok(());
        }

        let serving = match task {
            Task::Back | Task::Demote | Task::Rejoin => return Ok(()),
            _ if report.text.contains("the new cluster accepts no writes") => return Ok(()),
            Task::Abort => Etcd,
            _ => place,
        };
        let write = self.wait_for_write(|write| write.place == serving);
        let write = write.ok_or_else(|| {
            Violation::new(
                4,
                "a command succeeds, and its site accepts no writes",
                task,
            )
        })?;
        if was_green {
            for index in self.select(place, All) {
                let serves = self.wait_for_write(|write| write.member == index).is_some();
                require(
                    serves,
                    3,
                    "the status was green, and the new cluster lacks a member",
                    &self.members[index].name,
                )?;
            }
        }
        if was_copy && is_cutover {
            self.check_cutover(write.member)?;
            self.check_handover(Etcd, write.member, began, &report)?;
        } else if was_copy && report.text.contains("is the primary") {
            self.check_handover(place.other(), write.member, began, &report)?;
        }
        Ok(())
    }

    fn stays_green(&self) -> bool {
        within(PATIENCE / 6, || (!self.is_green()).then_some(())).is_none()
    }

    fn check_cutover(&mut self, member: usize) -> Verdict {
        let running = self.count_running(Etcd);
        require(
            running <= self.select(Etcd, All).len() / 2,
            4,
            "a cut-over succeeds while a quorum of etcd runs",
            running,
        )?;

        let url = &self.members[member].url;
        let users = within(PATIENCE, || {
            self.clients
                .call(url, async |mut client| client.user_list().await)
        })
        .unwrap();
        let is_back = fs::exists(self.path("user-deleted")).unwrap()
            && users.users().contains(&LEAVER.to_owned());
        require(
            !is_back,
            4,
            "a deleted user is back after a cut-over",
            LEAVER,
        )
    }

    /// The new primary has the lock, and the writes of `source` that the command has promised.
    fn check_handover(
        &self,
        source: Place,
        member: usize,
        began: Timestamp,
        report: &Report,
    ) -> Verdict {
        let promised_until = match report.text.split_once("acknowledged before ") {
            Some((_, rest)) if rest.starts_with("an unknown time") => Timestamp::MIN,
            Some((_, rest)) => {
                let printed: Timestamp = rest.split(". ").next().unwrap().parse().unwrap();
                printed - self.clock_lead(source)
            }
            None => Timestamp::MAX,
        };
        let (writes, old_data) = (
            self.clients.writes_since(Timestamp::MIN),
            self.data_of(source),
        );
        // A wiped site may have loaded, from an old archive, what an earlier promotion has reported as lost.
        let (_, statuses) = self.status(&[self.members[member].place], All);
        let forks = statuses
            .iter()
            .filter_map(|status| status["forks"].as_array()?.split_last());
        let earlier: Vec<_> = forks.flat_map(|(_, earlier)| earlier).collect();
        let was_abandoned = |write: &Write| {
            earlier.iter().any(|fork| {
                fork["isForced"] == true
                    && fork["source"] == format!("{:x}", write.cluster_id)
                    && fork["revision"].as_i64() < Some(write.revision)
            })
        };
        let expected: BTreeSet<u64> = writes
            .iter()
            .filter(|write| {
                old_data.contains(&write.number)
                    || (write.place == source && write.acknowledged_at >= began)
            })
            .filter(|write| write.acknowledged_at < promised_until && !was_abandoned(write))
            .map(|write| write.number)
            .collect();
        self.check_has_writes(member, &expected)?;

        // A cluster that began empty never had the lock.
        if !expected.contains(&writes[0].number) {
            return Ok(());
        }
        let renew = async |mut client: etcd_client::Client| {
            client.lease_keep_alive(LOCK_LEASE).await?;
            client
                .lease_time_to_live(LOCK_LEASE, Some(LeaseTimeToLiveOptions::new().with_keys()))
                .await
        };
        let lease = within(PATIENCE, || {
            self.clients.call(&self.members[member].url, renew)
        });
        require(
            lease.as_ref().is_some_and(|lease| lease.keys().len() == 1),
            4,
            "the lock is lost",
            (&lease, &self.clients.history.lock().call_error),
        )
    }

    /// Runs a command to its end or its interruption, and records what it allows and forbids from now on.
    pub fn run(
        &mut self,
        task: Task,
        place: Place,
        part: Part,
        interruption: Option<Interruption>,
    ) -> Result<Report, Violation> {
        let Some(mut command) = self.command_for(task, place, part) else {
            return Ok(Report::default());
        };
        let task = if task == Task::ForceCancel {
            Task::Cancel
        } else {
            task
        };
        self.site(place)
            .fence
            .take_if(|fence| fence.lifted_by == task);
        command.process_group(0);
        let mut group = Group(self.spawn("command", command));
        let process = &mut group.0;

        let began = Instant::now();
        while process.is_running() {
            require(
                began.elapsed() < COMMAND_TIMEOUT,
                4,
                "a command does not end",
                task,
            )?;
            if let Some(interruption) = interruption
                && process.log().lines().count() >= interruption.lines
            {
                sleep(Duration::from_millis(interruption.millis));
                if interruption.crashes_site {
                    self.kill(place, All);
                }
                process.kill();
                if interruption.crashes_site {
                    self.start(place);
                }
            }
            sleep(POLL_INTERVAL);
        }
        let exit = process.wait_for_exit();
        let report = Report {
            is_success: exit.success(),
            text: process.log(),
        };
        self.note(&format!("{task:?} at {place:?}, {exit}\n{}", report.text));

        if exit.code().is_some()
            && let Ok(file) = fs::File::open(self.path(HANG_LOCK))
        {
            let has_ended = within(PATIENCE, || file.try_lock().ok()).is_some();
            require(has_ended, 4, "a stop command outlives its cut-over", "")?;
        }
        self.record(task, place, part, &report, interruption.is_some());
        Ok(report)
    }

    fn record(
        &mut self,
        task: Task,
        place: Place,
        part: Part,
        report: &Report,
        is_interrupted: bool,
    ) {
        let may_have_worked = report.is_success || is_interrupted;
        match task {
            Task::Demote | Task::Back if report.is_success => {
                let writes = self.clients.writes_since(Timestamp::MIN);
                let last = writes.iter().rfind(|write| write.place == place);
                self.site(place).fence = last.map(|write| Fence {
                    lifted_by: if task == Task::Back {
                        Task::ForceAbort
                    } else {
                        Task::Cancel
                    },
                    cluster_id: write.cluster_id,
                    since: Timestamp::now(),
                });
                if task == Task::Demote {
                    self.site(place).token = report.text.lines().last().map(str::to_owned);
                }
            }
            // The manual forbids the token from now on: a standby without a route cannot know that it is void.
            Task::Cancel if may_have_worked => self.site(place).token = None,
            Task::Rejoin if may_have_worked || report.text.contains(" is a standby") => {
                for index in self.select(place, part) {
                    self.members[index].released = self.members[index].data.clone();
                }
            }
            // A member that takes no part may have later writes. They are among those that are abandoned.
            Task::Abandon | Task::AbandonWithMembers | Task::AbandonWithoutClaim
                if may_have_worked =>
            {
                let members = self.select(place, All).into_iter();
                let least = members
                    .clone()
                    .map(|index| self.members[index].data.clone())
                    .min_by_key(BTreeSet::len)
                    .unwrap();
                for index in members {
                    let member = &mut self.members[index];
                    member.released.extend(member.data.difference(&least));
                }
            }
            _ => {}
        }
    }

    /// `None` if the administrator lacks the token or cluster ID for it.
    fn command_for(&mut self, task: Task, place: Place, part: Part) -> Option<Command> {
        let endpoints = self.endpoints(place, part);
        let followers = self.list(East, part, |member| member.peer_url.clone());
        let migration = format!("--from={} --to={followers}", self.source_endpoints());
        let standby = |words: &str| format!("standby {words} --endpoints={endpoints}");
        let arguments = match task {
            Task::CutOver(_) => format!("migrate cutover {migration}"),
            Task::Abort => format!("migrate abort {migration}"),
            Task::ForceAbort => format!("migrate abort --force --from={endpoints}"),
            Task::Back => format!("migrate back --from={endpoints} --etcd-version=3.5 back.db"),
            Task::Switchover => standby("switchover"),
            Task::Demote => standby(&format!("demote --successor={}", place.other().name())),
            Task::Promote => standby(&format!(
                "promote --promotion-token={}",
                self.sites[&place.other()].token.as_ref()?
            )),
            Task::Abandon | Task::AbandonWithMembers | Task::AbandonWithoutClaim => {
                let mut words = format!("promote --abandon={}", self.id_to_abandon(place, part)?);
                if task == Task::AbandonWithMembers {
                    words += &format!(" --members={}", self.initial_cluster(place, part));
                } else if task == Task::AbandonWithoutClaim {
                    words += " --without-claim";
                }
                standby(&words)
            }
            Task::Cancel => standby("cancel"),
            Task::ForceCancel => standby("cancel --force"),
            Task::Rejoin => standby("rejoin"),
        };
        let mut command = self.command(Kind::Cairn, &arguments);
        if let Task::CutOver(stop) = task {
            command.args(["--stop-command", &self.stop_command(stop)]);
        }
        Some(command)
    }

    fn id_to_abandon(&self, place: Place, part: Part) -> Option<String> {
        let (_, statuses) = self.status(&[place], part);
        let status = statuses
            .iter()
            .max_by_key(|status| status["index"].as_u64())?;
        let id = match status["role"].as_str()? {
            "standby" | "fenced" => &status["clusterId"],
            "superseded" => &status["successor"]["clusterId"],
            // The command is taken from the shell's history.
            _ => &status["forks"].as_array()?.last()?["source"],
        };
        id.as_str().map(str::to_owned)
    }

    fn stop_command(&mut self, stop: Stop) -> String {
        // These processes are not waited for while the command runs, so their IDs stay theirs.
        self.collect_exits();
        let members = self.select(Etcd, if stop == Stop::StopsOne { First } else { All });
        let processes = members
            .iter()
            .flat_map(|&index| &self.members[index].process);
        let kill: String = processes
            .map(|process| format!("kill -s KILL {}; ", process.pid()))
            .collect();
        match stop {
            Stop::Works | Stop::StopsOne => kill + "true",
            Stop::FailsAfterwards => kill + "false",
            Stop::Hangs => format!(
                "flock {HANG_LOCK} sleep {}; false",
                COMMAND_TIMEOUT.as_secs()
            ),
            Stop::DeletesUser => format!(
                "'{}' --endpoints={} user delete {LEAVER} && touch user-deleted; sleep 5; {kill} true",
                tool("etcdctl").display(),
                self.endpoints(Etcd, All)
            ),
        }
    }
}
