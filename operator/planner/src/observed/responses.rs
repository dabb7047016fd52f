//! Queries about the members' responses to the status request: alarms, log positions, and which members to call.

use std::time::Duration;

use crds::{
    replication::SiteRole,
    status::{LogEntry, Operation},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use proto::etcdserverpb::AlarmType;
use succession::Fence;

use super::Observed;
use crate::etcd::{ALARM_ERROR_MARKER, Alarm, AlarmKind, Entry, StatusReport};

/// Timeout of a request to a ready member.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of a request to a member that is not ready. It is short, because most such members accept connections but
/// do not respond yet, and would delay the reconciliation of their cluster.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(1);

impl Observed {
    /// The active CORRUPT alarms.
    pub fn corrupt_alarms(&self) -> impl Iterator<Item = Alarm> {
        self.alarms
            .iter()
            .copied()
            .filter(|alarm| alarm.kind == AlarmKind::Corrupt)
    }

    /// The fence among those alarms. It is that of a migration, because a site's is not listed.
    pub fn migration_fence(&self) -> Option<Fence> {
        self.corrupt_alarms()
            .find_map(|alarm| Fence::of_alarm(AlarmType::Corrupt.into(), alarm.member))
    }

    /// Whether the members' hashes are needed to find the corrupt member: a CORRUPT alarm is active, and no member is
    /// being replaced for it yet.
    pub fn needs_hashes(&self) -> bool {
        let replaced_member = self
            .status
            .operation
            .as_ref()
            .and_then(Operation::lost_member);
        let mut numbers_in_member_list = self
            .member_list
            .iter()
            .flatten()
            .filter_map(|member| self.names.member_number_from_url(member.peer_urls.first()?));
        let is_being_replaced = replaced_member.is_some_and(|replaced_member| {
            numbers_in_member_list.any(|number| number == replaced_member)
        });
        self.corrupt_alarms().next().is_some()
            && !is_being_replaced
            && self.migration_fence().is_none()
    }

    /// Whether a member can be queried about the cluster. A learner refuses, and a member of another cluster would
    /// describe that one.
    pub fn can_query(&self, response: &StatusReport) -> bool {
        let cluster_id = self.status.cluster_id.as_ref();
        let is_same_cluster =
            cluster_id.is_none_or(|cluster_id| *cluster_id == format!("{:x}", response.cluster_id));
        is_same_cluster && !response.learner
    }

    /// The members whose pod is running, as (member number, pod IP, request timeout).
    pub fn callable_members(&self) -> impl Iterator<Item = (i64, &str, Duration)> {
        self.members.iter().filter_map(|(number, member)| {
            let pod = member.pod.as_ref()?;
            let timeout = if pod.ready {
                CALL_TIMEOUT
            } else {
                NOT_READY_TIMEOUT
            };
            let address = pod.ip.as_deref()?;
            (pod.running && !pod.deleting).then_some((*number, address, timeout))
        })
    }

    /// The members that should commit a write, as (member number, pod IP, request timeout). An alarm or a fence shows
    /// by itself that none would.
    pub fn writable_members(&self) -> impl Iterator<Item = (i64, &str, Duration)> {
        let accepts_writes = !self.has_alarm() && self.site_role() == SiteRole::Primary;
        self.callable_members().filter(move |(number, ..)| {
            let response = self.members[number].response.iter().flatten().next();
            accepts_writes
                && !self.is_standby_member(*number)
                && response.is_some_and(|response| response.leader != 0 && self.can_query(response))
        })
    }

    /// The newest log entry that any member has.
    pub fn newest_entry(&self) -> Option<LogEntry> {
        let numbers = self.members.keys();
        let last_entries = numbers.filter_map(|number| self.entry(*number));
        last_entries.max_by_key(|entry| (entry.term, entry.index))
    }

    /// The last log entry that a member reports, committed or not. A quorum recovery from this member would continue
    /// from that entry. If the member does not report it, its commit index is returned as a lower bound.
    pub fn entry(&self, number: i64) -> Option<LogEntry> {
        let response = self
            .members
            .get(&number)?
            .response
            .as_ref()?
            .as_ref()
            .ok()?;
        let committed = Entry {
            term: response.raft_term,
            index: response.raft_index,
        };
        let last = response.last_entry.unwrap_or(committed);
        let to_i64 = |unsigned: u64| i64::try_from(unsigned).unwrap_or(i64::MAX);
        Some(LogEntry {
            member: self.names.member(number),
            term: to_i64(last.term),
            index: to_i64(last.index),
            seen_at: Time(self.now),
        })
    }

    /// Whether any member reports an active alarm.
    pub fn has_alarm(&self) -> bool {
        let mut responses = self
            .members
            .values()
            .filter_map(|member| member.response.as_ref()?.as_ref().ok());
        responses.any(|response| {
            response
                .errors
                .iter()
                .any(|error| error.contains(ALARM_ERROR_MARKER))
        })
    }

    /// Addresses of the voters that responded as members of this cluster. `excluded_member` excludes the member that a
    /// request is about, which may be gone before it responds.
    pub fn voter_addresses(&self, excluded_member: Option<i64>) -> Vec<String> {
        let others = self.members.iter().filter(|(number, _)| {
            Some(**number) != excluded_member && !self.is_standby_member(**number)
        });
        let responding = others.filter(|(_, member)| match &member.response {
            Some(Ok(response)) => self.can_query(response),
            _ => false,
        });
        let pods = responding.filter_map(|(_, member)| member.pod.as_ref());
        pods.filter_map(|pod| pod.ip.clone()).collect()
    }

    /// The voters that are asked to remove a member. That member is among them only if all others refuse changes.
    pub fn addresses_for_removal(&self, removed: i64) -> Vec<String> {
        let others = (self.members.iter()).filter(|(number, _)| **number != removed);
        let mut asked = others.filter(|(_, other)| other.write.is_some()).peekable();
        let do_all_refuse =
            asked.peek().is_some() && asked.all(|(_, other)| other.write_refusal().is_some());
        self.voter_addresses((!do_all_refuse).then_some(removed))
    }
}
