//! The other site, and what the servers of this one do about their role. They change it one by one, each with a restart.

use std::collections::BTreeMap;

use contract::{Identity, Pod};
use planner::etcd::Member;
use proto::cairnpb::{Fork, Promote, SiteRole, SiteStatus, promote::Way, site_change::Change};
use succession::{
    Fence, Token,
    fork::{find_successor, has_missed},
    history,
};

use crate::model::world::{Cluster, World, data_pvc_of, string_of, version::ClusterVersion};

pub const OWN_SITE: &str = "east";
pub const OTHER_SITE: &str = "west";

#[derive(Clone, Debug, Default)]
pub struct Sites {
    /// The other site's cluster, while that is the primary.
    pub remote: Option<SiteStatus>,
    pub is_remote_lost: bool,
    /// Whether no download of a copy ends.
    pub is_remote_slow: bool,
    /// All promotions, the oldest first.
    promotions: Vec<Fork>,
    /// The promotions that led to each cluster of this site.
    forks: BTreeMap<u64, Vec<Fork>>,
    /// The fenced clusters of this site, and whether the operator has asked for that.
    fences: BTreeMap<u64, bool>,
    /// The members that are a standby or superseded, by the UID of their PVC.
    roles: BTreeMap<String, SiteStatus>,
}

/// A running server.
struct Server {
    name: String,
    pod_uid: String,
    pvc_uid: String,
    status: SiteStatus,
}

pub fn token(cluster_id: &str, successor: &str) -> String {
    let token = Token {
        cluster_id: cluster_id.to_owned(),
        revision: 1,
        digest: 0,
        fence: Fence::for_site(successor),
    };
    token.to_string()
}

fn number_of(cluster_id: &str) -> u64 {
    u64::from_str_radix(cluster_id, 16).unwrap()
}

fn empty_standby() -> SiteStatus {
    SiteStatus {
        site: OWN_SITE.into(),
        role: SiteRole::Standby.into(),
        ..SiteStatus::default()
    }
}

impl Sites {
    pub fn is_replaced(&self, cluster: u64) -> bool {
        self.promotions
            .iter()
            .any(|fork| number_of(&fork.source) == cluster)
    }

    pub(super) fn is_fenced(&self, cluster: u64) -> bool {
        self.fences.contains_key(&cluster) || self.is_replaced(cluster)
    }

    pub fn is_standby(&self, pvc_uid: &str) -> bool {
        self.roles
            .get(pvc_uid)
            .is_some_and(|status| status.role() == SiteRole::Standby)
    }

    /// Whether a superseded member loads a copy of its successor.
    pub fn is_rejoining(&self) -> bool {
        self.roles.values().any(|status| status.is_loading)
    }

    fn reachable_remote(&self) -> Option<&SiteStatus> {
        self.remote.as_ref().filter(|_| !self.is_remote_lost)
    }
}

impl World {
    /// Makes the other site the primary. It succeeds this site's newest cluster, if there is one.
    pub fn promote_other_site(&mut self) {
        let cluster_id = format!("{:x}", self.allocate_id());
        let mut forks = Vec::new();
        if let Some(source) = self.clusters.keys().last() {
            let fork = Fork {
                source: format!("{source:x}"),
                cluster_id: cluster_id.clone(),
                site: OTHER_SITE.into(),
                index: self.tick,
                is_forced: !self.sites.fences.contains_key(source),
                ..Fork::default()
            };
            forks = self.sites.forks.get(source).cloned().unwrap_or_default();
            forks.push(fork.clone());
            self.sites.promotions.push(fork);
        }
        self.sites.remote = Some(SiteStatus {
            cluster_id,
            forks,
            ..SiteStatus::default()
        });
        self.sites.is_remote_lost = false;
    }

    pub fn fence_from_other_site(&mut self) {
        self.sites
            .fences
            .insert(*self.clusters.keys().last().unwrap(), false);
    }

    pub(super) fn begin_standby(&mut self, pod: &Pod, pvc_uid: &str) {
        self.disks.get_mut(pvc_uid).unwrap().identity = Some(Identity {
            cluster_uid: pod.cluster_uid.clone(),
            member: pod.member.clone(),
            cluster_id: None,
            last_record_id: None,
            begun: None,
            forcing: None,
        });
        self.sites.roles.insert(pvc_uid.to_owned(), empty_standby());
    }

    fn servers(&self) -> Vec<Server> {
        let pods = self.store.list_objects("pods");
        let servers = pods.iter().filter_map(|pod| {
            let (name, pod_uid) = (data_pvc_of(pod), string_of(&pod["metadata"]["uid"]));
            let process = self
                .processes
                .get(&pod_uid)
                .filter(|process| process.has_server() && !process.is_partitioned)?;
            let pvc_uid = string_of(&self.store.pvc(&name)?["metadata"]["uid"]);
            let mut status = match self.sites.roles.get(&pvc_uid) {
                Some(status) => status.clone(),
                None => self.status_of_primary(process.cluster_and_member_id?.0),
            };
            status.member.clone_from(&name);
            Some(Server {
                name,
                pod_uid,
                pvc_uid,
                status,
            })
        });
        servers.collect()
    }

    fn server_at(&self, address: &str) -> Result<Server, String> {
        let server = self
            .servers()
            .into_iter()
            .find(|server| server.pod_uid == address);
        server.ok_or_else(|| "cannot connect".to_owned())
    }

    fn status_of_primary(&self, cluster: u64) -> SiteStatus {
        let mut status = SiteStatus {
            site: OWN_SITE.into(),
            cluster_id: format!("{cluster:x}"),
            // The log of a later cluster begins at a higher index.
            index: cluster,
            has_leader: self.leader(cluster).is_some(),
            forks: self.sites.forks.get(&cluster).cloned().unwrap_or_default(),
            ..SiteStatus::default()
        };
        history::name(&mut status.histories, cluster);
        if self.sites.fences.contains_key(&cluster) {
            status.set_role(SiteRole::Fenced);
            status.token = token(&status.cluster_id, OTHER_SITE);
        }
        status
    }

    pub(super) fn site_status(&self, address: &str) -> Result<SiteStatus, String> {
        Ok(self.server_at(address)?.status)
    }

    /// Serves a request of the operator, and checks that it was allowed to make it.
    pub(super) fn change_site(&mut self, address: &str, change: Change) -> Result<(), String> {
        let server = self.server_at(address)?;
        let own = &server.status;
        let has_remote = self.sites.reachable_remote().is_some();
        match (change, own.role()) {
            (Change::Promote(request), SiteRole::Standby) => {
                self.promote_standby(&server, request)?
            }
            (Change::Promote(request), SiteRole::Superseded) if !has_remote => {
                let cluster_id = own.successor.clone().unwrap().cluster_id;
                assert_eq!(request.way, Some(Way::Abandon(cluster_id.clone())));
                self.restart_as(
                    &server,
                    SiteStatus {
                        cluster_id,
                        index: own.index,
                        forks: own.forks.clone(),
                        histories: own.histories.clone(),
                        ..empty_standby()
                    },
                );
            }
            (Change::Rejoin(request), SiteRole::Superseded) if has_remote => {
                if !request.keep_data {
                    self.record_violation(
                        "a rejoin deletes writes that no other site has".to_owned(),
                    );
                }
                // The member keeps its data and its role until it has the copy.
                let loading = SiteStatus {
                    is_loading: true,
                    ..own.clone()
                };
                self.sites.roles.insert(server.pvc_uid.clone(), loading);
            }
            (Change::Supersede(fork), SiteRole::Primary | SiteRole::Fenced) => {
                self.supersede(&server, fork)
            }
            (Change::Fence(_), SiteRole::Primary | SiteRole::Fenced) if own.has_leader => {
                self.sites
                    .fences
                    .entry(number_of(&own.cluster_id))
                    .or_insert(true);
            }
            (Change::Unfence(request), SiteRole::Fenced)
                if request.force || self.sites.remote.is_none() =>
            {
                if request.force
                    || self.sites.fences.remove(&number_of(&own.cluster_id)) != Some(true)
                {
                    self.record_violation(
                        "the operator lifts a fence that another site relies on".to_owned(),
                    );
                }
            }
            _ => return Err("the member refuses that".to_owned()),
        }
        Ok(())
    }

    fn promote_standby(&mut self, leading: &Server, request: Promote) -> Result<(), String> {
        let source = &leading.status.cluster_id;
        let is_forced = request.way == Some(Way::Abandon(source.clone()));
        assert!(is_forced || request.way == Some(Way::Token(token(source, OWN_SITE))));
        let standbys = self
            .servers()
            .iter()
            .filter(|server| server.status.role() == SiteRole::Standby)
            .count();
        if standbys <= request.members.len() / 2 || self.sites.is_replaced(number_of(source)) {
            return Err("a promotion needs most of the members".to_owned());
        }

        let cluster = self.allocate_id();
        let members = request.members.iter().map(|first| Member {
            id: self.allocate_id(),
            name: first.name.clone(),
            peer_urls: first.peer_urls.clone(),
            learner: false,
        });
        let members = members.collect();
        let version = ClusterVersion::new(self.processes[&leading.pod_uid].etcd_version);
        self.clusters.insert(
            cluster,
            Cluster {
                members,
                version,
                ..Cluster::default()
            },
        );

        let fork = Fork {
            source: source.clone(),
            cluster_id: format!("{cluster:x}"),
            site: OWN_SITE.into(),
            index: self.tick,
            is_forced,
            members: request.members,
            source_history: history::ids(&leading.status.histories).to_vec(),
            ..Fork::default()
        };
        self.sites.promotions.push(fork.clone());
        self.sites
            .forks
            .insert(cluster, [leading.status.forks.clone(), vec![fork]].concat());
        self.sites.remote = None;
        self.join_promotion(leading);
        Ok(())
    }

    /// Lets one server notice what has happened to the sites.
    pub(super) fn tick_sites(&mut self) {
        if self.sites.remote.is_none() && self.sites.promotions.is_empty() {
            return;
        }
        for server in self.servers() {
            if self
                .join_promotion(&server)
                .or_else(|| self.follow_remote(&server))
                .is_some()
            {
                return;
            }
        }
    }

    fn join_promotion(&mut self, server: &Server) -> Option<()> {
        let fork = self.sites.promotions.last()?;
        let cluster = number_of(&fork.cluster_id);
        let member = self
            .clusters
            .get(&cluster)?
            .members
            .iter()
            .find(|member| member.name == server.name)?;
        let joins = match server.status.role() {
            SiteRole::Standby => ["", &fork.source].contains(&&*server.status.cluster_id),
            _ => has_missed(&server.status, fork),
        };
        if !joins {
            return None;
        }
        self.disks.get_mut(&server.pvc_uid)?.data = Some((cluster, member.id));
        self.sites.roles.remove(&server.pvc_uid);
        self.processes.get_mut(&server.pod_uid)?.stop_server();
        Some(())
    }

    fn follow_remote(&mut self, server: &Server) -> Option<()> {
        let remote = self.sites.reachable_remote()?.clone();
        let successor = find_successor(&server.status, &remote.forks).cloned();
        let copy = SiteStatus {
            index: number_of(&remote.cluster_id),
            cluster_id: remote.cluster_id,
            forks: remote.forks,
            feed: "journal".into(),
            ..empty_standby()
        };
        match server.status.role() {
            SiteRole::Standby if server.status.index == 0 && !self.sites.is_remote_slow => {
                _ = self.sites.roles.insert(server.pvc_uid.clone(), copy)
            }
            SiteRole::Superseded if server.status.is_loading && !self.sites.is_remote_slow => {
                self.restart_as(server, copy)
            }
            SiteRole::Fenced if successor.is_some() => self.restart_as(server, copy),
            SiteRole::Primary => self.supersede(server, successor?),
            _ => return None,
        }
        Some(())
    }

    fn supersede(&mut self, server: &Server, fork: Fork) {
        self.restart_as(
            server,
            SiteStatus {
                role: SiteRole::Superseded.into(),
                successor: Some(fork),
                ..server.status.clone()
            },
        );
    }

    fn restart_as(&mut self, server: &Server, status: SiteStatus) {
        if status.role() == SiteRole::Standby {
            self.disks.get_mut(&server.pvc_uid).unwrap().data = None;
        }
        self.sites.roles.insert(server.pvc_uid.clone(), status);
        self.processes
            .get_mut(&server.pod_uid)
            .unwrap()
            .stop_server();
    }
}
