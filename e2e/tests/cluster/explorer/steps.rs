//! Takes the steps of a plan.

use std::{fs, path::Path, thread::sleep, time::Duration};

use e2e::{client::LIMIT, etcdctl::assert_success};
use etcd_client::{LeaseGrantOptions, LockOptions};
use jiff::Timestamp;
use nix::mount::MsFlags;

use super::{
    clients::ADMIN,
    laws::{PATIENCE, Verdict, Violation, require},
    plan::{
        Part::{self, All, First},
        Place::{self, East, Etcd, West},
        Setting, Step, Stop, Task,
    },
    world::{World, within},
};

/// The lease of the lock. Its TTL outlasts any plan.
pub const LOCK_LEASE: i64 = 1;
const LOCK_TTL_SECONDS: i64 = 86_400;
/// The user that a stop command may delete.
pub const LEAVER: &str = "leaver";
/// The `--bump-revision` of the manual.
const REVISION_BUMP: i64 = 1_000_000_000;
/// How long the administrator waits for a green status after a step. An archive is about ten seconds behind.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(12);
/// Time for the members to notice a step.
const NOTICE_DELAY: Duration = Duration::from_secs(2);

impl World {
    /// Starts the first cluster with its users and lock, and the one that copies it.
    pub fn set_up(&mut self) {
        let first = if self.has(Setting::Migration) {
            Etcd
        } else {
            East
        };
        self.start(first);
        let url = self.endpoints(first, First);
        let has_passwords = self.has(Setting::Passwords);
        let prepare = async |mut client: etcd_client::Client| {
            // What an earlier try has created is refused. If it is missing, the next call fails.
            let _ = client
                .lease_grant(
                    LOCK_TTL_SECONDS,
                    Some(LeaseGrantOptions::new().with_id(LOCK_LEASE)),
                )
                .await;
            client
                .lock("lock", Some(LockOptions::new().with_lease(LOCK_LEASE)))
                .await?;
            for user in ["root", ADMIN, LEAVER] {
                let _ = client.user_add(user, user, None).await;
                client.user_grant_role(user, "root").await?;
            }
            if has_passwords {
                client.auth_enable().await?;
            }
            Ok(())
        };
        within(LIMIT, || self.clients.call(&url, prepare)).expect("the first cluster serves");
        within(LIMIT, || {
            self.clients.history.lock().has_watched.then_some(())
        })
        .expect("a write and its event");

        self.start(first.other());
        within(LIMIT, || self.is_settled().then_some(())).expect("the first copy");
    }

    fn is_settled(&self) -> bool {
        let (outcome, statuses) = if self.is_on_etcd() {
            let followers = self.list(East, All, |member| member.peer_url.clone());
            let outcome = self.cairn(&format!("migrate status -wjson --to={followers}"));
            let statuses = serde_json::from_str(&outcome.output).unwrap_or_default();
            (outcome, statuses)
        } else {
            self.status(&[East, West], All)
        };
        let compares_soon = self.is_on_etcd() || (self.has_journal() && !self.has(Setting::Delay));
        let mut copies = statuses
            .iter()
            .filter(|status| compares_soon && status["role"] != "primary");
        outcome.code == 0 && copies.all(|status| status["comparedRevision"].as_i64() > Some(0))
    }

    /// Takes a step, lets the members react, and checks the laws.
    pub fn take(&mut self, step: Step) -> Verdict {
        self.note(&format!("{step:?}"));
        self.act(step)?;
        sleep(NOTICE_DELAY);
        let has_standby = self.count_running(West) > 0;
        let is_outage = matches!(
            step,
            Step::Interrupt(..) | Step::Kill(..) | Step::Pause(..) | Step::Lose(_)
        );
        if !is_outage && (has_standby || self.is_on_etcd()) {
            within(SETTLE_TIMEOUT, || self.is_settled().then_some(()));
        }
        self.check_laws()
    }

    fn act(&mut self, step: Step) -> Verdict {
        match step {
            Step::Run(task, place, part) => self.run_checked(task, place, part)?,
            Step::Interrupt(task, place, interruption) => {
                drop(self.run(task, place, All, Some(interruption))?)
            }
            Step::Kill(place, part) => self.kill(place, part),
            Step::Pause(place, part) => {
                for index in self.select(place, part) {
                    let member = &mut self.members[index];
                    member.is_paused = true;
                    member
                        .process
                        .iter()
                        .for_each(|process| process.signal("STOP"));
                }
            }
            // No design can keep a replaced etcd from answering once it is started again.
            Step::Start(Etcd) if !self.is_on_etcd() => {}
            Step::Start(place) => self.start(place),
            Step::Lose(place) => self.lose(place),
            // A voter that returns without its log is outside of Raft's promises, also in etcd.
            Step::Wipe(place, part) if part != All && !self.is_standby(place, All) => {}
            Step::Wipe(place, part) => {
                self.erase(place, part);
                self.start(place);
            }
            Step::Replace(place) => self.replace_member(place),
            Step::BackUp(place) => {
                self.cairn(&format!(
                    "snapshot save backup.db --endpoints={}",
                    self.endpoints(place, First)
                ));
            }
            Step::Restore(place) => self.restore_backup(place),
            Step::ReturnToEtcd(place) => self.return_to_etcd(place)?,
            Step::Partition(is_partitioned) => {
                self.is_partitioned = is_partitioned;
                self.link.set_cut(is_partitioned);
            }
            Step::ReadOnlyArchives(is_read_only) => {
                let mut flags = MsFlags::MS_REMOUNT;
                flags.set(MsFlags::MS_RDONLY, is_read_only);
                // The mount is busy while a claim is written.
                within(LIMIT, || self.mount_archives(flags).ok()).unwrap();
            }
            // With the archive as its only feed, a delayed standby would load the current state.
            Step::ChangeKey if self.has(Setting::Delay) || !self.is_green() => {}
            Step::ChangeKey => self.change_key(),
            Step::ChangePassword => self.change_password(),
            Step::ShrinkQuota(place) if !self.is_standby(place, All) => {}
            Step::ShrinkQuota(place) => self.restart_with_quota(place, true),
            Step::OmitSettings(place) => self.omit_settings(place)?,
            Step::Fill => self.fill(),
        }
        Ok(())
    }

    fn lose(&mut self, place: Place) {
        self.erase(place, All);
        self.site(place).is_lost = true;
    }

    fn restart_with_quota(&mut self, place: Place, is_small: bool) {
        self.site(place).has_small_quota = is_small;
        self.kill(place, All);
        self.start(place);
    }

    /// Law 3. Such a member would not notice a successor, so neither the status nor a planned change may pass.
    fn omit_settings(&mut self, place: Place) -> Verdict {
        let has_others = self.has(Setting::ThreeMembers(place));
        if !has_others || !self.is_green() || !self.is_standby(place.other(), All) {
            return Ok(());
        }
        let first = self.select(place, First)[0];
        self.members[first].lacks_settings = true;
        self.kill(place, First);
        self.start(place);
        let is_reported = |world: &Self| {
            let (outcome, _) = world.status(&[place], Part::Others);
            outcome.errors.contains("lacks --cairn-site")
        };
        let is_reported = within(PATIENCE, || is_reported(self).then_some(())).is_some();
        require(
            is_reported,
            3,
            "a member without the name of its site is green",
            place,
        )?;
        let report = self.run(Task::Demote, place, All, None)?;
        require(
            !report.is_success,
            3,
            "a demotion passes a red status",
            &report.text,
        )?;

        self.members[first].lacks_settings = false;
        self.kill(place, First);
        self.start(place);
        Ok(())
    }

    /// Both sites restart with the new addresses.
    fn replace_member(&mut self, place: Place) {
        if !self.is_green() || !self.is_standby(place, All) {
            return;
        }
        self.kill(East, All);
        self.kill(West, All);
        let last = *self.select(place, All).last().unwrap();
        self.members[last].is_replaced = true;
        self.members[last].data.clear();
        self.add_member(place);
        self.start(East);
        self.start(West);
    }

    fn restore(&mut self, place: Place, file_and_flags: &str) {
        self.erase(place, All);
        for index in self.select(place, All) {
            assert_success(self.cairn(&format!(
                "snapshot restore {file_and_flags} --for-etcd={} {}",
                place == Etcd,
                self.identity_flags(index)
            )));
        }
        self.site(place).restored_at = Some(Timestamp::now());
        self.start(place);
    }

    fn restore_backup(&mut self, place: Place) {
        if !Path::new(&self.path("backup.db")).exists() {
            return;
        }
        // The bump is the administrator's choice, so here it always passes the revisions that clients have seen.
        let writes = self.clients.writes_since(Timestamp::MIN);
        let newest = writes.iter().map(|write| write.revision).max().unwrap();
        let bump = (newest / REVISION_BUMP + 1) * REVISION_BUMP;
        self.restore(
            place,
            &format!("backup.db --bump-revision={bump} --mark-compacted"),
        );
    }

    fn return_to_etcd(&mut self, place: Place) -> Verdict {
        let is_saved = self.sites[&place]
            .fence
            .is_some_and(|fence| fence.lifted_by == Task::ForceAbort);
        if !is_saved {
            return Ok(());
        }
        let expected = self.data_of(place);
        self.lose(East);
        self.lose(West);
        self.restore(Etcd, "back.db");
        let write = self.wait_for_write(|write| write.place == Etcd);
        let write =
            write.ok_or_else(|| Violation::new(4, "etcd does not serve after the way back", ""))?;
        self.check_has_writes(write.member, &expected)
    }

    fn last_writer_url(&self) -> &str {
        &self.members[self.clients.history.lock().writes.last().unwrap().member].url
    }

    /// Changes the password of root and its file, while both sites can learn of it.
    fn change_password(&self) {
        if self.has(Setting::Delay) || !self.is_green() {
            return;
        }
        let password = fs::read_to_string(self.path("password")).unwrap() + "+";
        let change = async |mut client: etcd_client::Client| {
            client.user_change_password("root", &*password).await
        };
        if within(SETTLE_TIMEOUT, || {
            self.clients.call(self.last_writer_url(), change)
        })
        .is_some()
        {
            fs::write(self.path("password"), &password).unwrap();
        }
    }

    fn fill(&self) {
        self.clients
            .call(self.last_writer_url(), async |mut client| {
                for _ in 0..100 {
                    client.put("filler", vec![b'x'; 32 << 10], None).await?;
                }
                Ok(())
            });
    }

    /// Law 5. Ends all faults but the loss of a site. Then tries the manual's remedies, and the commands that they name.
    pub fn recover(&mut self) -> Verdict {
        self.note("The faults end");
        self.act(Step::Partition(false))?;
        self.act(Step::ReadOnlyArchives(false))?;
        for place in [Etcd, East, West] {
            if self.sites[&place].has_small_quota {
                self.restart_with_quota(place, false);
            }
            self.act(Step::Start(place))?;
        }
        sleep(NOTICE_DELAY);
        within(SETTLE_TIMEOUT, || self.is_settled().then_some(()));
        self.check_laws()?;

        let first = self.clients.history.lock().writes[0];
        let candidates: &[Place] = if self.is_on_etcd() {
            &[Etcd]
        } else {
            &[East, West]
        };
        let has_data = |place: &Place| self.data_of(*place).contains(&first.number);
        let survivors: Vec<Place> = candidates.iter().copied().filter(has_data).collect();
        let serves = |world: &Self| {
            world
                .wait_for_write(|write| write.origin == first.origin)
                .is_some()
        };
        if survivors.is_empty() || serves(self) {
            return Ok(());
        }

        let mut remedies = Vec::new();
        for task in [
            Task::Switchover,
            Task::Promote,
            Task::Cancel,
            Task::ForceAbort,
            Task::Abandon,
        ] {
            remedies.extend(survivors.iter().map(|&place| (task, place)));
        }
        if survivors == [Etcd] {
            remedies = vec![(Task::Abort, East), (Task::CutOver(Stop::Works), East)];
        }
        let mut next = 0;
        while let Some(&(task, place)) = remedies.get(next) {
            next += 1;
            let mut report = self.run(task, place, All, None)?;
            if report
                .text
                .contains("Name those with the right data in --members")
            {
                let has_data = |part: &Part| {
                    let mut members = self.select(place, *part).into_iter();
                    members.all(|index| self.members[index].data.contains(&first.number))
                };
                if let Some(part) = [Part::Others, First].into_iter().find(has_data) {
                    report = self.run(Task::AbandonWithMembers, place, part, None)?;
                }
            }
            if report
                .text
                .contains("'cairn standby rejoin' here, and repeat this command")
            {
                self.run(Task::Rejoin, place, All, None)?;
                sleep(NOTICE_DELAY);
                report = self.run(task, place, All, None)?;
            }
            // No write of the first bootstrap is accepted, so that site serves other data.
            if report.text.contains("or stop that site first") {
                self.kill(place.other(), All);
                report = self.run(task, place, All, None)?;
            }
            let disarms = report.text.contains("run 'cairn alarm disarm'");
            if disarms {
                self.cairn(&format!(
                    "alarm disarm --endpoints={}",
                    self.endpoints(place, All)
                ));
            }
            if (report.is_success || disarms) && serves(self) {
                return self.check_laws();
            }
            for (words, advised) in [
                ("standby rejoin", Task::Rejoin),
                ("--force", Task::ForceCancel),
                ("--without-claim", Task::AbandonWithoutClaim),
            ] {
                if report.text.contains(words) && !remedies.contains(&(advised, place)) {
                    remedies.push((advised, place));
                }
            }
        }
        require(
            serves(self),
            5,
            "no advice leads to a cluster with the data",
            survivors,
        )
    }
}
