//! Random runs, one small event at a time, checked against what raft promises.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message as _;
use proto::raftpb::{
    ConfChange, ConfChangeType as Kind, ConfState, Entry, EntryType, Message, MessageType,
    Snapshot, SnapshotMetadata,
};

use super::cluster::{
    ApplyStep, Disk, boot, bootstrapped_disk, change, has_type, take_apply_steps,
};
use crate::{Append, Config, Driver, Error, Output, Role};

/// The number of random events in one run.
const EVENTS: usize = 12_000;
/// The number of runs, unless `CAIRN_CHAOS` is set.
const RUNS: u64 = 48;

/// What a state machine holds.
#[derive(Clone, Default)]
struct State {
    applied: u64,
    conf_state: ConfState,
    removed: BTreeSet<u64>,
}

impl State {
    /// Whether `change` is valid in this state. etcd validates every change again when it applies it.
    fn admits(&self, change: &ConfChange) -> bool {
        let id = change.node_id.unwrap();
        let conf = &self.conf_state;
        let is_member = conf.voters.contains(&id) || conf.learners.contains(&id);
        let kind = Kind::try_from(change.r#type.unwrap()).unwrap();
        !self.removed.contains(&id)
            && match kind {
                Kind::ConfChangeAddNode => !conf.voters.contains(&id),
                Kind::ConfChangeAddLearnerNode => !is_member,
                Kind::ConfChangeRemoveNode => is_member && conf.voters != [id],
                Kind::ConfChangeUpdateNode => is_member,
            }
    }
}

struct Member {
    driver: Driver,
    config: Config,
    writes: Vec<Append>,
    /// The log including unsynced writes, as in the page cache.
    disk: Disk,
    /// The log that a power cut leaves.
    durable_disk: Disk,
    state: State,
    /// The state machine that a power cut leaves.
    flushed_state: State,
    to_apply: Vec<ApplyStep>,
    disk_hangs: bool,
}

#[derive(Default)]
struct World {
    members: BTreeMap<u64, Member>,
    network: Vec<Message>,
    /// Members that can neither send nor receive messages.
    isolated: BTreeSet<u64>,
    random_state: u64,
    seed: u64,
    last_member_id: u64,
    /// The entry that was applied at each index, and the membership after it. All members must agree with it.
    history: BTreeMap<u64, (Entry, ConfState)>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    last_read_id: u64,
    /// The lowest index that each read may return, by the read's context.
    min_read_indices: BTreeMap<u64, u64>,
    answered_reads: usize,
    /// The state that each snapshot holds, by index. The messages carry only the metadata.
    snapshot_states: BTreeMap<u64, State>,
    install_count: usize,
}

impl World {
    fn new(seed: u64, members: &[u64]) -> Self {
        let mut world = World {
            random_state: seed,
            seed,
            last_member_id: 10,
            ..World::default()
        };
        for id in members {
            world.join(*id, bootstrapped_disk(members));
        }
        world
    }

    fn join(&mut self, id: u64, disk: Disk) {
        // The limits are tiny, so that short runs reach eviction, fetches and backpressure.
        let config = Config {
            seed: self.seed,
            cache_bytes: 1000,
            max_size_per_msg: 600,
            max_inflight: 4,
            max_committed_bytes_per_output: 600,
            max_unapplied_bytes: 2000,
            max_unpersisted_bytes: 4000,
            max_uncommitted_bytes: 4000,
            ..Config::new(id)
        };
        let state = State::default();
        let driver = Driver::new(config.clone(), boot(&disk, 0, ConfState::default())).unwrap();
        let member = Member {
            driver,
            config,
            writes: Vec::new(),
            durable_disk: disk.clone(),
            disk,
            flushed_state: state.clone(),
            state,
            to_apply: Vec::new(),
            disk_hangs: false,
        };
        self.members.insert(id, member);
    }

    /// Returns a random number in `0..below`.
    fn random_below(&mut self, below: usize) -> usize {
        // Knuth's linear congruential generator.
        self.random_state = self
            .random_state
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (self.random_state >> 33) as usize % below.max(1)
    }

    fn random_member(&mut self) -> u64 {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        let position = self.random_below(ids.len());
        ids[position]
    }

    fn member(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).unwrap()
    }

    fn run_random_event(&mut self) {
        let id = self.random_member();
        // The width of each range is the event's probability in thousandths.
        match self.random_below(1000) {
            0..300 => self.poll(id),
            300..520 => (0..8).for_each(|_| self.deliver()),
            520..640 => self.finish_write(id),
            640..740 => self.apply(id),
            740..870 => self.tick(id),
            870..910 => self.propose(id),
            910..950 => self.read(id),
            950..962 => {
                let member = self.member(id);
                member.flushed_state = member.state.clone();
            }
            962..970 => self.compact(id),
            970..974 => self.crash(id),
            974..980 => self.member(id).disk_hangs ^= true,
            // The report is often wrong.
            980..983 => {
                let down = self.random_member();
                self.member(id).driver.report_down(down);
            }
            983..988 => {
                let to = self.random_member();
                self.member(id).driver.transfer_leader(to);
            }
            988..990 => self.member(id).driver.report_unreachable(1),
            990..992 => drop(self.isolated.insert(id)),
            992..996 => self.isolated.clear(),
            _ => self.change_membership(id),
        }
    }

    fn poll(&mut self, id: u64) {
        while let Some(output) = self.member(id).driver.poll() {
            self.handle_output(id, output);
        }
        let status = self.member(id).driver.status();
        if status.role == Role::Leader {
            let leader = *self.leaders.entry(status.term).or_insert(id);
            assert_eq!(leader, id, "two leaders in term {}", status.term);
        }
    }

    fn handle_output(&mut self, id: u64, mut output: Output) {
        let steps = take_apply_steps(&mut output);
        self.network.extend(output.send);
        for read in output.reads {
            let min_index = self.min_read_indices[&read.ctx];
            assert!(read.index >= min_index, "stale read {read:?}, {min_index}");
            self.answered_reads += 1;
        }
        let member = self.member(id);
        member.writes.extend(output.append);
        member.to_apply.extend(steps);
        if let Some(request) = output.fetch {
            // The driver fetches only entries whose write has finished, so the disk has them.
            let entries = member.disk.read(&request);
            member.driver.report_fetched(request, entries).unwrap();
        }
        for peer in output.needs_snapshot {
            self.offer_snapshot(id, peer);
        }
    }

    fn offer_snapshot(&mut self, id: u64, peer: u64) {
        // One time in four no snapshot can be created, and one time in four the oldest known snapshot is offered.
        let choice = self.random_below(4);
        let (creation_fails, offers_oldest) = (choice == 0, choice == 1);
        let member = self.members.get_mut(&id).unwrap();
        if creation_fails {
            return member.driver.report_snapshot(peer, false);
        }
        let state = &member.state;
        let mut metadata = SnapshotMetadata {
            conf_state: Some(state.conf_state.clone()),
            index: Some(state.applied),
            term: self.history[&state.applied].0.term,
        };
        match self.snapshot_states.first_key_value() {
            Some((&index, old)) if offers_oldest && index <= state.applied => {
                metadata.conf_state = Some(old.conf_state.clone());
                metadata.index = Some(index);
                metadata.term = self.history[&index].0.term;
            }
            _ => drop(self.snapshot_states.insert(state.applied, state.clone())),
        }
        let snapshot = Snapshot {
            data: None,
            metadata: Some(metadata),
        };
        if let Err(refused) = member.driver.offer_snapshot(peer, snapshot) {
            assert!(!matches!(refused, Error::Malformed { .. }), "{refused}");
        }
    }

    /// Delivers one of the eight oldest messages. One in 20 is duplicated, and one in 20 is lost.
    fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        let position = self.random_below(self.network.len().min(8));
        let message = match self.random_below(20) {
            0 => self.network[position].clone(),
            _ => self.network.remove(position),
        };
        match self.random_below(20) {
            0 => self.report_snapshot(&message, false),
            _ => self.step(message),
        }
    }

    /// If `message` is a snapshot, reports to its sender whether it arrived.
    fn report_snapshot(&mut self, message: &Message, ok: bool) {
        if has_type(message, MessageType::MsgSnap)
            && let Some(sender) = self.members.get_mut(&message.from.unwrap())
        {
            let to = message.to.unwrap();
            sender.driver.report_snapshot(to, ok);
        }
    }

    fn step(&mut self, message: Message) {
        // Encode and decode the message, as on the wire.
        let bytes = message.encode_to_vec();
        let from = message.from.unwrap();
        let to = message.to.unwrap();
        let isolated = self.isolated.contains(&from) || self.isolated.contains(&to);
        self.report_snapshot(&message, !isolated && self.members.contains_key(&to));
        if isolated {
            return;
        }
        let message = Message::decode(&bytes[..]).unwrap();
        if let Some(member) = self.members.get_mut(&to)
            && let Err(refused) = member.driver.step(message)
        {
            let is_unexpected = refused.is_fatal() || matches!(refused, Error::Malformed { .. });
            assert!(!is_unexpected, "{refused}");
        }
    }

    fn finish_write(&mut self, id: u64) {
        let member = self.member(id);
        if member.disk_hangs || member.writes.is_empty() {
            return;
        }
        let append = member.writes.remove(0);
        member.disk.write(&append);
        if append.must_sync {
            member.durable_disk = member.disk.clone();
        }
        member.driver.report_persisted(append.number);
        self.network.extend(append.then_send);
    }

    /// Runs up to three queued steps of the member's state machine, and compares the results with the history.
    fn apply(&mut self, id: u64) {
        let count = self.random_below(4);
        let member = self.members.get_mut(&id).unwrap();
        let count = count.min(member.to_apply.len());
        for step in member.to_apply.drain(..count) {
            let entry = match step {
                ApplyStep::Apply(entry) => entry,
                ApplyStep::Install(snapshot) => {
                    let index = snapshot.index.unwrap();
                    assert!(index > member.state.applied);
                    let (last_entry, conf_state) = &self.history[&index];
                    assert_eq!(snapshot.term, last_entry.term);
                    assert_eq!(snapshot.conf_state.as_ref(), Some(conf_state));
                    member.state = self.snapshot_states[&index].clone();
                    member.flushed_state = member.state.clone();
                    member.driver.report_applied(index);
                    self.install_count += 1;
                    continue;
                }
            };

            let index = entry.index.unwrap();
            assert_eq!(index, member.state.applied + 1);
            member.state.applied = index;
            if entry.r#type == Some(EntryType::EntryConfChange as i32) {
                let change = ConfChange::decode(entry.data.clone().unwrap()).unwrap();
                let admitted = member.state.admits(&change);
                if admitted && change.r#type == Some(Kind::ConfChangeRemoveNode as i32) {
                    member.state.removed.insert(change.node_id.unwrap());
                }
                let result = if admitted {
                    member.driver.apply_conf_change(&change).unwrap()
                } else {
                    member.driver.conf_state()
                };
                member.state.conf_state = result;
                // Flush, as the server does after a membership change. The commit index is not synced, so a power cut
                // could otherwise undo a removal, and the member would wait for the vote of a deleted one.
                member.flushed_state = member.state.clone();
            }

            let applied = (entry, member.state.conf_state.clone());
            let first_applied = self.history.entry(index).or_insert_with(|| applied.clone());
            assert_eq!(
                *first_applied, applied,
                "member {id} applied something else"
            );
        }

        let applied = member.state.applied;
        member.driver.report_applied(applied);
    }

    fn tick(&mut self, id: u64) {
        let member = self.member(id);
        member.driver.tick();
    }

    fn propose(&mut self, id: u64) {
        let data = format!("{}", self.random_below(1 << 30));
        let _ = self.member(id).driver.propose(vec![Bytes::from(data)]);
    }

    fn read(&mut self, id: u64) {
        // A linearizable read must see every entry that any member has applied before the read starts.
        let min_index = self.history.keys().last().copied().unwrap_or_default();
        self.last_read_id += 1;
        let ctx = self.last_read_id;
        self.min_read_indices.insert(ctx, min_index);
        let _ = self.member(id).driver.read_index(ctx);
    }

    /// Drops the entries that are durably applied, except for up to seven of the newest.
    fn compact(&mut self, id: u64) {
        let applied = self.member(id).flushed_state.applied;
        let kept = self.random_below(8) as u64;
        let member = self.member(id);
        let first = (applied + 1).saturating_sub(kept);
        if first > member.disk.compacted_index + 1 {
            member.disk.compact(first);
            member.durable_disk.compact(first);
            member.driver.report_compacted(first);
        }
    }

    /// Simulates a power cut: the member loses everything that is not durable, and restarts.
    fn crash(&mut self, id: u64) {
        if self.member(id).driver.status().removed {
            // A removed member keeps running, because the others may need its vote. See `delete_removed_members`.
            return;
        }
        let snapshot_states = &self.snapshot_states;
        let member = self.members.get_mut(&id).unwrap();
        member.writes.clear();
        member.to_apply.clear();
        member.disk = member.durable_disk.clone();
        member.state = member.flushed_state.clone();
        let received_index = member
            .disk
            .received_snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.index)
            .unwrap_or_default();
        if received_index > member.state.applied {
            // The crash interrupted the install of a durable snapshot, so finish it before the boot.
            member.state = snapshot_states[&received_index].clone();
            member.flushed_state = member.state.clone();
        }
        let boot = boot(
            &member.disk,
            member.state.applied,
            member.state.conf_state.clone(),
        );
        member.driver = Driver::new(member.config.clone(), boot).unwrap();
    }

    /// Deletes removed members, except `id`, which is about to propose. If at most two members remain, they must have
    /// applied the removal first: they might need the removed member's vote.
    fn delete_removed_members(&mut self, id: u64) {
        let members = &self.members;
        let deletable = |(removed_id, member): (&u64, &Member)| {
            let remaining = &member.state.conf_state.voters;
            let has_applied_removal = |id: &u64| {
                let other = members.get(id);
                other.is_some_and(|other| other.state.removed.contains(removed_id))
            };
            let is_safe = remaining.len() > 2 || remaining.iter().all(has_applied_removal);
            (*removed_id != id && member.driver.status().removed && is_safe).then_some(*removed_id)
        };
        let deleted: Vec<u64> = members.iter().filter_map(deletable).collect();
        self.members
            .retain(|removed_id, _| !deleted.contains(removed_id));
    }

    /// Proposes a random membership change on the member `id`. A new member is started at once.
    fn change_membership(&mut self, id: u64) {
        self.delete_removed_members(id);
        let other = self.random_member();
        let kind = match self.random_below(3) {
            0 => Kind::ConfChangeAddLearnerNode,
            1 => Kind::ConfChangeAddNode,
            _ => Kind::ConfChangeRemoveNode,
        };
        let node_id = match kind {
            Kind::ConfChangeAddLearnerNode if self.members.len() < 6 => {
                self.last_member_id += 1;
                self.last_member_id
            }
            _ => other,
        };
        let change = change(kind, node_id);
        if self.member(id).driver.propose_conf_change(&change).is_ok()
            && !self.members.contains_key(&node_id)
        {
            self.join(node_id, Disk::default());
        }
    }

    /// Ends all faults: every member gets all committed entries, and new entries are committed.
    fn heal(&mut self) {
        self.members
            .values_mut()
            .for_each(|member| member.disk_hangs = false);
        self.isolated.clear();

        // Each round is one tick, followed by enough passes to finish all work. Later rounds also propose entries.
        for round in 0..400 {
            let ids: Vec<u64> = self.members.keys().copied().collect();
            for &id in &ids {
                self.tick(id);
            }
            for _ in 0..60 {
                for &id in &ids {
                    self.poll(id);
                    self.finish_write(id);
                    self.apply(id);
                }
                for message in std::mem::take(&mut self.network) {
                    self.step(message);
                }
            }
            if round > 100 && round % 10 == 0 {
                for &id in &ids {
                    self.propose(id);
                }
            }
        }

        let (&last_index, (_, conf_state)) = self.history.last_key_value().unwrap();
        let leader = *self.leaders.last_key_value().unwrap().1;
        assert!(conf_state.voters.contains(&leader));
        for id in conf_state.voters.iter().chain(&conf_state.learners) {
            let status = self.members[id].driver.status();
            assert_eq!(status.leader, leader, "member {id}: {status:?}");
            assert_eq!(status.applied, last_index, "member {id}: {status:?}");
        }
        assert!(last_index > 20, "little happened");
    }
}

fn run(seed: u64) -> World {
    let members: &[u64] = match seed % 3 {
        0 => &[1],
        1 => &[1, 2, 3],
        _ => &[1, 2, 3, 4, 5],
    };
    let mut world = World::new(seed, members);
    for _ in 0..EVENTS {
        world.run_random_event();
    }
    world.heal();
    world
}

#[test]
fn chaos_run_covers_reads_elections_and_snapshots() {
    // Any seed works whose run meets the conditions below.
    let world = run(8);
    assert!(world.answered_reads > 10, "{}", world.answered_reads);
    assert!(world.leaders.len() > 2, "{:?}", world.leaders);
    assert!(world.install_count > 0);
    let conf_changes = world
        .history
        .values()
        .filter(|(entry, _)| entry.r#type == Some(EntryType::EntryConfChange as i32));
    assert!(conf_changes.count() > 5);
}

/// `CAIRN_CHAOS` sets the number of runs. A run's seed is its number, so every failure can be repeated.
#[test]
fn chaos_runs_neither_fork_nor_lose_entries() {
    let runs = std::env::var("CAIRN_CHAOS").map_or(RUNS, |runs| runs.parse().unwrap());
    let mut install_count = 0;
    for seed in 0..runs {
        println!("seed {seed}");
        install_count += run(seed).install_count;
    }
    println!("{install_count} snapshots were installed");
    assert!(install_count as u64 > runs, "{install_count}");
}
