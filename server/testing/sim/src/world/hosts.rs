//! The members on their hosts: starts, crashes, the steps of their threads, and the messages between them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use checker::Outcome;
use consensus::{Role, health::Answer};
use mvcc::Engine;
use proto::raftpb::{Message, MessageType};
use rand::Rng;
use state::{MemberChange, Members, Version, version};

use super::{
    Event, Host, MILLI, NORMAL_APPLY_DELAY, NORMAL_DISK_LATENCY, SECOND, Step, Time, World,
};
use crate::{
    clients, convert,
    disk::{Buckets, Crash, Disk},
    network::Delivery,
    node::{
        DeathCause, LEASE_SCAN_INTERVAL, Node, NodeOutput, Reader, SnapshotReply, TICK, Waiter,
    },
};

/// The probability that a crashed member restarts with the newest version.
const UPGRADE_PROBABILITY: f64 = 0.3;
/// The interval of a member's housekeeping for its log, engine and watchers.
const HOUSEKEEPING_INTERVAL: Time = SECOND;
/// How long a member keeps running after it has applied its own removal.
const REMOVAL_GRACE: Time = SECOND;
/// The rate of a clock without drift, in parts per million.
const DRIFTLESS_RATE_PPM: u64 = 1_000_000;

impl World {
    pub(crate) fn add_host(&mut self, id: u64, disk: Disk, server_version: Version) {
        // Each clock runs up to 5 % fast or slow.
        let clock_rate_ppm = self.rng.random_range(950_000..1_050_000);
        self.hosts.insert(
            id,
            Host {
                node: None,
                disk: Some(disk),
                durable_index: 0,
                clock_rate_ppm,
                clock_offset: 0,
                paused_until: 0,
                max_disk_latency: NORMAL_DISK_LATENCY,
                disk_hung_until: 0,
                max_apply_delay: NORMAL_APPLY_DELAY,
                removed: false,
                server_version,
                scheduled_steps: BTreeMap::new(),
            },
        );
    }

    pub(crate) fn node(&mut self, id: u64) -> Option<&mut Node> {
        self.hosts.get_mut(&id)?.node.as_deref_mut()
    }

    /// The time on a member's own clock, with its drift and its jumps.
    pub(crate) fn clock(&self, id: u64) -> Duration {
        let host = &self.hosts[&id];
        // The division by a million is split in two, so that the product does not overflow.
        let drifted_nanos = self.now / 1000 * host.clock_rate_ppm / 1000;
        Duration::from_nanos(drifted_nanos + host.clock_offset)
    }

    /// Starts a member on its disk. If the member detects a flipped bit and refuses to start, it is started on the
    /// intact copy of its disk instead.
    pub(super) fn start(&mut self, id: u64) {
        let seed = self.rng.random();
        self.last_incarnation += 1;
        let incarnation = self.last_incarnation;
        let intact_disk = self.admin.intact_disks.remove(&id);
        let Some(host) = self.hosts.get_mut(&id) else {
            return;
        };
        if host.node.is_some() {
            return;
        }

        let disk = host.disk.take().unwrap();
        let mut node = match (Node::start(id, incarnation, disk, seed), intact_disk) {
            (Ok(node), _) => node,
            (Err(_), Some(intact_disk)) => {
                self.report.refused_starts += 1;
                Node::start(id, incarnation, intact_disk, seed).unwrap()
            }
            (Err(error), None) => panic!("member {id} does not start: {error}"),
        };
        node.skips_sync = self.settings.disks_skip_sync;
        let members = node.machine.published().members.clone();
        host.node = Some(Box::new(node));
        host.scheduled_steps.clear();
        self.report.starts += 1;

        // Each timer begins at a random point of its period, so that the members are not in lockstep.
        for (step, period) in [(Step::Tick, TICK), (Step::ScanLeases, LEASE_SCAN_INTERVAL)] {
            let first_delay = self.rng.random_range(0..period.as_nanos() as u64);
            self.schedule_step(first_delay, id, incarnation, step);
        }
        let first_delay = self.rng.random_range(0..HOUSEKEEPING_INTERVAL);
        self.schedule_step(first_delay, id, incarnation, Step::Housekeeping);

        // Replay the whole membership. The member may have applied a change and crashed before the simulation saw it,
        // and there may be no other member to report that change.
        for change in Members::default().changes_to(&members) {
            self.apply_member_change(&change);
        }
        for removed in members.removed() {
            self.apply_member_change(&MemberChange::Remove(removed));
        }

        self.run_raft_thread(id);
    }

    /// Stops a member. Its pending requests get no response.
    pub(crate) fn stop_member(&mut self, id: u64, kind: Crash) {
        let entropy = self.rng.random();
        let Some(host) = self.hosts.get_mut(&id) else {
            return;
        };
        let Some(node) = host.node.take() else {
            return;
        };
        self.report.installed_snapshots += node.installed_snapshots as u64;
        // A disk that only pretends to sync guarantees no entry.
        host.durable_index = if node.skips_sync {
            0
        } else {
            node.synced_index
        };
        host.disk = Some(node.disk.crash(kind, entropy));
        host.paused_until = 0;
        // Only a host that still runs refuses connections.
        if matches!(kind, Crash::Kill) {
            for member in self.hosts.keys().copied().collect::<Vec<_>>() {
                let delay = self.rng.random_range(MILLI..20 * MILLI);
                self.schedule_after(delay, Event::PeerDown { member, peer: id });
            }
        }
        if let Some(pending) = &node.pending_snapshot {
            // The crash breaks the connection on which the snapshot's sender waits for the result.
            self.reply_to_snapshot(
                id,
                SnapshotReply::Rejected {
                    sender: pending.sender,
                },
            );
        }
    }

    /// Crashes a member and schedules its restart. While it is down, it may be upgraded, or a bit of its log may flip.
    pub(crate) fn crash(&mut self, id: u64, kind: Crash) {
        self.stop_member(id, kind);
        self.report.crashes += 1;
        let downtime = self.rng.random_range(50 * MILLI..3 * SECOND);
        if self.rng.random_bool(UPGRADE_PROBABILITY)
            && let Some(host) = self.hosts.get_mut(&id)
        {
            host.server_version = version::SERVER;
        }
        if self.admin.should_flip_bit(&mut self.rng)
            && let Some(disk) = self.hosts.get(&id).and_then(|host| host.disk.as_ref())
        {
            self.admin.intact_disks.insert(id, disk.copy());
            disk.flip_bit(self.rng.random());
            self.report.bit_flips += 1;
        }
        self.schedule_after(downtime, Event::Start(id));
    }

    /// Crashes a member whose step has failed. A disk error is a bug unless a disk fault was injected.
    fn handle_death(&mut self, id: u64, cause: &DeathCause) {
        if let DeathCause::Disk(error) = cause {
            let expected = self.node(id).is_some_and(|node| node.disk_may_fail);
            assert!(expected, "member {id} died: {error}");
        }
        let kind = self.random_crash_kind();
        self.crash(id, kind);
    }

    pub(crate) fn random_crash_kind(&mut self) -> Crash {
        if self.rng.random_bool(0.5) {
            Crash::Kill
        } else {
            Crash::PowerCut
        }
    }

    /// Runs a scheduled step of a member, or defers it while the member is paused or its disk hangs.
    pub(super) fn handle_step(&mut self, id: u64, incarnation: u64, step: Step) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else {
            return;
        };
        // Ignore a step that was scheduled before the member crashed.
        if host
            .node
            .as_ref()
            .is_none_or(|node| node.incarnation != incarnation)
        {
            return;
        }

        let blocked_until = match step {
            Step::Write | Step::Fetch => host.paused_until.max(host.disk_hung_until),
            _ => host.paused_until,
        };
        if blocked_until > now {
            self.schedule_step(blocked_until - now, id, incarnation, step);
            return;
        }

        host.scheduled_steps.remove(&step);
        match self.run_step(id, step) {
            Ok(()) => self.run_raft_thread(id),
            Err(cause) => self.handle_death(id, &cause),
        }

        // Reschedule a periodic step. Timers follow the member's clock, so a fast clock shortens the period.
        if let Some(period) = timer_period(step) {
            let clock_rate_ppm = self
                .hosts
                .get(&id)
                .map_or(DRIFTLESS_RATE_PPM, |host| host.clock_rate_ppm);
            let delay = period * DRIFTLESS_RATE_PPM / clock_rate_ppm;
            self.schedule_step(delay, id, incarnation, step);
        }
    }

    fn run_step(&mut self, id: u64, step: Step) -> Result<(), DeathCause> {
        let member_now = self.clock(id);
        // Batch sizes vary, and housekeeping flushes often but rarely defragments.
        let mut max_batch = self.rng.random_range(1..5);
        // With small batches, a disk that stays slow would fall behind without end. The server's are large.
        if self.has_lasting_faults {
            max_batch = 256;
        }
        let should_flush = self.rng.random_bool(0.4);
        let should_defragment = self.rng.random_bool(0.02);
        let Some(node) = self.node(id) else {
            return Ok(());
        };

        match step {
            Step::Tick => {
                node.tick(member_now);
                node.publish_attributes(member_now);
                self.ask_peers(id);
            }
            Step::Write => {
                let outputs = node.write_log(max_batch)?;
                self.dispatch_outputs(id, outputs);
            }
            Step::Fetch => node.fetch_entries(),
            Step::Apply => {
                let applied = node.apply(max_batch, member_now);
                // If the member crashed within the batch, the checks must still see the entries that it applied.
                if let Some((entries, events)) = node.unchecked_batch.take() {
                    self.checks
                        .check_entries_and_events(id, &entries, &events, self.now);
                }
                self.handle_applied(id, applied?);
            }
            Step::Compact => {
                node.compact();
            }
            Step::Defragment => node.defragment_next_family(),
            Step::Housekeeping => {
                if should_flush {
                    node.disk.engine.flush_all(true).unwrap();
                }
                if should_defragment {
                    node.begin_defragment();
                }
                node.truncate_log()?;
                node.watch_hub.progress_tick();
                // The engine's durable state must never be ahead of the published state.
                let durable = state::persisted(&*node.disk.engine).unwrap();
                let applied = node.machine.published().applied.index;
                assert!(durable.is_none_or(|durable| durable.applied.index <= applied));
                self.decide_version(id);
            }
            Step::ScanLeases => {
                let revocation_ids = node.scan_leases(member_now);
                if !revocation_ids.is_empty() {
                    self.checks.record_revocations(revocation_ids, self.now);
                    self.maybe_inject_revocation_fault(id);
                }
            }
        }
        Ok(())
    }

    /// Asks the other members for their health, if the member needs that.
    fn ask_peers(&mut self, member: u64) {
        if !self.node(member).unwrap().monitor.needs_answers() {
            return;
        }
        for peer in self.hosts.keys().copied().collect::<Vec<_>>() {
            if peer == member || !self.node(member).unwrap().asked_peers.insert(peer) {
                continue;
            }
            let host = &self.hosts[&peer];
            let is_reachable = host.paused_until <= self.now && self.network.connects(member, peer);
            let answer = is_reachable.then(|| {
                host.node
                    .as_ref()
                    .map_or(Answer::Down, |node| Answer::Report(node.monitor.report()))
            });
            let one_way = if is_reachable {
                self.network.delay(&mut self.rng, (peer, member), self.now)
            } else {
                SECOND
            };
            self.schedule_after(
                2 * one_way,
                Event::PeerHealth {
                    member,
                    peer,
                    answer,
                },
            );
        }
    }

    pub(super) fn record_peer_health(&mut self, member: u64, peer: u64, answer: Option<Answer>) {
        if self
            .node(member)
            .is_some_and(|node| node.asked_peers.remove(&peer))
            && let Some(answer) = answer
        {
            let member_now = self.clock(member);
            self.node(member)
                .unwrap()
                .monitor
                .record_answer(peer, answer, member_now);
        }
    }

    pub(super) fn report_peer_down(&mut self, member: u64, peer: u64) {
        let is_awake = self
            .hosts
            .get(&member)
            .is_some_and(|host| host.paused_until <= self.now);
        if is_awake
            && self
                .node(member)
                .is_some_and(|node| node.driver.report_down(peer))
        {
            self.run_raft_thread(member);
        }
    }

    /// A leader raises the cluster version to the highest one that all members support, if it can reach them all.
    fn decide_version(&mut self, id: u64) {
        let member_now = self.clock(id);
        let Some(node) = self.hosts[&id].node.as_deref() else {
            return;
        };
        if node.driver.status().role != Role::Leader {
            return;
        }
        let published = node.machine.published();
        let Some(supported_version) = self.allowed_version(&published.members) else {
            return;
        };
        if published
            .cluster_version
            .is_none_or(|current| current < supported_version)
        {
            self.node(id)
                .unwrap()
                .raise_version(supported_version, member_now);
        }
    }

    /// The highest version that all members support, if all of them are up.
    pub(super) fn allowed_version(&self, members: &Members) -> Option<Version> {
        let versions = members.iter().map(|member| {
            let host = self.hosts.get(&member.id)?;
            host.node.as_ref().map(|_| host.server_version)
        });
        version::next_cluster_version(None, versions, &version::Downgrade::default())
    }

    /// Does the work of a member's raft thread, and dispatches the outputs. Called after every event at the member.
    pub(crate) fn run_raft_thread(&mut self, id: u64) {
        let member_now = self.clock(id);
        let Some(node) = self.node(id) else {
            return;
        };
        match node.run_raft_round(member_now) {
            Ok(outputs) => self.dispatch_outputs(id, outputs),
            Err(cause) => return self.handle_death(id, &cause),
        }
        let was_just_elected = self
            .node(id)
            .is_some_and(|node| std::mem::take(&mut node.has_unhandled_election_win));
        if was_just_elected {
            self.maybe_inject_leader_fault(id);
        }
        self.check_invariants(id);
        self.schedule_pending_work(id);
    }

    fn schedule_step(&mut self, delay: Time, id: u64, incarnation: u64, step: Step) {
        let event = Event::RunStep {
            id,
            incarnation,
            step,
        };
        self.schedule_after(delay, event);
    }

    /// Schedules the steps for a member's pending work, unless they are scheduled already.
    fn schedule_pending_work(&mut self, id: u64) {
        let Some(host) = self.hosts.get_mut(&id) else {
            return;
        };
        let Some(node) = host.node.as_deref() else {
            return;
        };
        let incarnation = node.incarnation;
        let disk_latency = host.max_disk_latency;
        // (whether the step has work, step, maximum delay before it runs)
        let steps = [
            (!node.appends.is_empty(), Step::Write, disk_latency),
            (!node.fetches.is_empty(), Step::Fetch, disk_latency),
            (!node.to_apply.is_empty(), Step::Apply, host.max_apply_delay),
            (node.machine.compaction_pending(), Step::Compact, 20 * MILLI),
            (
                !node.families_to_defragment.is_empty(),
                Step::Defragment,
                20 * MILLI,
            ),
        ];
        for (is_needed, step, max_delay) in steps {
            let host = self.hosts.get_mut(&id).unwrap();
            if is_needed && host.scheduled_steps.insert(step, incarnation).is_none() {
                let delay = self.rng.random_range(max_delay / 10..=max_delay);
                self.schedule_step(delay, id, incarnation, step);
            }
        }
    }

    /// Sends a member's messages and snapshot replies, and serves its reads that have become ready.
    fn dispatch_outputs(&mut self, id: u64, outputs: NodeOutput) {
        for message in outputs.messages {
            self.send(message);
        }
        for reply in outputs.snapshot_replies {
            self.reply_to_snapshot(id, reply);
        }
        for reader in outputs.reads {
            let member_now = self.clock(id);
            let Some(node) = self.hosts[&id].node.as_deref() else {
                return;
            };
            match reader {
                Reader::Client(operation) => {
                    let request = &self.clients.operations[operation].request;
                    let outcome = clients::read(node, request);
                    self.send_response(operation, outcome);
                }
                Reader::LeaseRenewal { lease, started_at }
                    if node.renew_lease(lease, started_at, member_now) =>
                {
                    self.report.lease_renewals += 1;
                    let until = self.now + self.clients.min_lease_lifetime;
                    self.checks.record_renewal(lease, until);
                }
                // The renewal failed, so the lease keeps its previous deadline.
                Reader::LeaseRenewal { .. } => {}
            }
        }
    }

    fn send(&mut self, message: Message) {
        match self
            .network
            .decide_delivery(&mut self.rng, &message, self.now)
        {
            Delivery::Lost => self.drop_message(&message),
            Delivery::Arrives {
                delay,
                duplicate_delay,
            } => {
                if let Some(duplicate_delay) = duplicate_delay {
                    self.schedule_after(duplicate_delay, Event::Deliver(Box::new(message.clone())));
                }
                self.schedule_after(delay, Event::Deliver(Box::new(message)));
            }
        }
    }

    /// Notifies the sender of a snapshot whether `member` has accepted it.
    fn reply_to_snapshot(&mut self, member: u64, reply: SnapshotReply) {
        let (sender, is_accepted) = match reply {
            SnapshotReply::Accepted { sender } => (sender, true),
            SnapshotReply::Rejected { sender } => (sender, false),
        };
        self.schedule_after(
            MILLI,
            Event::SnapshotResult {
                sender,
                member,
                is_accepted,
            },
        );
    }

    /// Drops a message. If it carries a snapshot, its sender is notified.
    fn drop_message(&mut self, message: &Message) {
        self.report.lost += 1;
        if message.r#type() == MessageType::MsgSnap {
            let sender = message.from();
            self.reply_to_snapshot(message.to(), SnapshotReply::Rejected { sender });
        }
    }

    /// Hands a message to its receiver. It is lost if the receiver is down, and deferred while the receiver is paused.
    pub(super) fn deliver(&mut self, message: Box<Message>) {
        let from = message.from();
        let to = message.to();
        let now = self.now;
        let Some(host) = self.hosts.get(&to).filter(|host| host.node.is_some()) else {
            return self.drop_message(&message);
        };

        if host.paused_until > now {
            let delay = host.paused_until - now + self.rng.random_range(0..MILLI);
            self.schedule_after(delay, Event::Deliver(message));
            return;
        }

        let mut database = None;
        if message.r#type() == MessageType::MsgSnap {
            database = self.snapshot_database(from, &message);
            if database.is_none() {
                // The snapshot's sender has crashed meanwhile, so the transfer of the database fails.
                return self.drop_message(&message);
            }
        }

        self.report.delivered += 1;
        if database.is_some() {
            self.maybe_inject_install_fault(to);
        }
        let mut outputs = NodeOutput::default();
        self.node(to)
            .unwrap()
            .receive_message(*message, database, &mut outputs);
        self.dispatch_outputs(to, outputs);
        self.run_raft_thread(to);
    }

    /// The database that belongs to a snapshot message, if its sender still has it.
    fn snapshot_database(&mut self, from: u64, message: &Message) -> Option<Arc<Buckets>> {
        let index = message.snapshot.as_ref()?.metadata.as_ref()?.index();
        self.node(from)?.outgoing_snapshots.get(&index).cloned()
    }

    /// Checks an applied batch, answers its clients, and follows its membership changes.
    fn handle_applied(&mut self, id: u64, applied: crate::node::Applied) {
        let node = self.hosts[&id].node.as_deref().unwrap();
        self.checks.check_batch(node, &applied, self.now);
        for (waiter, reply) in applied.replies {
            if let Waiter::Client(operation) = waiter {
                let outcome = match reply {
                    Ok(reply) => Outcome::Done(convert::from_reply(reply)),
                    Err(error) => clients::error_outcome(error),
                };
                self.send_response(operation, outcome);
            }
        }
        for change in applied.members {
            self.apply_member_change(&change);
        }
        if applied.removed_self {
            self.schedule_after(REMOVAL_GRACE, Event::StopRemoved(id));
        }
    }

    /// Shuts down a removed member. If at most two members remain, the shutdown waits until they have applied the
    /// removal, because until then they may need the removed member's vote for a quorum.
    pub(super) fn stop_removed(&mut self, id: u64) {
        let mut remaining = self.hosts.values().filter(|host| !host.removed);
        let has_applied_removal = |host: &Host| {
            let node = host.node.as_deref();
            node.is_some_and(|node| node.machine.published().members.is_removed(id))
        };
        if remaining.clone().count() < 3 && !remaining.all(has_applied_removal) {
            return self.schedule_after(REMOVAL_GRACE, Event::StopRemoved(id));
        }
        self.stop_member(id, Crash::Kill);
        if let Some(host) = self.hosts.remove(&id) {
            self.durable_index_by_removed_member
                .insert(id, host.durable_index);
        }
    }

    /// Follows a membership change: starts a new member, and eventually shuts down a removed one.
    fn apply_member_change(&mut self, change: &MemberChange) {
        match change {
            // Every member reports the same addition. Only the first report creates the host.
            MemberChange::Add(member)
                if !self.hosts.contains_key(&member.id)
                    && !self
                        .durable_index_by_removed_member
                        .contains_key(&member.id)
                    && self.admin.started.insert(member.id) =>
            {
                self.add_host(member.id, Disk::empty(member.id), version::SERVER);
                self.schedule_after(100 * MILLI, Event::Start(member.id));
            }
            MemberChange::Remove(id) => {
                // Likewise, only the first report of a removal schedules the shutdown.
                if let Some(host) = self.hosts.get_mut(id)
                    && !std::mem::replace(&mut host.removed, true)
                {
                    // A small cluster may still need the removed member's vote, so it must not crash.
                    if let Some(node) = host.node.as_deref_mut() {
                        node.cancel_crashes();
                    }
                    self.schedule_after(5 * SECOND, Event::StopRemoved(*id));
                }
            }
            _ => {}
        }
    }

    fn check_invariants(&mut self, id: u64) {
        let running: Vec<&Node> = self
            .hosts
            .values()
            .filter_map(|host| host.node.as_deref())
            .collect();
        let Some(node) = running.iter().find(|node| node.id == id) else {
            return;
        };
        // The cluster version must never be newer than the member's own server version.
        let version = node.machine.published().cluster_version;
        assert!(
            version <= Some(self.hosts[&id].server_version),
            "member {id} is of version {}, and the cluster of {version:?}",
            self.hosts[&id].server_version
        );

        let status = node.driver.status();
        let crashed_members = self
            .hosts
            .iter()
            .filter(|(_, host)| host.node.is_none())
            .map(|(id, host)| (*id, host.durable_index));
        let removed_members = self
            .durable_index_by_removed_member
            .iter()
            .map(|(id, durable_index)| (*id, *durable_index));
        let durable_index_of_stopped = crashed_members.chain(removed_members).collect();
        self.checks
            .check_step(node, &status, &durable_index_of_stopped, &running);
    }
}

/// The period of a step that a timer repeats.
fn timer_period(step: Step) -> Option<Time> {
    match step {
        Step::Tick => Some(TICK.as_nanos() as u64),
        Step::ScanLeases => Some(LEASE_SCAN_INTERVAL.as_nanos() as u64),
        Step::Housekeeping => Some(HOUSEKEEPING_INTERVAL),
        Step::Write | Step::Fetch | Step::Apply | Step::Compact | Step::Defragment => None,
    }
}
