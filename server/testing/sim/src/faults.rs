//! Fault injection and repair.

use std::collections::{BTreeMap, BTreeSet};

use rand::{Rng, rngs::StdRng};
use state::{Member, members};

use crate::{
    disk::{Crash, Disk},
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
    Fuse(u64),
}

/// The state of external actions on members: membership changes and disk damage.
pub(crate) struct Keeper {
    /// The ID of the next member.
    next: u64,
    /// Members that were started after they were added.
    pub started: BTreeSet<u64>,
    /// Disks as they were before a bit was flipped.
    pub copies: BTreeMap<u64, Disk>,
    /// Whether crashes may flip bits on disks.
    decay: bool,
    /// The minimum number of voters.
    min_voters: usize,
}

impl Keeper {
    pub fn new(next: u64, rng: &mut StdRng) -> Self {
        Self {
            next,
            min_voters: MIN_VOTERS[rng.random_range(0..MIN_VOTERS.len())],
            started: BTreeSet::new(),
            copies: BTreeMap::new(),
            decay: true,
        }
    }

    /// Whether to flip a bit on the disk of a member that just crashed.
    pub fn should_flip_bit(&self, rng: &mut StdRng) -> bool {
        self.decay && rng.random_bool(0.05)
    }
}

impl World {
    /// Injects one fault.
    pub(crate) fn inject_fault(&mut self) {
        let next = self.rng.random_range(SECOND / 2..4 * SECOND);
        self.schedule_after(next, Event::Fault);
        // Removed members get no faults: they must stay up, see `World::stop_removed`.
        let stay = self.slots.iter().filter(|(_, slot)| !slot.removed);
        let ids: Vec<u64> = stay.map(|(id, _)| *id).collect();
        let id = ids[self.rng.random_range(0..ids.len())];
        let lasts = self.rng.random_range(100 * MILLI..6 * SECOND);
        let kind = self.rng.random_range(0..100);
        let name = match kind {
            0..14 => self.fault_crash(id),
            14..22 => self.fault_fuse(id),
            22..27 => self.fault_disk_fails(id),
            27..31 => self.fault_disk_full(id),
            31..33 => self.fault_power_cut(&ids),
            33..50 => self.fault_network(id, &ids, lasts),
            50..60 => self.fault_disk_slow(id, lasts),
            60..66 => self.fault_pause(id, lasts),
            66..70 => self.fault_apply_slow(id, lasts),
            70..74 => self.fault_clock(id),
            74..82 => self.fault_transfer(&ids),
            _ => self.change_members(),
        };
        if let Some(name) = name {
            *self.report.faults.entry(name).or_default() += 1;
        }
    }

    fn is_up(&self, id: u64) -> bool {
        self.slots.get(&id).is_some_and(|slot| slot.node.is_some())
    }

    fn fault_crash(&mut self, id: u64) -> Option<&'static str> {
        if !self.is_up(id) {
            return None;
        }
        let how = self.some_crash();
        self.crash(id, how);
        Some(match how {
            Crash::Kill => "kill",
            Crash::PowerCut => "power cut",
        })
    }

    /// A member crashes at one of its next steps.
    fn fault_fuse(&mut self, id: u64) -> Option<&'static str> {
        let steps = self.rng.random_range(0..60);
        self.node(id)?.fuse = Some(steps);
        self.schedule_after(10 * SECOND, Event::Repair(Repair::Fuse(id)));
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

    fn fault_network(&mut self, id: u64, ids: &[u64], lasts: Time) -> Option<&'static str> {
        let others: Vec<u64> = ids.iter().copied().filter(|other| *other != id).collect();
        let other = *others.get(self.rng.random_range(0..others.len().max(1)))?;
        self.schedule_after(lasts, Event::Repair(Repair::Network));
        Some(match self.rng.random_range(0..7) {
            0 => {
                self.network.cut.insert((id, other));
                "one-way cut"
            }
            1 => {
                self.network.isolate(id, &others, true, true);
                "isolation"
            }
            2 => {
                let from = self.rng.random_bool(0.5);
                self.network.isolate(id, &others, from, !from);
                "one-way isolation"
            }
            3 => {
                self.network.lost = self.rng.random_range(10..300);
                "loss"
            }
            4 => {
                self.network.doubled = self.rng.random_range(10..300);
                "doubles"
            }
            5 => {
                self.network.slow = self.rng.random_range(5 * MILLI..800 * MILLI);
                "delays"
            }
            _ => {
                let end = self.now + lasts;
                for link in [(id, other), (other, id)] {
                    self.network.clogged.insert(link, end);
                }
                "clog"
            }
        })
    }

    fn fault_disk_slow(&mut self, id: u64, lasts: Time) -> Option<&'static str> {
        let now = self.now;
        let hangs = self.rng.random_bool(0.3);
        let slow = self.rng.random_range(20 * MILLI..600 * MILLI);
        let slot = self.slots.get_mut(&id)?;
        if hangs {
            slot.hung_disk = now + lasts;
            return Some("hung disk");
        }
        slot.slow_disk = slow;
        self.schedule_after(lasts, Event::Repair(Repair::Disk(id)));
        Some("slow disk")
    }

    fn fault_pause(&mut self, id: u64, lasts: Time) -> Option<&'static str> {
        let now = self.now;
        self.slots.get_mut(&id)?.paused = now + lasts;
        Some("pause")
    }

    fn fault_apply_slow(&mut self, id: u64, lasts: Time) -> Option<&'static str> {
        let slow = self.rng.random_range(20 * MILLI..2 * SECOND);
        self.slots.get_mut(&id)?.slow_apply = slow;
        self.schedule_after(lasts, Event::Repair(Repair::Apply(id)));
        Some("slow apply")
    }

    /// Runs while a member installs a snapshot. Sometimes delays the installation, and partitions the member until it
    /// needs another snapshot.
    pub(crate) fn disturb_install(&mut self, id: u64) {
        if !self.settings.faults || self.rng.random_bool(0.7) {
            return;
        }
        let (apart, slow) = (
            self.rng.random_range(SECOND..4 * SECOND),
            self.rng.random_range(2 * SECOND..10 * SECOND),
        );
        let others: Vec<u64> = self
            .slots
            .keys()
            .copied()
            .filter(|other| *other != id)
            .collect();
        self.network.isolate(id, &others, false, true);
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.slow_apply = slow;
        }
        self.schedule_after(apart, Event::Repair(Repair::Network));
        self.schedule_after(slow, Event::Repair(Repair::Apply(id)));
        *self.report.faults.entry("slow install").or_default() += 1;
    }

    /// Runs when a member wins an election. Sometimes delays the first entry of its term, before which it must not
    /// serve reads.
    pub(crate) fn disturb_leader(&mut self, id: u64) {
        if !self.settings.faults || self.rng.random_bool(0.7) {
            return;
        }
        let lasts = self.rng.random_range(50 * MILLI..2 * SECOND);
        let ids: Vec<u64> = self.slots.keys().copied().collect();
        let name = match self.rng.random_range(0..5) {
            0 => self.fault_pause(id, lasts).map(|_| "pause of a new leader"),
            1 => self.node(id).map(|node| {
                // The leader crashes while it replicates the entry to a quorum.
                node.fuse = Some(lasts as u32 % 8);
                "crash of a new leader"
            }),
            2 => {
                for id in &ids {
                    if let Some(slot) = self.slots.get_mut(id) {
                        slot.slow_disk = lasts;
                    }
                    self.schedule_after(lasts, Event::Repair(Repair::Disk(*id)));
                }
                Some("slow disks under a new leader")
            }
            3 => self.fault_voters(id, &ids),
            _ => {
                let others: Vec<u64> = ids.into_iter().filter(|other| *other != id).collect();
                let from = self.rng.random();
                self.network.isolate(id, &others, from, !from);
                self.schedule_after(lasts, Event::Repair(Repair::Network));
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
        let stays = |id: &u64| self.slots.get(id).is_some_and(|slot| !slot.removed);
        let others = ids.iter().copied().filter(|id| *id != leader && stays(id));
        let others: Vec<u64> = others.collect();
        if others.is_empty() {
            return None;
        }
        let apart = self.rng.random_range(2 * SECOND..6 * SECOND);
        self.network.isolate(leader, &others, true, true);
        self.schedule_after(apart, Event::Repair(Repair::Network));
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
        let others: Vec<u64> = self.slots.keys().copied().filter(|to| *to != id).collect();
        if others.is_empty() {
            return;
        }
        let to = others[self.rng.random_range(0..others.len())];
        let lasts = self.rng.random_range(100 * MILLI..SECOND);
        let Some(node) = self.node(id) else { return };
        node.driver.transfer_leader(to);
        self.network.isolate(id, &others, false, true);
        self.schedule_after(lasts, Event::Repair(Repair::Network));
        let name = "transfer while leases end";
        *self.report.faults.entry(name).or_default() += 1;
    }

    fn fault_clock(&mut self, id: u64) -> Option<&'static str> {
        if !self.clocks_jump {
            return None;
        }
        let jump = self.rng.random_range(0..5 * SECOND);
        self.slots.get_mut(&id)?.jumped += jump;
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
        let ups = self.slots.values().filter_map(|slot| slot.node.as_deref());
        let statuses = ups.map(|node| node.driver.status());
        let leaders = statuses.filter(|status| status.leader == status.id);
        leaders
            .max_by_key(|status| status.term)
            .map(|status| status.id)
    }

    /// Adds, promotes or removes a member, if the server would allow it.
    fn change_members(&mut self) -> Option<&'static str> {
        let leader = self.leader()?;
        let status = self.node(leader)?.driver.status();
        let known = self.node(leader)?.machine.published().members.clone();
        let learner = known.learners().next().map(|member| member.id);
        let voters: Vec<u64> = known.voters().map(|member| member.id).collect();
        let draw = self.rng.random_range(0..10);
        if let Some(learner) = learner {
            let matched = |id| {
                let mut peers = status.peers.iter();
                peers
                    .find(|peer| peer.id == id)
                    .map_or(0, |peer| peer.matched)
            };
            if draw < 2 {
                self.configure(leader, |id| members::remove(id, learner));
                return Some("removal of a learner");
            }
            if matched(learner) * 100 < matched(leader) * READY_PERCENT || !known.may_promote() {
                return None;
            }
            self.node(leader)?
                .configure(|id| members::promote(id, learner));
            self.run_raft_thread(leader);
            return Some("promotion");
        }
        let min_voters = self.keeper.min_voters;
        if voters.len() < MAX_VOTERS && (draw < 5 || voters.len() <= min_voters) {
            let new = Member {
                is_learner: true,
                name: String::new(),
                ..member(self.keeper.next)
            };
            self.keeper.next += 1;
            self.configure(leader, |id| members::add(id, &new));
            return Some("new learner");
        }
        if voters.len() <= min_voters {
            return None;
        }
        let gone = match draw % 2 {
            0 => leader,
            _ => voters[self.rng.random_range(0..voters.len())],
        };
        let active = status.peers.iter().filter(|peer| {
            !peer.is_learner && peer.id != gone && (peer.recent_active || peer.id == leader)
        });
        // As in the server: the remaining active voters must be a quorum.
        if active.count() <= (voters.len() - 1) / 2 || !known.may_remove_voter(gone) {
            return None;
        }
        self.configure(leader, |id| members::remove(id, gone));
        Some(match (gone == leader, voters.len()) {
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
                if let Some(slot) = self.slots.get_mut(&id) {
                    slot.slow_disk = 2 * MILLI;
                }
            }
            Repair::Apply(id) => {
                if let Some(slot) = self.slots.get_mut(&id) {
                    slot.slow_apply = MILLI;
                }
            }
            Repair::Fuse(id) => {
                if let Some(node) = self.node(id) {
                    node.fuse = None;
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
        for slot in self.slots.values_mut() {
            slot.hung_disk = now.min(slot.hung_disk);
            slot.slow_disk = 2 * MILLI;
            slot.slow_apply = MILLI;
            if let Some(node) = slot.node.as_deref_mut() {
                node.cancel_crashes();
            }
        }
    }
}
