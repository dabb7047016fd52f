//! Fault injection and repair.

use std::collections::{BTreeMap, BTreeSet};

use rand::{Rng, rngs::StdRng};
use state::{Member, members};

use crate::{
    disk::{Crash, Disk},
    network::Direction,
    world::{Event, MILLI, NORMAL_APPLY_DELAY, NORMAL_DISK_LATENCY, SECOND, Time, World, member},
};

/// Each world picks one of these as the number of voters below which it does not shrink.
const MIN_VOTERS_CHOICES: [usize; 2] = [1, 3];
/// The maximum number of voters.
const MAX_VOTERS: usize = 5;
/// A learner is promoted when it has this percentage of the leader's log.
const CAUGHT_UP_PERCENT: u64 = 90;

/// A temporary fault that is due for repair. The number is the ID of the affected member.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Repair {
    Network,
    SlowDisk(u64),
    SlowApply(u64),
    CrashCountdown(u64),
}

/// The state of external actions on members: membership changes and disk damage.
pub(crate) struct Admin {
    /// The ID of the next member.
    next_member_id: u64,
    /// The IDs of added members that have a host already, so that none is started twice.
    pub started: BTreeSet<u64>,
    /// For each member with a flipped bit, a copy of its disk from before the damage.
    pub intact_disks: BTreeMap<u64, Disk>,
    /// Whether crashes may flip bits on disks.
    flips_bits: bool,
    /// The minimum number of voters.
    min_voters: usize,
}

impl Admin {
    pub fn new(next_member_id: u64, rng: &mut StdRng) -> Self {
        Self {
            next_member_id,
            min_voters: MIN_VOTERS_CHOICES[rng.random_range(0..MIN_VOTERS_CHOICES.len())],
            started: BTreeSet::new(),
            intact_disks: BTreeMap::new(),
            flips_bits: true,
        }
    }

    /// The ID for a new member.
    pub fn take_member_id(&mut self) -> u64 {
        self.next_member_id += 1;
        self.next_member_id - 1
    }

    /// Whether to flip a bit on the disk of a member that just crashed.
    pub fn should_flip_bit(&self, rng: &mut StdRng) -> bool {
        self.flips_bits && rng.random_bool(0.05)
    }
}

impl World {
    /// Injects one random fault, and schedules the next. Each `inject_*` method returns the fault's name for the
    /// report, or `None` if the fault is not possible at the moment.
    pub(crate) fn inject_fault(&mut self) {
        let delay = self.rng.random_range(SECOND / 2..4 * SECOND);
        self.schedule_after(delay, Event::Fault);

        // Removed members get no faults, because a small cluster may still need their vote (see `World::stop_removed`).
        let ids: Vec<u64> = self
            .hosts
            .iter()
            .filter(|(_, host)| !host.removed)
            .map(|(id, _)| *id)
            .collect();
        let id = ids[self.rng.random_range(0..ids.len())];
        let duration = self.rng.random_range(100 * MILLI..6 * SECOND);

        // The width of each arm is the percentage of faults of that kind.
        let fault_name = match self.rng.random_range(0..100) {
            0..14 => self.inject_crash(id),
            14..22 => self.inject_crash_countdown(id),
            22..27 => self.inject_disk_failure(id),
            27..31 => self.inject_full_disk(id),
            31..33 => self.inject_power_cut_of_all(&ids),
            33..50 => self.inject_network_fault(id, &ids, duration),
            50..60 => self.inject_slow_disk(id, duration),
            60..66 => self.inject_pause(id, duration),
            66..70 => self.inject_slow_apply(id, duration),
            70..74 => self.inject_clock_jump(id),
            74..82 => self.inject_leadership_transfer(&ids),
            _ => self.inject_membership_change(),
        };
        if let Some(fault_name) = fault_name {
            *self.report.faults.entry(fault_name).or_default() += 1;
        }
    }

    fn is_up(&self, id: u64) -> bool {
        self.hosts.get(&id).is_some_and(|host| host.node.is_some())
    }

    /// Crashes a running member immediately. Returns the fault's name for the report.
    fn inject_crash(&mut self, id: u64) -> Option<&'static str> {
        if !self.is_up(id) {
            return None;
        }
        let kind = self.random_crash_kind();
        self.crash(id, kind);
        Some(match kind {
            Crash::Kill => "kill",
            Crash::PowerCut => "power cut",
        })
    }

    /// Makes a member crash at one of its next crash points. The countdown is canceled if it has not ended in time.
    fn inject_crash_countdown(&mut self, id: u64) -> Option<&'static str> {
        let crash_points = self.rng.random_range(0..60);
        self.node(id)?.crash_countdown = Some(crash_points);
        self.schedule_after(10 * SECOND, Event::Repair(Repair::CrashCountdown(id)));
        Some("crash within a step")
    }

    /// Makes a member's file system fail after a few more calls, which crashes the member.
    fn inject_disk_failure(&mut self, id: u64) -> Option<&'static str> {
        let calls_until_failure = self.rng.random_range(0..30);
        let node = self.node(id)?;
        node.disk_may_fail = true;
        node.disk.files.fail_after(calls_until_failure);
        Some("failing disk")
    }

    /// Leaves less than 8 KiB free on a member's disk. The member crashes when it runs out of space.
    fn inject_full_disk(&mut self, id: u64) -> Option<&'static str> {
        let free_bytes = self.rng.random_range(0..(8 << 10));
        let node = self.node(id)?;
        node.disk_may_fail = true;
        node.disk.files.set_free_bytes(free_bytes);
        Some("full disk")
    }

    /// All members lose their power at once.
    fn inject_power_cut_of_all(&mut self, ids: &[u64]) -> Option<&'static str> {
        let running: Vec<u64> = ids.iter().copied().filter(|id| self.is_up(*id)).collect();
        for id in running {
            self.crash(id, Crash::PowerCut);
        }
        Some("power cut of all")
    }

    /// Partitions member `id`, or degrades the whole network, for `duration`. Returns the fault's name for the report.
    fn inject_network_fault(
        &mut self,
        id: u64,
        ids: &[u64],
        duration: Time,
    ) -> Option<&'static str> {
        let others: Vec<u64> = ids.iter().copied().filter(|other| *other != id).collect();
        // A cluster of one member has no peer, and so gets no network fault.
        let peer = *others.get(self.rng.random_range(0..others.len().max(1)))?;
        self.schedule_after(duration, Event::Repair(Repair::Network));

        Some(match self.rng.random_range(0..7) {
            0 => {
                self.network.cut_links.insert((id, peer));
                "one-way cut"
            }
            1 => {
                self.network.isolate(id, &others, Direction::Both);
                "isolation"
            }
            2 => {
                let direction = Direction::one_way(self.rng.random_bool(0.5));
                self.network.isolate(id, &others, direction);
                "one-way isolation"
            }
            3 => {
                self.network.lost_permille = self.rng.random_range(10..300);
                "loss"
            }
            4 => {
                self.network.duplicated_permille = self.rng.random_range(10..300);
                "doubles"
            }
            5 => {
                self.network.max_extra_latency = self.rng.random_range(5 * MILLI..800 * MILLI);
                "delays"
            }
            _ => {
                // Both directions between the two members hold their messages, and deliver them when the fault ends.
                let end = self.now + duration;
                for link in [(id, peer), (peer, id)] {
                    self.network.stalled_until.insert(link, end);
                }
                "clog"
            }
        })
    }

    /// Makes a member's disk slow, or hangs it completely, for `duration`.
    fn inject_slow_disk(&mut self, id: u64, duration: Time) -> Option<&'static str> {
        let now = self.now;
        let hangs = self.rng.random_bool(0.3);
        let latency = self.rng.random_range(20 * MILLI..600 * MILLI);
        let host = self.hosts.get_mut(&id)?;
        if hangs {
            host.disk_hung_until = now + duration;
            return Some("hung disk");
        }
        host.max_disk_latency = latency;
        self.schedule_after(duration, Event::Repair(Repair::SlowDisk(id)));
        Some("slow disk")
    }

    /// Freezes a member for `duration`, like SIGSTOP.
    fn inject_pause(&mut self, id: u64, duration: Time) -> Option<&'static str> {
        let now = self.now;
        self.hosts.get_mut(&id)?.paused_until = now + duration;
        Some("pause")
    }

    /// For `duration`, a member applies its batches with a random delay, so that its state lags behind its log.
    fn inject_slow_apply(&mut self, id: u64, duration: Time) -> Option<&'static str> {
        let latency = self.rng.random_range(20 * MILLI..2 * SECOND);
        self.hosts.get_mut(&id)?.max_apply_delay = latency;
        self.schedule_after(duration, Event::Repair(Repair::SlowApply(id)));
        Some("slow apply")
    }

    /// Called when a snapshot reaches a member. Sometimes delays the installation, and meanwhile drops the member's
    /// incoming messages, so that it may need another snapshot.
    pub(crate) fn maybe_inject_install_fault(&mut self, id: u64) {
        if !self.settings.faults || self.rng.random_bool(0.7) {
            return;
        }
        let partition_duration = self.rng.random_range(SECOND..4 * SECOND);
        let apply_delay = self.rng.random_range(2 * SECOND..10 * SECOND);
        let others: Vec<u64> = self
            .hosts
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        self.network.isolate(id, &others, Direction::Incoming);
        if let Some(host) = self.hosts.get_mut(&id) {
            host.max_apply_delay = apply_delay;
        }
        self.schedule_after(partition_duration, Event::Repair(Repair::Network));
        self.schedule_after(apply_delay, Event::Repair(Repair::SlowApply(id)));
        *self.report.faults.entry("slow install").or_default() += 1;
    }

    /// Called when a member wins an election. Sometimes injects a fault that delays the commit of the first entry of
    /// its term. The new leader must not serve reads before that commit.
    pub(crate) fn maybe_inject_leader_fault(&mut self, id: u64) {
        if !self.settings.faults || self.rng.random_bool(0.7) {
            return;
        }

        let duration = self.rng.random_range(50 * MILLI..2 * SECOND);
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let fault_name = match self.rng.random_range(0..5) {
            0 => self
                .inject_pause(id, duration)
                .map(|_| "pause of a new leader"),
            1 => self.node(id).map(|node| {
                // The leader crashes within its next 8 crash points, while it replicates its first entry. `duration`
                // only serves as a random number here.
                node.crash_countdown = Some(duration as u32 % 8);
                "crash of a new leader"
            }),
            2 => {
                for id in &ids {
                    if let Some(host) = self.hosts.get_mut(id) {
                        host.max_disk_latency = duration;
                    }
                    self.schedule_after(duration, Event::Repair(Repair::SlowDisk(*id)));
                }
                Some("slow disks under a new leader")
            }
            3 => self.inject_power_cut_of_followers(id, &ids),
            _ => {
                let others: Vec<u64> = ids.into_iter().filter(|other| *other != id).collect();
                let direction = Direction::one_way(self.rng.random());
                self.network.isolate(id, &others, direction);
                self.schedule_after(duration, Event::Repair(Repair::Network));
                Some("isolation of a new leader")
            }
        };

        if let Some(fault_name) = fault_name {
            *self.report.faults.entry(fault_name).or_default() += 1;
        }
    }

    /// Cuts the power of all members except the new leader, and partitions them from it. A member that forgot its vote
    /// would vote for another candidate in the same term, which is the bug that this fault is meant to expose.
    fn inject_power_cut_of_followers(&mut self, leader: u64, ids: &[u64]) -> Option<&'static str> {
        let is_remaining = |id: &u64| self.hosts.get(id).is_some_and(|host| !host.removed);
        let others: Vec<u64> = ids
            .iter()
            .copied()
            .filter(|id| *id != leader && is_remaining(id))
            .collect();
        if others.is_empty() {
            return None;
        }
        let partition_duration = self.rng.random_range(2 * SECOND..6 * SECOND);
        self.network.isolate(leader, &others, Direction::Both);
        self.schedule_after(partition_duration, Event::Repair(Repair::Network));
        for id in others {
            if self.is_up(id) {
                self.crash(id, Crash::PowerCut);
            }
        }
        Some("power cut of the voters of a new leader")
    }

    /// Called when a leader finds expired leases. Sometimes transfers leadership before the revocations are in the log,
    /// and drops the old leader's incoming messages. The new leader may renew the leases before the old one notices.
    pub(crate) fn maybe_inject_revocation_fault(&mut self, id: u64) {
        if !self.settings.faults || self.rng.random_bool(0.8) {
            return;
        }
        let others: Vec<u64> = self
            .hosts
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        if others.is_empty() {
            return;
        }
        let transferee = others[self.rng.random_range(0..others.len())];
        let duration = self.rng.random_range(100 * MILLI..SECOND);
        let Some(node) = self.node(id) else { return };
        node.driver.transfer_leader(transferee);
        self.network.isolate(id, &others, Direction::Incoming);
        self.schedule_after(duration, Event::Repair(Repair::Network));
        let fault_name = "transfer while leases end";
        *self.report.faults.entry(fault_name).or_default() += 1;
    }

    /// Moves a member's clock forward, in worlds that allow clock jumps.
    fn inject_clock_jump(&mut self, id: u64) -> Option<&'static str> {
        if !self.allows_clock_jumps {
            return None;
        }
        let jump = self.rng.random_range(0..5 * SECOND);
        self.hosts.get_mut(&id)?.clock_offset += jump;
        Some("clock jump")
    }

    fn inject_leadership_transfer(&mut self, ids: &[u64]) -> Option<&'static str> {
        let transferee = ids[self.rng.random_range(0..ids.len())];
        let leader = self.leader()?;
        self.node(leader)?.driver.transfer_leader(transferee);
        self.run_raft_thread(leader);
        Some("transfer")
    }

    /// The member with the newest term among those that consider themselves leader.
    fn leader(&self) -> Option<u64> {
        self.hosts
            .values()
            .filter_map(|host| host.node.as_deref())
            .map(|node| node.driver.status())
            .filter(|status| status.leader == status.id)
            .max_by_key(|status| status.term)
            .map(|status| status.id)
    }

    /// Adds, promotes or removes a member, if the server would allow it. Returns the name of the change for the report.
    fn inject_membership_change(&mut self) -> Option<&'static str> {
        let leader = self.leader()?;
        let status = self.node(leader)?.driver.status();
        let membership = self.node(leader)?.machine.published().members.clone();
        let learner = membership.learners().next().map(|member| member.id);
        let voters: Vec<u64> = membership.voters().map(|member| member.id).collect();
        // One random number from 0 to 9 makes all choices below.
        let choice = self.rng.random_range(0..10);

        // An existing learner is handled first: it is sometimes removed, and otherwise promoted once it has caught up.
        if let Some(learner) = learner {
            let matched_index = |id| {
                status
                    .peers
                    .iter()
                    .find(|peer| peer.id == id)
                    .map_or(0, |peer| peer.matched)
            };
            if choice < 2 {
                self.propose_member_change(leader, |request_id| {
                    members::remove(request_id, learner)
                });
                return Some("removal of a learner");
            }
            let has_caught_up =
                matched_index(learner) * 100 >= matched_index(leader) * CAUGHT_UP_PERCENT;
            if !has_caught_up || !membership.may_promote() {
                return None;
            }
            self.node(leader)?
                .propose_member_change(|request_id| members::promote(request_id, learner));
            self.run_raft_thread(leader);
            return Some("promotion");
        }

        // Grow the cluster half of the time, and always if it is at its minimum size.
        let min_voters = self.admin.min_voters;
        if voters.len() < MAX_VOTERS && (choice < 5 || voters.len() <= min_voters) {
            let new_learner = Member {
                is_learner: true,
                name: String::new(),
                ..member(self.admin.take_member_id())
            };
            self.propose_member_change(leader, |request_id| members::add(request_id, &new_learner));
            return Some("new learner");
        }

        // Otherwise remove a voter: the leader half of the time, and a random one the other half.
        if voters.len() <= min_voters {
            return None;
        }
        let removed = match choice % 2 {
            0 => leader,
            _ => voters[self.rng.random_range(0..voters.len())],
        };

        let remaining_active_voters = status.peers.iter().filter(|peer| {
            !peer.is_learner && peer.id != removed && (peer.recent_active || peer.id == leader)
        });
        // Like the server, refuse the removal unless the active voters that remain form a quorum.
        if remaining_active_voters.count() <= (voters.len() - 1) / 2
            || !membership.may_remove_voter(removed)
        {
            return None;
        }
        self.propose_member_change(leader, |request_id| members::remove(request_id, removed));
        Some(if removed != leader {
            "removal"
        } else if voters.len() == 2 {
            "removal of the leader of two"
        } else {
            "removal of the leader"
        })
    }

    fn propose_member_change(
        &mut self,
        leader: u64,
        change: impl FnOnce(u64) -> proto::raftpb::ConfChange,
    ) {
        if let Some(node) = self.node(leader) {
            node.propose_member_change(change);
        }
        self.run_raft_thread(leader);
    }

    pub(crate) fn repair(&mut self, repair: Repair) {
        match repair {
            Repair::Network => self.network.heal(),
            Repair::SlowDisk(id) => {
                if let Some(host) = self.hosts.get_mut(&id) {
                    host.max_disk_latency = NORMAL_DISK_LATENCY;
                }
            }
            Repair::SlowApply(id) => {
                if let Some(host) = self.hosts.get_mut(&id) {
                    host.max_apply_delay = NORMAL_APPLY_DELAY;
                }
            }
            Repair::CrashCountdown(id) => {
                if let Some(node) = self.node(id) {
                    node.crash_countdown = None;
                }
            }
        }
    }

    /// Repairs all faults, and disables new ones. Pauses are not cut short, because the steps of a paused member are
    /// already rescheduled to the end of its pause.
    pub(crate) fn repair_all(&mut self) {
        self.settings.faults = false;
        self.network.heal();
        let now = self.now;
        for host in self.hosts.values_mut() {
            host.disk_hung_until = now.min(host.disk_hung_until);
            host.max_disk_latency = NORMAL_DISK_LATENCY;
            host.max_apply_delay = NORMAL_APPLY_DELAY;
            if let Some(node) = host.node.as_deref_mut() {
                node.cancel_crashes();
            }
        }
    }
}
