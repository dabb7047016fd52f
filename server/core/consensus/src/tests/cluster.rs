//! A simulated cluster. It writes logs, applies entries and delivers messages for its drivers, and can delay each step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use prost::Message as _;
use proto::raftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Message, MessageType,
    Snapshot, SnapshotMetadata,
};

use crate::{
    Append, Boot, Config, Driver, Error, FetchRequest, Output, ReadReady, Role, SoftState, TermRun,
};

/// How long a test waits for an election and its consequences: six election timeouts.
pub(super) const ELECTION_TICKS: usize = 60;
pub(super) const NORMAL_ENTRY: i32 = EntryType::EntryNormal as i32;

/// The durable content of a member's log.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    /// The index of the entry just before `entries`.
    pub(super) compacted_index: u64,
    /// The term of the entry at `compacted_index`.
    pub(super) compacted_term: u64,
    pub(super) entries: Vec<Entry>,
    pub(super) hard_state: HardState,
    /// The newest snapshot that was received.
    pub(super) received_snapshot: Option<SnapshotMetadata>,
}

impl Disk {
    pub(super) fn write(&mut self, append: &Append) {
        if let Some(snapshot) = &append.snapshot {
            assert!(append.must_sync);
            assert!(append.hard_state.unwrap().commit >= snapshot.index);
            self.entries.clear();
            self.compacted_index = snapshot.index.unwrap();
            self.compacted_term = snapshot.term.unwrap();
            self.received_snapshot = Some(snapshot.clone());
        }
        if let Some(first) = append.entries.first() {
            let last_kept = first.index.unwrap() - 1;
            assert!(last_kept >= self.compacted_index, "written over a snapshot");
            assert!(last_kept <= self.last_index(), "a gap in the log");
            self.entries
                .truncate((last_kept - self.compacted_index) as usize);
            self.entries.extend(append.entries.iter().cloned());
        }
        if let Some(state) = append.hard_state {
            self.hard_state = state;
        }
    }

    /// Returns as many requested entries as fit into `max_bytes`, but at least one. Compacted entries yield nothing.
    pub(super) fn read(&self, request: &FetchRequest) -> Vec<Entry> {
        if request.lo <= self.compacted_index {
            return Vec::new();
        }
        let position = |index| (index - self.compacted_index) as usize - 1;
        let wanted = &self.entries[position(request.lo)..position(request.hi)];
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let is_first = bytes == 0;
            // The extra byte ends `is_first` even after an entry without data.
            bytes += entry.data.as_ref().map_or(0, Bytes::len) as u64 + 1;
            is_first || bytes <= request.max_bytes
        };
        wanted.iter().take_while(fits).cloned().collect()
    }

    fn last_index(&self) -> u64 {
        self.entries
            .last()
            .map_or(self.compacted_index, |last| last.index.unwrap())
    }

    fn last_term(&self) -> u64 {
        self.entries
            .last()
            .map_or(self.compacted_term, |last| last.term.unwrap())
    }

    /// Drops the entries before `first`.
    pub(super) fn compact(&mut self, first: u64) {
        let dropped = first.saturating_sub(self.compacted_index + 1) as usize;
        for entry in self.entries.drain(..dropped) {
            self.compacted_index = entry.index.unwrap();
            self.compacted_term = entry.term.unwrap();
        }
    }
}

/// A step of the state machine.
pub(super) enum ApplyStep {
    Install(SnapshotMetadata),
    Apply(Entry),
}

/// Removes the snapshot to install and the entries to apply from `output`, and returns them in order.
pub(super) fn take_apply_steps(output: &mut Output) -> impl Iterator<Item = ApplyStep> + use<> {
    let entries = std::mem::take(&mut output.apply);
    let install = output.install.take().map(ApplyStep::Install);
    install
        .into_iter()
        .chain(entries.into_iter().map(ApplyStep::Apply))
}

pub(super) struct Node {
    pub(super) driver: Driver,
    pub(super) config: Config,
    pub(super) disk: Disk,
    /// Writes that wait while the disk hangs.
    pub(super) writes: VecDeque<Append>,
    pub(super) disk_hangs: bool,
    /// Entries are applied, but never reported to the driver as applied.
    pub(super) withholds_applied_reports: bool,
    /// Entries and snapshots stay queued in `steps`.
    pub(super) is_apply_blocked: bool,
    /// Snapshots are not installed, and so no later entry is applied.
    pub(super) is_install_blocked: bool,
    pub(super) apply_steps: VecDeque<ApplyStep>,
    /// The state machine rejects all membership changes.
    pub(super) rejects_conf_changes: bool,
    pub(super) applied: u64,
    pub(super) applied_term: u64,
    pub(super) conf_state: ConfState,
    /// The state machine's content: the data of all applied normal entries.
    pub(super) applied_data: Vec<Bytes>,
    pub(super) reads: Vec<ReadReady>,
    /// The data of the proposals that came back.
    pub(super) returned: Vec<Bytes>,
    pub(super) soft_state: Option<SoftState>,
    /// How often the driver requested entries from the disk.
    pub(super) fetches: usize,
    pub(super) snapshot_requests: Vec<u64>,
    /// Whether members that need a snapshot are sent one.
    pub(super) offers_snapshots: bool,
    /// Snapshot data that was received separately from the messages, by index.
    pub(super) received_snapshot_data: BTreeMap<u64, Bytes>,
    /// The indices of all installed snapshots.
    pub(super) installed_snapshots: Vec<u64>,
}

impl Node {
    pub(super) fn new(config: Config, disk: Disk) -> Self {
        Self {
            driver: Driver::new(config.clone(), boot(&disk, 0, ConfState::default())).unwrap(),
            config,
            disk,
            writes: VecDeque::new(),
            disk_hangs: false,
            withholds_applied_reports: false,
            is_apply_blocked: false,
            is_install_blocked: false,
            apply_steps: VecDeque::new(),
            rejects_conf_changes: false,
            applied: 0,
            applied_term: 0,
            conf_state: ConfState::default(),
            applied_data: Vec::new(),
            reads: Vec::new(),
            returned: Vec::new(),
            soft_state: None,
            fetches: 0,
            snapshot_requests: Vec::new(),
            offers_snapshots: true,
            received_snapshot_data: BTreeMap::new(),
            installed_snapshots: Vec::new(),
        }
    }

    /// Simulates a power cut and a restart: unfinished writes are lost, and the applied state is kept.
    pub(super) fn restart(&mut self) {
        self.writes.clear();
        self.apply_steps.clear();
        self.soft_state = None;
        // A snapshot in the log that is not in the state machine is installed before the start.
        if let Some(snapshot) = self.disk.received_snapshot.clone()
            && snapshot.index.unwrap() > self.applied
        {
            self.install(&snapshot);
        }
        let boot = boot(&self.disk, self.applied, self.conf_state.clone());
        self.driver = Driver::new(self.config.clone(), boot).unwrap();
    }

    fn tick(&mut self) {
        self.driver.tick();
    }

    /// Queues or performs the work of one output, and returns the messages to send.
    fn handle_output(&mut self, mut output: Output) -> Vec<Message> {
        self.apply_steps.extend(take_apply_steps(&mut output));
        self.reads.extend(output.reads);
        self.returned
            .extend(output.returned.into_iter().flat_map(|entry| entry.data));
        self.soft_state = output.soft.or(self.soft_state);
        self.writes.extend(output.append);
        if let Some(request) = output.fetch {
            self.fetches += 1;
            let entries = self.disk.read(&request);
            self.driver.report_fetched(request, entries).unwrap();
        }
        for peer in output.needs_snapshot {
            self.snapshot_requests.push(peer);
            if self.offers_snapshots {
                let snapshot = self.snapshot();
                match self.driver.offer_snapshot(peer, snapshot) {
                    // `SnapshotNotSent` is harmless: the member may have caught up since the request.
                    Ok(()) | Err(Error::SnapshotNotSent { .. }) => {}
                    Err(refused) => panic!("{refused}"),
                }
            }
        }
        self.run_apply_steps();
        output.send
    }

    /// A snapshot of the state machine for other members. Its data has one line for each entry.
    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot {
            data: Some(self.applied_data.join(&b'\n').into()),
            metadata: Some(SnapshotMetadata {
                conf_state: Some(self.conf_state.clone()),
                index: Some(self.applied),
                term: Some(self.applied_term),
            }),
        }
    }

    /// Runs the queued installs and applies that are not blocked. Returns whether any step ran.
    fn run_apply_steps(&mut self) -> bool {
        let mut ran = false;
        while !self.is_apply_blocked
            && let Some(step) = self.apply_steps.pop_front()
        {
            match step {
                ApplyStep::Install(snapshot) if self.is_install_blocked => {
                    self.apply_steps.push_front(ApplyStep::Install(snapshot));
                    return ran;
                }
                ApplyStep::Install(snapshot) => {
                    self.install(&snapshot);
                    self.driver.report_applied(self.applied);
                }
                ApplyStep::Apply(entry) => self.apply(entry),
            }
            ran = true;
        }
        if !self.withholds_applied_reports {
            self.driver.report_applied(self.applied);
        }
        ran
    }

    fn install(&mut self, snapshot: &SnapshotMetadata) {
        let index = snapshot.index.unwrap();
        assert!(index > self.applied);
        let durable_index = self
            .disk
            .received_snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.index);
        assert!(
            durable_index >= Some(index),
            "installed before it was durable"
        );
        let data = self
            .received_snapshot_data
            .get(&index)
            .cloned()
            .unwrap_or_default();
        let lines = data.split(|byte| *byte == b'\n');
        self.applied_data = lines.map(Bytes::copy_from_slice).collect();
        self.applied_data.retain(|line| !line.is_empty());
        (self.applied, self.applied_term) = (index, snapshot.term.unwrap());
        self.conf_state = snapshot.conf_state.clone().unwrap();
        self.installed_snapshots.push(index);
    }

    fn apply(&mut self, entry: Entry) {
        let index = entry.index.unwrap();
        assert_eq!(
            index,
            self.applied + 1,
            "entries are applied once, in order"
        );
        assert!(
            index <= self.disk.last_index(),
            "applied before it was durable"
        );
        (self.applied, self.applied_term) = (index, entry.term.unwrap());
        let data = entry.data.unwrap_or_default();
        if entry.r#type == Some(EntryType::EntryConfChange as i32) {
            let change = ConfChange::decode(data).unwrap();
            self.conf_state = if self.rejects_conf_changes {
                self.driver.conf_state()
            } else {
                self.driver.apply_conf_change(&change).unwrap()
            };
        } else if !data.is_empty() {
            self.applied_data.push(data);
        }
    }

    /// Completes the oldest write, unless the disk hangs, and returns the messages that waited for it.
    pub(super) fn finish_write(&mut self) -> Option<Vec<Message>> {
        if self.disk_hangs {
            return None;
        }
        let append = self.writes.pop_front()?;
        self.disk.write(&append);
        self.driver.report_persisted(append.number);
        Some(append.then_send)
    }
}

/// The state with which a driver starts from `disk`.
pub(super) fn boot(disk: &Disk, applied: u64, conf_state: ConfState) -> Boot {
    let mut terms = Vec::new();
    if disk.compacted_index > 0 {
        terms.push(TermRun {
            first: disk.compacted_index,
            term: disk.compacted_term,
        });
    }
    Boot {
        hard_state: disk.hard_state,
        conf_state,
        applied,
        first_index: disk.compacted_index + 1,
        last_index: disk.last_index(),
        last_term: disk.last_term(),
        entries: disk.entries.clone(),
        terms,
    }
}

pub(super) fn change(kind: ConfChangeType, node_id: u64) -> ConfChange {
    ConfChange {
        id: Some(1000 + node_id),
        r#type: Some(kind as i32),
        node_id: Some(node_id),
        context: Some(Bytes::from(format!("{{\"id\":{node_id}}}"))),
    }
}

/// The log of a cluster that was never started, as etcd writes it.
pub(super) fn bootstrapped_disk(members: &[u64]) -> Disk {
    let entries = members.iter().zip(1..).map(|(member, index)| Entry {
        r#type: Some(EntryType::EntryConfChange as i32),
        term: Some(1),
        index: Some(index),
        data: Some(
            change(ConfChangeType::ConfChangeAddNode, *member)
                .encode_to_vec()
                .into(),
        ),
    });
    Disk {
        entries: entries.collect(),
        hard_state: HardState {
            term: Some(1),
            vote: Some(0),
            commit: Some(members.len() as u64),
        },
        ..Disk::default()
    }
}

/// The member after `id` in a cluster of the members 1, 2 and 3. For the leader's ID, this is a follower.
pub(super) fn next_member(id: u64) -> u64 {
    id % 3 + 1
}

/// The one of the members 1, 2 and 3 that is neither `first` nor `second`.
pub(super) fn third_member(first: u64, second: u64) -> u64 {
    (1 + 2 + 3) - first - second
}

/// The other member in a cluster of the members 1 and 2.
pub(super) fn other_of_two(id: u64) -> u64 {
    3 - id
}

pub(super) struct Cluster {
    pub(super) nodes: BTreeMap<u64, Node>,
    pub(super) network: VecDeque<Message>,
    /// Members that can neither send nor receive messages.
    pub(super) isolated: BTreeSet<u64>,
    /// Selects the messages that the network loses.
    pub(super) drops_message: fn(&Message) -> bool,
    /// Whether a sender learns the results of its snapshots.
    pub(super) reports_snapshot_results: bool,
    /// Every message that was sent, including the lost ones.
    pub(super) sent: Vec<Message>,
}

impl Cluster {
    pub(super) fn new(members: &[u64]) -> Self {
        Self::with_config(members, Config::new)
    }

    pub(super) fn with_config(members: &[u64], config: impl Fn(u64) -> Config) -> Self {
        let disk = bootstrapped_disk(members);
        let nodes = members
            .iter()
            .map(|&id| (id, Node::new(config(id), disk.clone())));
        let mut cluster = Self {
            nodes: nodes.collect(),
            network: VecDeque::new(),
            isolated: BTreeSet::new(),
            drops_message: |_| false,
            reports_snapshot_results: true,
            sent: Vec::new(),
        };
        cluster.settle();
        cluster
    }

    /// Creates a cluster and runs it until it has elected a leader.
    pub(super) fn started(members: &[u64]) -> Self {
        let mut cluster = Self::new(members);
        cluster.run_ticks(ELECTION_TICKS);
        cluster.leader();
        cluster
    }

    pub(super) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Starts the member `id` with an empty disk.
    pub(super) fn join(&mut self, id: u64) {
        let node = Node::new(Config::new(id), Disk::default());
        self.nodes.insert(id, node);
    }

    /// Processes outputs, writes and messages until there are none left. No time passes.
    pub(super) fn settle(&mut self) {
        for _ in 0..100_000 {
            let mut has_progressed = false;
            for node in self.nodes.values_mut() {
                while let Some(output) = node.driver.poll() {
                    has_progressed = true;
                    let messages = node.handle_output(output);
                    self.network.extend(messages);
                }
                has_progressed |= node.run_apply_steps();
                if let Some(messages) = node.finish_write() {
                    has_progressed = true;
                    self.network.extend(messages);
                }
            }
            has_progressed |= self.deliver();
            if !has_progressed {
                return;
            }
        }
        panic!("never settles");
    }

    /// Delivers or drops every message on the network. Returns whether there was any.
    fn deliver(&mut self) -> bool {
        let mut has_progressed = false;
        for message in std::mem::take(&mut self.network) {
            has_progressed = true;
            let from = message.from.unwrap();
            let to = message.to.unwrap();
            self.sent.push(message.clone());
            let is_isolated = self.isolated.contains(&from) || self.isolated.contains(&to);
            let arrives =
                !is_isolated && !(self.drops_message)(&message) && self.nodes.contains_key(&to);
            if self.reports_snapshot_results && has_type(&message, MessageType::MsgSnap) {
                self.node(from).driver.report_snapshot(to, arrives);
            }
            if arrives {
                self.step(message);
            }
        }
        has_progressed
    }

    /// Delivers a message, encoded and decoded as on the wire. A snapshot's data is stored apart from the message.
    pub(super) fn step(&mut self, message: Message) {
        let mut message = Message::decode(&message.encode_to_vec()[..]).unwrap();
        let node = self.nodes.get_mut(&message.to.unwrap()).unwrap();
        if let Some(snapshot) = &mut message.snapshot {
            let index = snapshot.metadata.as_ref().unwrap().index.unwrap();
            let data = snapshot.data.take().unwrap_or_default();
            node.received_snapshot_data.insert(index, data);
        }
        if let Err(refused) = node.driver.step(message) {
            assert!(!refused.is_fatal(), "{refused}");
            assert!(!matches!(refused, Error::Malformed { .. }), "{refused}");
        }
    }

    /// Drops all applied entries from the log of the member `id`.
    pub(super) fn compact(&mut self, id: u64) {
        let node = self.node(id);
        let first = node.applied + 1;
        node.disk.compact(first);
        node.driver.report_compacted(first);
    }

    pub(super) fn tick(&mut self) {
        for node in self.nodes.values_mut() {
            node.tick();
        }
        self.settle();
    }

    pub(super) fn run_ticks(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.tick();
        }
    }

    /// The leader of the newest term among those that are not cut off.
    pub(super) fn leader(&mut self) -> u64 {
        let isolated = &self.isolated;
        let leaders = self
            .nodes
            .iter()
            .filter(|(id, _)| !isolated.contains(id))
            .map(|(_, node)| node.driver.status())
            .filter(|status| status.role == Role::Leader);
        leaders
            .max_by_key(|status| status.term)
            .expect("a leader")
            .id
    }

    pub(super) fn propose(&mut self, id: u64, data: &str) {
        let data = vec![Bytes::copy_from_slice(data.as_bytes())];
        self.node(id).driver.propose(data).unwrap();
        self.settle();
    }

    /// Proposes a membership change on the leader, and lets the cluster settle.
    pub(super) fn change_membership(&mut self, kind: ConfChangeType, node_id: u64) {
        let leader = self.leader();
        let change = change(kind, node_id);
        self.node(leader)
            .driver
            .propose_conf_change(&change)
            .unwrap();
        self.settle();
    }

    /// Asserts that all reachable members applied the same data, and returns that data.
    pub(super) fn agreed_applied_data(&mut self) -> Vec<String> {
        let leader = self.leader();
        let text = |data: &Vec<Bytes>| -> Vec<String> {
            data.iter()
                .map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
                .collect()
        };
        let expected = text(&self.node(leader).applied_data);
        for (id, node) in &self.nodes {
            if !self.isolated.contains(id) {
                assert_eq!(text(&node.applied_data), expected, "member {id}");
            }
        }
        expected
    }
}

pub(super) fn has_type(message: &Message, kind: MessageType) -> bool {
    message.r#type == Some(kind as i32)
}
