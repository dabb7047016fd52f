//! The end of a run: the recovery from all faults, and the checks of the final state and the history.

use checker::{History, Outcome};

use super::{CLIENT_COUNT, SECOND, Time, World};
use crate::{node::Node, report::Report, watchers::WatchClient};

/// After all faults are repaired, the cluster must converge within this time.
const RECOVERY_TIMEOUT: Time = 60 * SECOND;
/// How long the cluster must be unchanged to count as converged.
const STABLE_PERIOD: Time = 2 * SECOND;
/// The maximum number of reads with which a client drains its watch stream at the end.
const MAX_DRAIN_READS: usize = 10_000;

impl World {
    /// The final recovery, without faults: all members converge, new requests succeed, and every watcher receives all
    /// events.
    pub(super) fn recover(&mut self) {
        self.is_winding_down = true;
        self.report.seconds = self.now / SECOND;
        self.repair_all();

        // The cluster has converged when two consecutive samples find all members at the same applied index.
        let deadline = self.now + RECOVERY_TIMEOUT;
        let mut previous_sample = None;
        while self.now < deadline {
            let until = self.now + STABLE_PERIOD;
            self.run_until(until);
            let sample = self.converged_index();
            if sample.is_some() && sample == previous_sample {
                break;
            }
            previous_sample = sample;
        }
        assert!(
            previous_sample.is_some(),
            "the cluster does not come to rest: {}",
            self.describe_members()
        );

        // Each member must answer one more request, from a new client. Removed members are skipped: they may still look
        // like serving voters, because they have not applied their removal.
        let mut members = self.serving_members();
        members.retain(|id| !self.hosts[id].removed);
        let first_new_operation = self.clients.operations.len();
        for (new_client, member) in (CLIENT_COUNT..).zip(members) {
            self.send_request(new_client, member);
        }
        let until = self.now + 2 * STABLE_PERIOD;
        self.run_until(until);
        for operation in &self.clients.operations[first_new_operation..] {
            assert!(
                operation.outcome != Outcome::Unknown,
                "no response to {operation:?}: {}",
                self.describe_members()
            );
        }

        let converged = self.converged_index();
        assert!(converged.is_some(), "{}", self.describe_members());
    }

    /// The cluster's applied index, if all members are running, have applied it, and agree on a leader.
    fn converged_index(&self) -> Option<u64> {
        let applied = self.checks.last_applied();
        let mut common_leader: Option<u64> = None;
        for host in self.hosts.values().filter(|host| !host.removed) {
            let node = host.node.as_deref()?;
            // A member that is still paused has not converged, although its state does not change. Nor has one whose
            // write is scheduled for the end of a hang.
            let is_paused = host.paused_until > self.now || !node.appends.is_empty();
            let has_applied_all = node.machine.published().applied.index == applied;
            let leader = node.driver.status().leader;
            let agrees_on_leader =
                leader != 0 && common_leader.is_none_or(|common| common == leader);
            if is_paused || !has_applied_all || !agrees_on_leader {
                return None;
            }
            common_leader = Some(leader);
        }
        common_leader.map(|_| applied)
    }

    /// The raft status of all members, one per line, for failure messages.
    fn describe_members(&self) -> String {
        self.hosts
            .iter()
            .map(|(id, host)| match host.node.as_deref() {
                Some(node) => format!("{:?} serves: {}\n", node.driver.status(), node.serving),
                None => format!("{id} is down\n"),
            })
            .collect()
    }

    /// Checks that the final cluster version is the highest one that all members support.
    fn check_version(&mut self) {
        let node = self
            .hosts
            .values()
            .filter(|host| !host.removed)
            .find_map(|host| host.node.as_deref())
            .unwrap();
        let published = node.machine.published();
        let current = published.cluster_version;
        let allowed = self.allowed_version(&published.members);
        let members: Vec<u64> = published.members.iter().map(|member| member.id).collect();
        assert_eq!(
            current,
            allowed,
            "of {members:?}: {}",
            self.describe_members()
        );
        self.report.cluster_versions = self.checks.versions.len() as u64;
    }

    /// Checks that all members end in the same state, and that the history of clients and watchers is consistent.
    pub(super) fn check_final_state(mut self) -> Report {
        let now = self.now;
        // Let every watcher receive all events. A stream that is closed, or whose member has crashed, is reopened.
        for watch_client in &mut self.watch_clients {
            // A closed stream yields the ID 0, which no member has.
            let (id, incarnation) = watch_client.member().unwrap_or_default();
            let host = self.hosts.get_mut(&id);
            let node = host.and_then(|host| host.node.as_deref_mut());
            match node.filter(|node| node.incarnation == incarnation) {
                Some(node) => drain_stream(watch_client, node, now),
                None => watch_client.close(None, now),
            }
            if watch_client.member().is_none() {
                let mut hosts = self.hosts.values_mut();
                let node = hosts.find_map(|host| host.node.as_deref_mut()).unwrap();
                watch_client.open(node);
                drain_stream(watch_client, node, now);
            }
        }

        // Finish pending compactions first, so that the members' states are comparable.
        for host in self.hosts.values_mut().filter(|host| !host.removed) {
            let node = host.node.as_deref_mut().unwrap();
            while node.compact() {}
            self.checks.check_state(node, self.checks.last_applied());
            self.report.installed_snapshots += node.installed_snapshots as u64;
        }

        self.check_version();
        let last_revision = self.checks.revision();
        let watch_clients = std::mem::take(&mut self.watch_clients).into_iter();
        let history = History {
            operations: std::mem::take(&mut self.clients.operations),
            watches: watch_clients
                .flat_map(|watch_client| watch_client.into_records(last_revision))
                .collect(),
            log: self.checks.all_events(),
            base: self.checks.base.clone(),
        };
        let summary = checker::check(&history).unwrap_or_else(|violation| panic!("{violation}"));

        self.report.operations = history.operations.len() as u64;
        self.report.terms_with_leader = self.checks.leaders.len() as u64;
        self.report.entries = self.checks.entries.len() as u64;
        self.report.copy_from_summary(&summary);
        self.report
    }
}

/// Reads all responses that a member has for a stream.
fn drain_stream(watch_client: &mut WatchClient, node: &mut Node, now: Time) {
    for _ in 0..MAX_DRAIN_READS {
        watch_client.read_responses(node, now);
        if node.watch_hub.gauges().pending_events == 0 && !node.watch_hub.can_catch_up() {
            break;
        }
    }
    watch_client.read_responses(node, now);
}
