//! The role of a cluster's site, from what its members report. The members change roles one by one, so for a while
//! they disagree.

use contract::Action;
use crds::replication::{DesiredRole, SiteRole};
use proto::cairnpb::{self, SiteStatus};
use succession::fork::find_successor;

use crate::observed::Observed;

impl Observed {
    /// Whether the members must be asked for their roles. Any cluster can be fenced by a standby that it does not know.
    pub fn may_have_site(&self) -> bool {
        self.spec.replication.is_some()
            || self.status.replication.is_some()
            || self.has_alarm()
            || self.has_standby_record()
    }

    /// Whether a member reports that it is a standby.
    pub fn is_standby_member(&self, number: i64) -> bool {
        self.sites
            .get(&number)
            .is_some_and(|site| site.role() == cairnpb::SiteRole::Standby)
    }

    /// The number and status of the most current member whose cluster no member knows to be replaced.
    pub fn active_site(&self) -> Option<(i64, &SiteStatus)> {
        let is_active = |site: &SiteStatus| {
            let knows_successor = |other: &SiteStatus| {
                find_successor(site, &other.forks)
                    .or(find_successor(site, other.successor.as_slice()))
                    .is_some()
            };
            site.role() != cairnpb::SiteRole::Standby && !self.sites.values().any(knows_successor)
        };
        let active = self.sites.iter().filter(|(_, site)| is_active(site));
        let (number, site) = active.max_by_key(|(_, site)| (site.has_leader, site.index))?;
        Some((*number, site))
    }

    /// The role of the site. While no member shows it, it is the last known one.
    pub fn site_role(&self) -> SiteRole {
        match self.active_site().map(|(_, site)| site.role()) {
            Some(cairnpb::SiteRole::Fenced) => return SiteRole::Fenced,
            Some(_) => return SiteRole::Primary,
            None if self.sites.values().any(|site| site.successor.is_some()) => {
                return SiteRole::Superseded;
            }
            None => {}
        }

        // One member that is a standby may only have missed the promotion of the others.
        let follows_successor = |site: &SiteStatus| {
            let mut forks = site.forks.iter();
            forks.any(|fork| Some(&fork.source) == self.status.cluster_id.as_ref())
        };
        let are_all_standbys = !self.members.is_empty()
            && self
                .members
                .keys()
                .all(|number| self.is_standby_member(*number));
        match self.status.replication.as_ref().map(|status| status.role) {
            _ if are_all_standbys || self.sites.values().any(follows_successor) => {
                SiteRole::Standby
            }
            Some(SiteRole::Superseded) if !self.sites.is_empty() => SiteRole::Standby,
            None | Some(SiteRole::Primary) if self.is_new_standby() => SiteRole::Standby,
            Some(known) => known,
            None if self.has_standby_record() => SiteRole::Standby,
            None => SiteRole::Primary,
        }
    }

    /// The ID of the cluster that a promotion has made of this one's members.
    pub fn promoted_cluster_id(&self) -> Option<&String> {
        let (_, site) = self.active_site()?;
        site.forks
            .last()
            .filter(|fork| fork.cluster_id == site.cluster_id)?;
        let was_standby = self
            .status
            .replication
            .as_ref()
            .is_some_and(|status| status.role == SiteRole::Standby);
        let is_descendant =
            |known_id: &String| site.forks.iter().any(|fork| fork.source == *known_id);
        (was_standby || self.status.cluster_id.as_ref().is_none_or(is_descendant))
            .then_some(&site.cluster_id)
    }

    fn has_standby_record(&self) -> bool {
        let mut records = self
            .members
            .values()
            .filter_map(|member| member.bootstrap_record());
        records.any(|record| record.action == Action::Standby)
    }

    /// Whether the spec asks for a standby, and no member can have the data of a primary.
    fn is_new_standby(&self) -> bool {
        // A manifest that promotes a standby may have to adopt its volumes first.
        let has_adopted = self.names.is_adopted();
        let is_desired = self.spec.replication.as_ref().is_some_and(|spec| {
            spec.role == DesiredRole::Standby || (has_adopted && spec.promotion.is_some())
        });
        let has_no_data = self.members.values().all(|member| {
            let action = member.bootstrap_record().map(|record| record.action);
            matches!(action, None | Some(Action::Hold))
                && member
                    .volume
                    .as_ref()
                    .is_none_or(|volume| volume.cluster_id.is_none())
        });
        is_desired && has_no_data && self.status.cluster_id.is_none()
    }
}
