//! Fault injection and repair.

use std::collections::{BTreeMap, BTreeSet};

use rand::{Rng, rngs::StdRng};
use state::{Member, members};

use crate::{
    disk::{Crash, Disk},
    network::Direction,
    world::{Event, MILLI, SECOND, Time, World, member},
};

/// The possible values for the minimum number of voters.
const MIN_VOTERS: [usize; 2] = [1, 3];
/// The maximum number of voters.
const MAX_VOTERS: usize = 5;
/// A learner is promoted when it has this percentage of the leader's log.
const READY_PERCENT: u64 = 90;

/// A fault to repair after a while.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Repair {
    Network,
    Disk(u64),
    Apply(u64),
    CrashCountdown(u64),
}

/// The state of external actions on members: membership changes and disk damage.
pub(crate) struct Admin {
    /// The ID of the next member.
    next_member_id: u64,
    /// Members that were started after they were added.
    pub started: BTreeSet<u64>,
    /// Disks as they were before a bit was flipped.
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
            min_voters: MIN_VOTERS[rng.random_range(0..MIN_VOTERS.len())],
            started: BTreeSet::new(),
            intact_disks: BTreeMap::new(),
            flips_bits: true,
        }
    }

    /// Whether to flip a bit on the disk of a member that just crashed.
    pub fn should_flip_bit(&self, rng: &mut StdRng) -> bool {
        self.flips_bits && rng.random_bool(0.05)
    }
}

impl World {
    /// Injects one fault.
    pub(crate) fn inject_fault(&mut self) {
        let delay = self.rng.random_range(SECOND / 2..4 * SECOND);
        self.schedule_after(delay, Event::Fault);

        // Removed members get no faults: they must stay up, see `World::stop_removed`.
        let ids: Vec<u64> = self
            .hosts
            .iter()
            .filter(|(_, host)| !host.removed)
            .map(|(id, _)| *id)
            .collect();
        let id = ids[self.rng.random_range(0..ids.len())];
        let duration = self.rng.random_range(100 * MILLI..6 * SECOND);

        // The widths of the ranges are percentages.
        let name = match self.rng.random_range(0..100) {
            0..14 => self.fault_crash(id),
            14..22 => self.fault_crash_countdown(id),
            22..27 => self.fault_disk_fails(id),
            27..31 => self.fault_disk_full(id),
            31..33 => self.fault_power_cut(&ids),
            33..50 => self.fault_network(id, &ids, duration),
            50..60 => self.fault_disk_slow(id, duration),
            60..66 => self.fault_pause(id, duration),
            66..70 => self.fault_apply_slow(id, duration),
            70..74 => self.fault_clock(id),
            74..82 => self.fault_transfer(&ids),
            _ => self.change_members(),
        };
        if let Some(name) = name {
            *self.report.faults.entry(name).or_default() += 1;
        }
    }

    fn is_up(&self, id: u64) -> bool {
        self.hosts.get(&id).is_some_and(|host| host.node.is_some())
    }

    fn fault_crash(&mut self, id: u64) -> Option<&'static str> {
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

    /// A member crashes at one of its next steps.
    fn fault_crash_countdown(&mut self, id: u64) -> Option<&'static str> {
        let steps = self.rng.random_range(0..60);
        self.node(id)?.crash_countdown = Some(steps);
        self.schedule_after(10 * SECOND, Event::Repair(Repair::CrashCountdown(id)));
        Some("crash within a step")
    }

    /// A member crashes during one of its next writes.
    fn fault_disk_fails(&mut self, id: u64) -> Option<&'static str> {
        let calls = self.rng.random_range(0..30);
        let node = self.node(id)?;
        node.disk_may_fail = true;
        node.disk.files.fail_after(calls);
        Some("failing disk")
    }

    fn fault_disk_full(&mut self, id: u64) -> Option<&'static str> {
        let bytes = self.rng.random_range(0..8 << 10);
        let node = self.node(id)?;
        node.disk_may_fail = true;
        node.disk.files.fill_after(bytes);
        Some("full disk")
    }

    /// All members lose their power at once.
    fn fault_power_cut(&mut self, ids: &[u64]) -> Option<&'static str> {
        for id in ids
            .iter()
            .copied()
            .filter(|id| self.is_up(*id))
            .collect::<Vec<_>>()
        {
            self.crash(id, Crash::PowerCut);
        }
        Some("power cut of all")
    }

    fn fault_network(&mut self, id: u64, ids: &[u64], duration: Time) -> Option<&'static str> {
        let others: Vec<u64> = ids.iter().copied().filter(|other| *other != id).collect();
        let other = *others.get(self.rng.random_range(0..others.len().max(1)))?;
        self.schedule_after(duration, Event::Repair(Repair::Network));

        Some(match self.rng.random_range(0..7) {
            0 => {
                self.network.cut.insert((id, other));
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
                let end = self.now + duration;
                for link in [(id, other), (other, id)] {
                    self.network.stalled_until.insert(link, end);
                }
                "clog"
            }
        })
    }

    fn fault_disk_slow(&mut self, id: u64, duration: Time) -> Option<&'static str> {
        let now = self.now;
        let hangs = self.rng.random_bool(0.3);
        let latency = self.rng.random_range(20 * MILLI..600 * MILLI);
        let host = self.hosts.get_mut(&id)?;
        if hangs {
            host.disk_hung_until = now + duration;
            return Some("hung disk");
        }
        host.max_disk_latency = latency;
        self.schedule_after(duration, Event::Repair(Repair::Disk(id)));
        Some("slow disk")
    }

    fn fault_pause(&mut self, id: u64, duration: Time) -> Option<&'static str> {
        let now = self.now;
        self.hosts.get_mut(&id)?.paused_until = now + duration;
        Some("pause")
    }

    fn fault_apply_slow(&mut self, id: u64, duration: Time) -> Option<&'static str> {
        let latency = self.rng.random_range(20 * MILLI..2 * SECOND);
        self.hosts.get_mut(&id)?.max_apply_delay = latency;
        self.schedule_after(duration, Event::Repair(Repair::Apply(id)));
        Some("slow apply")
    }

    /// Runs while a member installs a snapshot. Sometimes delays the installation, and partitions the member until it
    /// needs another snapshot.
    pub(crate) fn disturb_install(&mut self, id: u64) {
        if !self.settings.faults || self.rng.random_bool(0.7) {
            return;
        }
        let partition_duration = self.rng.random_range(SECOND..4 * SECOND);
        let latency = self.rng.random_range(2 * SECOND..10 * SECOND);
        let others: Vec<u64> = self
            .hosts
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        self.network.isolate(id, &others, Direction::Incoming);
        if let Some(host) = self.hosts.get_mut(&id) {
            host.max_apply_delay = latency;
        }
        self.schedule_after(partition_duration, Event::Repair(Repair::Network));
        self.schedule_after(latency, Event::Repair(Repair::Apply(id)));
        *self.report.faults.entry("slow install").or_default() += 1;
    }

    /// Runs when a member wins an election. Sometimes delays the first entry of its term, before which it must not
    /// serve reads.
    pub(crate) fn disturb_leader(&mut self, id: u64) {
        if !self.settings.faults || self.rng.random_bool(0.7) {
            return;
        }

        let duration = self.rng.random_range(50 * MILLI..2 * SECOND);
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        let name = match self.rng.random_range(0..5) {
            0 => self
                .fault_pause(id, duration)
                .map(|_| "pause of a new leader"),
            1 => self.node(id).map(|node| {
                // The leader crashes while it replicates the entry to a quorum.
                node.crash_countdown = Some(duration as u32 % 8);
                "crash of a new leader"
            }),
            2 => {
                for id in &ids {
                    if let Some(host) = self.hosts.get_mut(id) {
                        host.max_disk_latency = duration;
                    }
                    self.schedule_after(duration, Event::Repair(Repair::Disk(*id)));
                }
                Some("slow disks under a new leader")
            }
            3 => self.fault_voters(id, &ids),
            _ => {
                let others: Vec<u64> = ids.into_iter().filter(|other| *other != id).collect();
                let direction = Direction::one_way(self.rng.random());
                self.network.isolate(id, &others, direction);
                self.schedule_after(duration, Event::Repair(Repair::Network));
                Some("isolation of a new leader")
            }
        };

        if let Some(name) = name {
            *self.report.faults.entry(name).or_default() += 1;
        }
    }

    /// All possible voters of a new leader lose power, and restart partitioned from it. A member that forgot its vote
    /// would vote for another candidate in the same term.
    fn fault_voters(&mut self, leader: u64, ids: &[u64]) -> Option<&'static str> {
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

    /// Runs when leases expire on a leader. Sometimes transfers leadership before the revocations are in the log, and
    /// the old leader learns of it late. Meanwhile the new leader may renew the leases.
    pub(crate) fn disturb_revocation(&mut self, id: u64) {
        if !self.settings.faults || self.rng.random_bool(0.8) {
            return;
        }
        let others: Vec<u64> = self.hosts.keys().copied().filter(|to| *to != id).collect();
        if others.is_empty() {
            return;
        }
        let to = others[self.rng.random_range(0..others.len())];
        let duration = self.rng.random_range(100 * MILLI..SECOND);
        let Some(node) = self.node(id) else { return };
        node.driver.transfer_leader(to);
        self.network.isolate(id, &others, Direction::Incoming);
        self.schedule_after(duration, Event::Repair(Repair::Network));
        let name = "transfer while leases end";
        *self.report.faults.entry(name).or_default() += 1;
    }

    fn fault_clock(&mut self, id: u64) -> Option<&'static str> {
        if !self.clocks_jump {
            return None;
        }
        let jump = self.rng.random_range(0..5 * SECOND);
        self.hosts.get_mut(&id)?.clock_offset += jump;
        Some("clock jump")
    }

    fn fault_transfer(&mut self, ids: &[u64]) -> Option<&'static str> {
        let to = ids[self.rng.random_range(0..ids.len())];
        let leader = self.leader()?;
        self.node(leader)?.driver.transfer_leader(to);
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

    /// Adds, promotes or removes a member, if the server would allow it.
    fn change_members(&mut self) -> Option<&'static str> {
        let leader = self.leader()?;
        let status = self.node(leader)?.driver.status();
        let membership = self.node(leader)?.machine.published().members.clone();
        let learner = membership.learners().next().map(|member| member.id);
        let voters: Vec<u64> = membership.voters().map(|member| member.id).collect();
        let draw = self.rng.random_range(0..10);

        if let Some(learner) = learner {
            let matched = |id| {
                status
                    .peers
                    .iter()
                    .find(|peer| peer.id == id)
                    .map_or(0, |peer| peer.matched)
            };
            if draw < 2 {
                self.configure(leader, |request_id| members::remove(request_id, learner));
                return Some("removal of a learner");
            }
            if matched(learner) * 100 < matched(leader) * READY_PERCENT || !membership.may_promote()
            {
                return None;
            }
            self.node(leader)?
                .configure(|request_id| members::promote(request_id, learner));
            self.run_raft_thread(leader);
            return Some("promotion");
        }

        let min_voters = self.admin.min_voters;
        if voters.len() < MAX_VOTERS && (draw < 5 || voters.len() <= min_voters) {
            let new = Member {
                is_learner: true,
                name: String::new(),
                ..member(self.admin.next_member_id)
            };
            self.admin.next_member_id += 1;
            self.configure(leader, |request_id| members::add(request_id, &new));
            return Some("new learner");
        }

        if voters.len() <= min_voters {
            return None;
        }
        let removed = match draw % 2 {
            0 => leader,
            _ => voters[self.rng.random_range(0..voters.len())],
        };

        let active = status.peers.iter().filter(|peer| {
            !peer.is_learner && peer.id != removed && (peer.recent_active || peer.id == leader)
        });
        // As in the server: the remaining active voters must be a quorum.
        if active.count() <= (voters.len() - 1) / 2 || !membership.may_remove_voter(removed) {
            return None;
        }
        self.configure(leader, |request_id| members::remove(request_id, removed));
        Some(match (removed == leader, voters.len()) {
            (true, 2) => "removal of the leader of two",
            (true, _) => "removal of the leader",
            (false, _) => "removal",
        })
    }

    fn configure(&mut self, leader: u64, change: impl FnOnce(u64) -> proto::raftpb::ConfChange) {
        if let Some(node) = self.node(leader) {
            node.configure(change);
        }
        self.run_raft_thread(leader);
    }

    pub(crate) fn repair(&mut self, repair: Repair) {
        match repair {
            Repair::Network => self.network.heal(),
            Repair::Disk(id) => {
                if let Some(host) = self.hosts.get_mut(&id) {
                    host.max_disk_latency = 2 * MILLI;
                }
            }
            Repair::Apply(id) => {
                if let Some(host) = self.hosts.get_mut(&id) {
                    host.max_apply_delay = MILLI;
                }
            }
            Repair::CrashCountdown(id) => {
                if let Some(node) = self.node(id) {
                    node.crash_countdown = None;
                }
            }
        }
    }

    /// Repairs all faults, and injects no more. A paused member resumes when its pause ends, and its steps are deferred
    /// until then.
    pub(crate) fn repair_all(&mut self) {
        self.settings.faults = false;
        self.network.heal();
        let now = self.now;
        for host in self.hosts.values_mut() {
            host.disk_hung_until = now.min(host.disk_hung_until);
            host.max_disk_latency = 2 * MILLI;
            host.max_apply_delay = MILLI;
            if let Some(node) = host.node.as_deref_mut() {
                node.cancel_crashes();
            }
        }
    }
}
