//! The end of a run: the recovery from all faults, and the checks of the final state and the history.

use checker::{History, Outcome};

use super::{CLIENTS, Host, SECOND, Time, World};
use crate::{node::Node, report::Report, watchers::Session};

/// After all faults are repaired, the cluster must converge within this time.
const RECOVERY_TIMEOUT: Time = 60 * SECOND;
/// How long the cluster must be unchanged to count as converged.
const STABLE_PERIOD: Time = 2 * SECOND;
/// The maximum number of reads that it takes to drain a stream.
const MAX_DRAIN_READS: usize = 10_000;

impl World {
    /// The final recovery, without faults: all members converge, new requests succeed, and every watcher receives all
    /// events.
    pub(super) fn recover(&mut self) {
        self.is_recovering = true;
        self.report.seconds = self.now / SECOND;
        self.repair_all();

        let end = self.now + RECOVERY_TIMEOUT;
        let mut last = None;
        while self.now < end {
            let until = self.now + STABLE_PERIOD;
            self.run_until(until);
            let converged = self.converged_index();
            if converged.is_some() && converged == last {
                break;
            }
            last = converged;
        }
        assert!(
            last.is_some(),
            "the cluster does not come to rest: {}",
            self.describe()
        );

        // A recovered cluster must serve requests. Removed members may not have noticed their removal yet.
        let mut members = self.serving_members();
        members.retain(|id| !self.hosts[id].removed);
        let first = self.clients.operations.len();
        for (client, member) in (0..).zip(members) {
            self.send_request(CLIENTS + client, member);
        }
        let until = self.now + 2 * STABLE_PERIOD;
        self.run_until(until);
        for operation in &self.clients.operations[first..] {
            assert!(
                operation.outcome != Outcome::Unknown,
                "no response to {operation:?}: {}",
                self.describe()
            );
        }

        let converged = self.converged_index();
        assert!(converged.is_some(), "{}", self.describe());
    }

    /// The cluster's applied index, if all members have reached it.
    fn converged_index(&self) -> Option<u64> {
        let applied = self.checks.last_applied();
        let nodes = self.hosts.values().filter(|host| !host.removed);
        let applied_and_leader = |host: &Host| {
            // A member that is still paused has not converged, although its state does not change.
            let node = host
                .node
                .as_deref()
                .filter(|_| host.paused_until <= self.now)?;
            Some((
                node.machine.published().applied.index,
                node.driver.status().leader,
            ))
        };
        let states: Option<Vec<_>> = nodes.map(applied_and_leader).collect();
        let states = states?;
        let (_, leader) = *states.first()?;
        (leader != 0 && states.iter().all(|state| *state == (applied, leader))).then_some(applied)
    }

    fn describe(&self) -> String {
        self.hosts
            .iter()
            .map(|(id, host)| match host.node.as_deref() {
                Some(node) => format!("{:?} serves: {}\n", node.driver.status(), node.serving),
                None => format!("{id} is down\n"),
            })
            .collect()
    }

    /// Checks that the cluster ends with the version that its members allow.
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
        assert_eq!(current, allowed, "of {members:?}: {}", self.describe());
        self.report.cluster_versions = self.checks.versions.len() as u64;
    }

    /// Compares the members, and checks the history.
    pub(super) fn check_final_state(mut self) -> Report {
        let now = self.now;
        // Reopen the streams of members that are gone, and drain all streams.
        for session in &mut self.sessions {
            let (id, incarnation) = session.member().unwrap_or_default();
            let host = self.hosts.get_mut(&id);
            let node = host.and_then(|host| host.node.as_deref_mut());
            match node.filter(|node| node.incarnation == incarnation) {
                Some(node) => drain_stream(session, node, now),
                None => session.close(None, now),
            }
            if session.member().is_none() {
                let mut hosts = self.hosts.values_mut();
                let node = hosts.find_map(|host| host.node.as_deref_mut()).unwrap();
                session.open(node);
                drain_stream(session, node, now);
            }
        }

        for host in self.hosts.values_mut().filter(|host| !host.removed) {
            let node = host.node.as_deref_mut().unwrap();
            while node.compact() {}
            self.checks.check_state(node, self.checks.last_applied());
            self.report.snapshots += node.installed as u64;
        }

        self.check_version();
        let reached = self.checks.revision();
        let sessions = std::mem::take(&mut self.sessions).into_iter();
        let history = History {
            operations: std::mem::take(&mut self.clients.operations),
            watches: sessions
                .flat_map(|session| session.into_records(reached))
                .collect(),
            log: self.checks.log(),
            ..History::default()
        };
        let summary = checker::check(&history).unwrap_or_else(|violation| panic!("{violation}"));

        self.report.operations = history.operations.len() as u64;
        self.report.leaders = self.checks.leaders.len() as u64;
        self.report.entries = self.checks.last_applied();
        self.report.add_summary(&summary);
        self.report
    }
}

/// Reads all responses that a member has for a stream.
fn drain_stream(session: &mut Session, node: &mut Node, now: Time) {
    for _ in 0..MAX_DRAIN_READS {
        session.read_responses(node, now);
        if node.hub.gauges().pending_events == 0 && !node.hub.is_behind() {
            break;
        }
    }
    session.read_responses(node, now);
}
