//! The members on their hosts: starts, crashes, the steps of their threads, and the messages between them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use checker::Outcome;
use consensus::Role;
use mvcc::Engine;
use proto::raftpb::{Message, MessageType};
use rand::Rng;
use state::{MemberChange, Members, Version, version};

use super::{Event, Host, MILLI, SECOND, Step, Time, World};
use crate::{
    clients, convert,
    disk::{Buckets, Crash, Disk},
    network::Delivery,
    node::{DeathCause, LEASE_SCAN, Node, NodeOutput, Reader, TICK, Waiter},
};

/// The probability that a crashed member restarts with the newest version.
const UPGRADE_PROBABILITY: f64 = 0.3;
/// The interval of a member's housekeeping for its log, engine and watchers.
const HOUSEKEEPING_INTERVAL: Time = SECOND;
/// How long a removed member keeps running.
const REMOVAL_GRACE: Time = SECOND;

impl World {
    pub(crate) fn add_host(&mut self, id: u64, disk: Disk, server: Version) {
        let clock_rate_ppm = self.rng.random_range(950_000..1_050_000);
        self.hosts.insert(
            id,
            Host {
                node: None,
                disk: Some(disk),
                persisted: 0,
                clock_rate_ppm,
                clock_offset: 0,
                paused_until: 0,
                max_disk_latency: 2 * MILLI,
                disk_hung_until: 0,
                max_apply_delay: MILLI,
                removed: false,
                server,
                scheduled: BTreeMap::new(),
            },
        );
    }

    pub(crate) fn node(&mut self, id: u64) -> Option<&mut Node> {
        self.hosts.get_mut(&id)?.node.as_deref_mut()
    }

    /// The time on a member's clock.
    pub(crate) fn clock(&self, id: u64) -> Duration {
        let host = &self.hosts[&id];
        Duration::from_nanos(self.now / 1000 * host.clock_rate_ppm / 1000 + host.clock_offset)
    }

    /// Starts a member on its disk. If the log is damaged, the start fails and the disk is restored from an earlier
    /// copy.
    pub(super) fn start(&mut self, id: u64) {
        let seed = self.rng.random();
        self.incarnations += 1;
        let incarnation = self.incarnations;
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
            (Err(_), Some(copy)) => {
                self.report.refused_starts += 1;
                Node::start(id, incarnation, copy, seed).unwrap()
            }
            (Err(error), None) => panic!("member {id} does not start: {error}"),
        };
        node.skips_sync = self.settings.disks_skip_sync;
        let members = node.machine.published().members.clone();
        host.node = Some(Box::new(node));
        host.scheduled.clear();
        self.report.starts += 1;

        for (step, period) in [(Step::Tick, TICK), (Step::Leases, LEASE_SCAN)] {
            let first = self.rng.random_range(0..period.as_nanos() as u64);
            self.schedule_step(first, id, incarnation, step);
        }
        let first = self.rng.random_range(0..HOUSEKEEPING_INTERVAL);
        self.schedule_step(first, id, incarnation, Step::Housekeeping);

        // The previous run may have crashed after it applied a change and before it reported it, with no other member
        // to report it.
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
        self.report.snapshots += node.installed as u64;
        host.persisted = if node.skips_sync { 0 } else { node.synced };
        host.disk = Some(node.disk.crash(kind, entropy));
        host.paused_until = 0;
        if let Some((sender, _)) = node.received {
            // The connection ends with it.
            self.report_snapshot_result(sender, id, false);
        }
    }

    /// Crashes a member, and restarts it after a while.
    pub(crate) fn crash(&mut self, id: u64, kind: Crash) {
        self.stop_member(id, kind);
        self.report.crashes += 1;
        let downtime = self.rng.random_range(50 * MILLI..3 * SECOND);
        if self.rng.random_bool(UPGRADE_PROBABILITY)
            && let Some(host) = self.hosts.get_mut(&id)
        {
            host.server = version::SERVER;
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

    pub(super) fn step(&mut self, id: u64, incarnation: u64, step: Step) {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else {
            return;
        };
        if host
            .node
            .as_ref()
            .is_none_or(|node| node.incarnation != incarnation)
        {
            return;
        }

        let wait = match step {
            Step::Write | Step::Fetch => host.paused_until.max(host.disk_hung_until),
            _ => host.paused_until,
        };
        if wait > now {
            self.schedule_step(wait - now, id, incarnation, step);
            return;
        }

        host.scheduled.remove(&step);
        match self.run_step(id, step) {
            Ok(()) => self.run_raft_thread(id),
            Err(cause) => self.handle_death(id, &cause),
        }

        // Timers follow the member's clock.
        if let Some(period) = timer_period(step) {
            let rate = self
                .hosts
                .get(&id)
                .map_or(1_000_000, |host| host.clock_rate_ppm);
            let delay = period * 1_000_000 / rate;
            self.schedule_step(delay, id, incarnation, step);
        }
    }

    fn run_step(&mut self, id: u64, step: Step) -> Result<(), DeathCause> {
        let clock = self.clock(id);
        let max_batch = self.rng.random_range(1..5);
        let should_flush = self.rng.random_bool(0.4);
        let should_defragment = self.rng.random_bool(0.02);
        let Some(node) = self.node(id) else {
            return Ok(());
        };

        match step {
            Step::Tick => {
                node.tick(clock);
                node.publish(clock);
            }
            Step::Write => {
                let outputs = node.write(max_batch)?;
                self.dispatch_outputs(id, outputs);
            }
            Step::Fetch => node.fetch(),
            Step::Apply => {
                let applied = node.apply(max_batch, clock);
                if let Some((entries, events)) = node.unreported.take() {
                    self.checks
                        .check_entries_and_events(id, &entries, &events, self.now);
                }
                self.handle_applied(id, applied?);
            }
            Step::Compact => {
                node.compact();
            }
            Step::Defragment => node.defragment(),
            Step::Housekeeping => {
                if should_flush {
                    node.disk.engine.flush_all(true).unwrap();
                }
                if should_defragment {
                    node.begin_defragment();
                }
                node.truncate()?;
                node.hub.progress_tick();
                let durable = state::persisted(&*node.disk.engine).unwrap();
                let applied = node.machine.published().applied.index;
                assert!(durable.is_none_or(|durable| durable.applied.index <= applied));
                self.decide_version(id);
            }
            Step::Leases => {
                let requests = node.scan_leases(clock);
                if !requests.is_empty() {
                    self.checks.record_revocations(requests, self.now);
                    self.disturb_revocation(id);
                }
            }
        }
        Ok(())
    }

    /// A leader raises the cluster version to the highest one that all members support, if it can reach them all.
    fn decide_version(&mut self, id: u64) {
        let clock = self.clock(id);
        let Some(node) = self.hosts[&id].node.as_deref() else {
            return;
        };
        if node.driver.status().role != Role::Leader {
            return;
        }
        let published = node.machine.published();
        let Some(decided) = self.allowed_version(&published.members) else {
            return;
        };
        if published
            .cluster_version
            .is_none_or(|current| current < decided)
        {
            self.node(id).unwrap().raise_version(decided, clock);
        }
    }

    /// The highest version that all members support, if all of them are up.
    pub(super) fn allowed_version(&self, members: &Members) -> Option<Version> {
        let versions = members.iter().map(|member| {
            let host = self.hosts.get(&member.id)?;
            host.node.as_ref().map(|_| host.server)
        });
        version::next_cluster_version(None, versions, &version::Downgrade::default())
    }

    /// Runs a member's raft thread after each of its steps, and dispatches the outputs.
    pub(crate) fn run_raft_thread(&mut self, id: u64) {
        let clock = self.clock(id);
        let Some(node) = self.node(id) else {
            return;
        };
        match node.run_raft_round(clock) {
            Ok(outputs) => self.dispatch_outputs(id, outputs),
            Err(cause) => return self.handle_death(id, &cause),
        }
        if self
            .node(id)
            .is_some_and(|node| std::mem::take(&mut node.elected))
        {
            self.disturb_leader(id);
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
        let disk = host.max_disk_latency;
        // Whether each step is needed, and its maximum delay.
        let steps = [
            (!node.appends.is_empty(), Step::Write, disk),
            (!node.fetches.is_empty(), Step::Fetch, disk),
            (!node.to_apply.is_empty(), Step::Apply, host.max_apply_delay),
            (node.machine.compaction_pending(), Step::Compact, 20 * MILLI),
            (!node.fragmented.is_empty(), Step::Defragment, 20 * MILLI),
        ];
        for (is_needed, step, max_delay) in steps {
            let host = self.hosts.get_mut(&id).unwrap();
            if is_needed && host.scheduled.insert(step, incarnation).is_none() {
                let delay = self.rng.random_range(max_delay / 10..=max_delay);
                self.schedule_step(delay, id, incarnation, step);
            }
        }
    }

    fn dispatch_outputs(&mut self, id: u64, outputs: NodeOutput) {
        for message in outputs.send {
            self.send(message);
        }
        for (sender, ok) in outputs.snapshot_results {
            self.report_snapshot_result(sender, id, ok);
        }
        for reader in outputs.reads {
            let clock = self.clock(id);
            let Some(node) = self.hosts[&id].node.as_deref() else {
                return;
            };
            match reader {
                Reader::Client(operation) => {
                    let request = &self.clients.operations[operation].request;
                    let outcome = clients::read(node, request);
                    self.send_response(operation, outcome);
                }
                Reader::LeaseRenewal(lease, since) if node.renew(lease, since, clock) => {
                    self.report.renewed += 1;
                    let until = self.now + self.clients.min_lease_lifetime;
                    self.checks.record_renewal(lease, until);
                }
                Reader::LeaseRenewal(..) => {}
            }
        }
    }

    fn send(&mut self, message: Message) {
        match self
            .network
            .decide_delivery(&mut self.rng, &message, self.now)
        {
            Delivery::Lost => self.drop_message(&message),
            Delivery::Arrives(delay, duplicate_delay) => {
                if let Some(duplicate_delay) = duplicate_delay {
                    self.schedule_after(duplicate_delay, Event::Deliver(Box::new(message.clone())));
                }
                self.schedule_after(delay, Event::Deliver(Box::new(message)));
            }
        }
    }

    fn report_snapshot_result(&mut self, sender: u64, member: u64, ok: bool) {
        self.schedule_after(MILLI, Event::SnapshotResult { sender, member, ok });
    }

    /// Drops a message. If it carries a snapshot, its sender is notified.
    fn drop_message(&mut self, message: &Message) {
        self.report.lost += 1;
        if message.r#type() == MessageType::MsgSnap {
            self.report_snapshot_result(message.from(), message.to(), false);
        }
    }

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

        let mut state = None;
        if message.r#type() == MessageType::MsgSnap {
            state = self.sent_state(from, &message);
            if state.is_none() {
                // Its sender crashed meanwhile, and with it the connection.
                return self.drop_message(&message);
            }
        }

        self.report.delivered += 1;
        if state.is_some() {
            self.disturb_install(to);
        }
        let mut outputs = NodeOutput::default();
        self.node(to).unwrap().step(*message, state, &mut outputs);
        self.dispatch_outputs(to, outputs);
        self.run_raft_thread(to);
    }

    fn sent_state(&mut self, from: u64, message: &Message) -> Option<Arc<Buckets>> {
        let index = message.snapshot.as_ref()?.metadata.as_ref()?.index();
        self.node(from)?.outgoing_snapshots.get(&index).cloned()
    }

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

    /// Shuts down a removed member. If at most two members remain, they must first know of the removal, or they may
    /// wait for its vote forever. Users are advised to keep the other members up when they shrink a small cluster.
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
            self.stopped_members.insert(id, host.persisted);
        }
    }

    /// Follows a membership change: starts a new member, and eventually shuts down a removed one.
    fn apply_member_change(&mut self, change: &MemberChange) {
        match change {
            // Each member reports the change. Only the first report counts.
            MemberChange::Add(member)
                if !self.hosts.contains_key(&member.id)
                    && !self.stopped_members.contains_key(&member.id)
                    && self.admin.started.insert(member.id) =>
            {
                self.add_host(member.id, Disk::join(member.id), version::SERVER);
                self.schedule_after(100 * MILLI, Event::Start(member.id));
            }
            MemberChange::Remove(id) => {
                if let Some(host) = self.hosts.get_mut(id)
                    && !std::mem::replace(&mut host.removed, true)
                {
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
        let version = node.machine.published().cluster_version;
        assert!(
            version <= Some(self.hosts[&id].server),
            "member {id} is of version {}, and the cluster of {version:?}",
            self.hosts[&id].server
        );

        let status = node.driver.status();
        let stopped = self
            .hosts
            .iter()
            .filter(|(_, host)| host.node.is_none())
            .map(|(id, host)| (*id, host.persisted));
        let stopped_members = self.stopped_members.iter().map(|(id, last)| (*id, *last));
        let stopped = stopped.chain(stopped_members).collect();
        self.checks.check_step(node, &status, &stopped, &running);
    }
}

/// The period of a step that a timer repeats.
fn timer_period(step: Step) -> Option<Time> {
    match step {
        Step::Tick => Some(TICK.as_nanos() as u64),
        Step::Leases => Some(LEASE_SCAN.as_nanos() as u64),
        Step::Housekeeping => Some(HOUSEKEEPING_INTERVAL),
        Step::Write | Step::Fetch | Step::Apply | Step::Compact | Step::Defragment => None,
    }
}
