//! Accessors for an `EtcdCluster` that several commands share.

use anyhow::{Context as _, Result, anyhow};
use crds::{
    EtcdCluster,
    migration::MigrationStatus,
    status::{AuthorityStatus, MemberPhase, MemberStatus, Role, TlsStatus},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;

use crate::cli::Ca;

/// Accessors that also work before the operator has written a status.
pub trait ClusterExt {
    fn members(&self) -> &[MemberStatus];
    /// The member with this name or pod name. The error lists the members.
    fn find_member(&self, name: &str) -> Result<&MemberStatus>;
    /// The member to run a command on: a ready one, then one that responds, and among those one with this role.
    fn best_member(&self, role: Role) -> Result<&MemberStatus>;
    fn conditions(&self) -> &[Condition];
    /// The condition of this type, if it is `True`.
    fn true_condition(&self, name: &str) -> Option<&Condition>;
    /// Whether the operator has observed the current generation of the spec.
    fn has_operator_seen_spec(&self) -> bool;
    fn migration(&self) -> Option<&MigrationStatus>;
    /// The status of TLS, if members use it.
    fn tls(&self) -> Option<&TlsStatus>;
    fn ca_status(&self, ca: Ca) -> Option<&AuthorityStatus>;
    /// Whether the spec names the user's own Secrets in place of this CA.
    fn has_external_ca(&self, ca: Ca) -> bool;
    /// The entries of an annotation whose value is a comma-separated list.
    fn annotation_entries(&self, key: &str) -> Vec<String>;
}

impl ClusterExt for EtcdCluster {
    fn members(&self) -> &[MemberStatus] {
        self.status.as_ref().map_or(&[], |status| &status.members)
    }

    fn find_member(&self, name: &str) -> Result<&MemberStatus> {
        let members = self.members();
        let found = members
            .iter()
            .find(|member| has_member_or_pod_name(member, name));
        found.ok_or_else(|| {
            anyhow!(
                "the cluster {} has no member {name:?}. Members: {}",
                self.name_any(),
                join_or_none(members.iter().map(|member| &member.name))
            )
        })
    }

    fn best_member(&self, role: Role) -> Result<&MemberStatus> {
        self.members()
            .iter()
            .filter(|member| member.phase != MemberPhase::Stopped)
            .max_by_key(|member| {
                // The status has a database size only for a member that responded to the operator.
                let responds = member.db_size.is_some();
                let is_ready = member.phase == MemberPhase::Ready;
                (is_ready, responds, member.role == role)
            })
            .context("no member of the cluster is running")
    }

    fn conditions(&self) -> &[Condition] {
        self.status
            .as_ref()
            .map_or(&[], |status| &status.conditions)
    }

    fn true_condition(&self, name: &str) -> Option<&Condition> {
        let condition = self.status.as_ref()?.condition(name)?;
        (condition.status == "True").then_some(condition)
    }

    fn has_operator_seen_spec(&self) -> bool {
        self.status
            .as_ref()
            .is_some_and(|status| status.observed_generation == self.metadata.generation)
    }

    fn migration(&self) -> Option<&MigrationStatus> {
        self.status.as_ref()?.migration.as_deref()
    }

    fn tls(&self) -> Option<&TlsStatus> {
        self.status.as_ref()?.tls.as_ref().filter(|tls| tls.enabled)
    }

    fn ca_status(&self, ca: Ca) -> Option<&AuthorityStatus> {
        match ca {
            Ca::Client => self.tls()?.client_ca.as_ref(),
            Ca::Peer => self.tls()?.peer_ca.as_ref(),
        }
    }

    fn has_external_ca(&self, ca: Ca) -> bool {
        match ca {
            Ca::Client => self.spec.tls.client.secrets().is_some(),
            Ca::Peer => self.spec.tls.peer.secret_ref.is_some(),
        }
    }

    fn annotation_entries(&self, key: &str) -> Vec<String> {
        let value = self.annotations().get(key).map_or("", String::as_str);
        value
            .split(',')
            .map(str::trim)
            .filter(|entry| !entry.is_empty())
            .map(str::to_owned)
            .collect()
    }
}

/// Whether `name` is that of the member or of its pod.
pub fn has_member_or_pod_name(member: &MemberStatus, name: &str) -> bool {
    member.name == name || member.pod_name == name
}

pub fn is_voter(member: &MemberStatus) -> bool {
    matches!(member.role, Role::Leader | Role::Voter)
}

/// Joins names with commas for a message, or returns "none".
pub fn join_or_none(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let names: Vec<String> = names
        .into_iter()
        .map(|name| name.as_ref().to_owned())
        .collect();
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}
