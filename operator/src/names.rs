//! What everything is called: objects, labels, annotations, URLs.

use std::collections::BTreeMap;

use crds::EtcdCluster;
use kube::ResourceExt;

use crate::{
    desired::Made,
    pki::{Cover, Side},
};

/// Label with the cluster's name, on every object.
pub const CLUSTER: &str = "cairn.dev/cluster";
/// Label with the UID of the cluster's object: a name can come back, a UID cannot.
pub const CLUSTER_UID: &str = "cairn.dev/cluster-uid";
/// Label with the member's number.
pub const MEMBER: &str = "cairn.dev/member";
/// Label of pods whose member votes: the client Service selects it.
pub const SERVING: &str = "cairn.dev/serving";
/// Label that tells members from Jobs.
pub const COMPONENT: &str = "app.kubernetes.io/component";
/// Value of [`COMPONENT`] for members.
pub const MEMBER_COMPONENT: &str = "member";
/// Annotation of a claim with etcd's cluster ID.
pub const CLUSTER_ID: &str = "cairn.dev/cluster-id";
/// Annotation of a pod: hash of what of the spec went into it.
pub const SPEC_HASH: &str = "cairn.dev/spec-hash";
/// Annotation of a pod: hash of all that went into it, also what only the operator says.
pub const TEMPLATE_HASH: &str = "cairn.dev/template-hash";
/// Annotation of a pod: version of its server.
pub const VERSION: &str = "cairn.dev/version";
/// Annotation of a pod: since when its StatefulSet makes such ones, in RFC 3339. Another pod of the same is no
/// newer by that.
pub const TEMPLATE_SINCE: &str = "cairn.dev/template-since";
/// Annotation of a cluster: its members are restarted, one after the other, whenever it changes. On
/// a pod: the one that it was made under.
pub const RESTART: &str = "cairn.dev/restart";
/// Annotation of a record: UID of the claim that it was written for. Another claim is another
/// disk, and the record is not renewed for it.
pub const VOLUME_UID: &str = "cairn.dev/volume-uid";
/// Annotation of what users may add labels to: hash of what the operator wants it to be.
pub const WANTED: &str = "cairn.dev/wanted";
/// Annotation of a pod: the record that was written last. Its change makes the kubelet refresh the
/// pod's mounts at once and not after a minute.
pub const RECORD: &str = "cairn.dev/record";

/// Annotation of an EtcdCluster: names of members that are to be replaced, with commas between. A
/// name never comes back, so it asks for one replacement however long it stays.
pub const REPLACE: &str = "cairn.dev/replace";

/// Annotation of an EtcdCluster: how it goes on without a quorum, as JSON. See `plan/recover.rs`.
pub const RECOVER: &str = "cairn.dev/recover-quorum";

/// Annotation of a claim: the size that the spec asked for when the claim was made or grew. Somebody else may
/// let it grow further, and that is no reason to have a smaller one made.
pub const SIZE: &str = "cairn.dev/size";
/// Annotation of a claim: the StorageClass that the spec named when the claim was made, if it named one.
pub const CLASS: &str = "cairn.dev/storage-class";
/// Annotation of a claim: when the operator let it grow last, in RFC 3339.
pub const GROWN: &str = "cairn.dev/grown";

/// Annotation of a claim whose member has left: when, in RFC 3339. It is no member's any more.
pub const RETIRED: &str = "cairn.dev/retired";
/// Annotation of such a claim: the type of the operation by which its member left.
pub const RETIRED_BY: &str = "cairn.dev/retired-by";

/// Annotation of an EtcdCluster: UID of an earlier object of its name, whose disks it takes over.
pub const ADOPT: &str = "cairn.dev/adopt";
/// Annotation of a claim that was taken over: the UID that the data on it know their cluster by.
pub const IDENTITY: &str = "cairn.dev/identity";

/// Annotation of a claim: when its member was defragmented last, in RFC 3339.
pub const DEFRAGMENTED: &str = "cairn.dev/defragmented";
/// Annotation of an EtcdCluster: each new value lets all members be defragmented once.
pub const DEFRAGMENT: &str = "cairn.dev/defragment";

/// Annotation of a cluster: names of members, with commas, that are to stand still.
pub const FENCE: &str = "cairn.dev/fence";

/// Annotation of a pod: the certificates and bundles that it is to show. Its change makes the
/// kubelet refresh the pod's mounts at once.
pub const CERTIFICATES: &str = "cairn.dev/certificates";
/// Annotation of a pod: those that it was seen to show.
pub const CERTIFICATES_SHOWN: &str = "cairn.dev/certificates-shown";
/// Annotation of the Secrets of a CA and for clients, and of the public bundle: when what is believed or who signs
/// changed last, in RFC 3339.
pub const SINCE: &str = "cairn.dev/since";
/// Annotation of an EtcdCluster: asks for new CAs whenever its value changes; a time serves best.
/// On a CA's Secret: the value that was heeded last.
pub const ROTATE_CA: &str = "cairn.dev/rotate-ca";
/// Annotation of an EtcdCluster: names of new CAs, with commas between, that all clients trust. Members show
/// certificates of such a CA without waiting for `bundleGrace`. Names of CAs are unique, so it may stay.
pub const CLIENTS_TRUST: &str = "cairn.dev/clients-trust";
/// Annotation of an EtcdCluster: names of CAs, with commas between, whose key has leaked. Such a CA is replaced at
/// once, and what it signed is refused from then on.
pub const LEAKED_CA: &str = "cairn.dev/leaked-ca";

/// Annotation of a pod: what its ports take, by the name of a [`Cover`]. Of a claim: what those of its
/// member do.
pub const COVER: &str = "cairn.dev/tls";
/// Annotation of an EtcdCluster that changes to TLS, or away from it: `tls` or `plain` says that all
/// clients have changed over to it.
pub const CLIENTS_MOVED: &str = "cairn.dev/clients-moved";

/// Value of [`COMPONENT`] for the archiver.
pub const ARCHIVER_COMPONENT: &str = "archiver";
/// Value of [`COMPONENT`] for pods that take one base, or restore one moment.
pub const TASK_COMPONENT: &str = "backup-task";
/// Label of the PVC with an archive: the name of its cluster. The PVC does not have [`CLUSTER`], so a command that deletes
/// the PVCs of a cluster by that label keeps the backups.
pub const BACKUP_OF: &str = "cairn.dev/backup-of";
/// Label of pods that mount an archive: a hash of the PVC's name.
pub const ARCHIVE: &str = "cairn.dev/archive";
/// Annotation of an EtcdBackup that shows a scheduled base: the name of the base.
pub const BASE: &str = "cairn.dev/base";
/// Annotation of the PVC that a restore fills: its progress, as JSON.
pub const RESTORE: &str = "cairn.dev/restore";
/// Finalizer of an EtcdCluster with `spec.backup.beforeDeletion`.
pub const FINAL_BACKUP: &str = "cairn.dev/final-backup";

/// Port for clients.
pub const CLIENT_PORT: i32 = 2379;
/// Port for other members.
pub const PEER_PORT: i32 = 2380;
/// Port for probes and scrapers.
pub const METRICS_PORT: i32 = 2381;

/// A cluster's names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Names {
    /// The namespace.
    pub namespace: String,
    /// The cluster's name.
    pub cluster: String,
    /// The UID of its object.
    pub uid: String,
    /// The UID that its members know it by: that of its first object, when this one has taken it over.
    pub identity: String,
    /// Whether its members are called by TLS: the scheme of their URLs.
    pub secure: bool,
    /// Whether they take both, calls by TLS and plain ones, since they change from one to the other.
    pub both: bool,
}

impl Names {
    /// The names of a cluster. Objects that a server has stored have a namespace and a UID. Whether
    /// it is secure is known when more of it was seen.
    pub fn of(cluster: &EtcdCluster) -> Self {
        Self {
            namespace: cluster.namespace().unwrap_or_default(),
            cluster: cluster.name_any(),
            uid: cluster.uid().unwrap_or_default(),
            identity: cluster.uid().unwrap_or_default(),
            secure: false,
            both: false,
        }
    }

    /// What members' ports take.
    pub fn cover(&self) -> Cover {
        match (self.both, self.secure) {
            (true, _) => Cover::Both,
            (false, true) => Cover::Tls,
            (false, false) => Cover::Plain,
        }
    }

    /// What the ports of a pod take. Of one that an older operator made it is what all did then.
    pub fn cover_of(&self, made: &Made) -> Cover {
        made.cover.unwrap_or(if self.secure {
            Cover::Tls
        } else {
            Cover::Plain
        })
    }

    /// A member; also its StatefulSet, claim and record.
    pub fn member(&self, number: i64) -> String {
        format!("{}-{number}", self.cluster)
    }

    /// The number of the member that a name belongs to.
    pub fn number(&self, member: &str) -> Option<i64> {
        let number = member.strip_prefix(&self.cluster)?.strip_prefix('-')?;
        let plain = number.bytes().all(|byte| byte.is_ascii_digit());
        number.parse().ok().filter(|_| plain)
    }

    /// The same of what somebody wrote: `kubectl get pods` has the name with another number behind it.
    pub fn meant(&self, name: &str) -> Option<i64> {
        let pod = || self.number(name.strip_suffix("-0")?);
        self.number(name).or_else(pod)
    }

    /// A member's pod.
    pub fn pod(&self, number: i64) -> String {
        format!("{}-0", self.member(number))
    }

    /// The headless service that gives pods their names.
    pub fn peer_service(&self) -> String {
        format!("{}-peer", self.cluster)
    }

    /// The policy of who reaches the members.
    pub fn network_policy(&self) -> String {
        self.cluster.clone()
    }

    /// The service for clients.
    pub fn client_service(&self) -> String {
        format!("{}-client", self.cluster)
    }

    /// The disruption budget.
    pub fn budget(&self) -> String {
        self.cluster.clone()
    }

    /// The Secret of a CA. It is never mounted.
    pub fn authority(&self, side: Side) -> String {
        format!("{}-{}-ca", self.cluster, side.name())
    }

    /// The ConfigMap with the certificates of all CAs that members believe.
    pub fn trust(&self) -> String {
        format!("{}-trust", self.cluster)
    }

    /// The Secret with a member's certificates and their keys.
    pub fn certificates(&self, number: i64) -> String {
        format!("{}-tls", self.member(number))
    }

    /// The member that a Secret of certificates is of.
    pub fn number_of_certificates(&self, secret: &str) -> Option<i64> {
        self.number(secret.strip_suffix("-tls")?)
    }

    /// The Secret with what a client needs.
    pub fn client_secret(&self) -> String {
        format!("{}-client-tls", self.cluster)
    }

    /// The Secret with what the operator shows, when that comes from elsewhere. It is never mounted.
    pub fn caller_secret(&self) -> String {
        format!("{}-operator-tls", self.cluster)
    }

    /// The archiver's Deployment; also its NetworkPolicy and the PVC of the archive.
    pub fn archiver(&self) -> String {
        format!("{}-backup", self.cluster)
    }

    /// The Secret with the archiver's client certificate.
    pub fn archiver_secret(&self) -> String {
        format!("{}-backup-tls", self.cluster)
    }

    /// The pod that takes a base for `purpose`.
    pub fn backup_pod(&self, purpose: &str) -> String {
        format!("{}-backup-{purpose}", self.cluster)
    }

    /// The pod that restores the data of a member.
    pub fn restore_pod(&self, number: i64) -> String {
        format!("{}-restore", self.member(number))
    }

    /// Whether an object of this name would stand in this cluster's way.
    pub fn claims(&self, name: &str) -> bool {
        let [client, peer] = Side::ALL.map(|side| self.authority(side));
        let around = [
            self.peer_service(),
            self.client_service(),
            self.budget(),
            self.trust(),
            self.client_secret(),
            self.caller_secret(),
            client,
            peer,
        ];
        self.number(name).is_some()
            || self.number_of_certificates(name).is_some()
            || around.iter().any(|own| own == name)
    }

    /// The scheme by which members are called.
    pub fn scheme(&self) -> &'static str {
        if self.secure { "https" } else { "http" }
    }

    /// The scheme that members are started with. While they take both it is the one that everybody can
    /// call; etcd's list says otherwise once it was changed there.
    fn first_scheme(&self) -> &'static str {
        match self.cover() {
            Cover::Tls => "https",
            Cover::Both | Cover::Plain => "http",
        }
    }

    /// A pod's name in DNS.
    pub fn host(&self, number: i64) -> String {
        format!(
            "{}.{}.{}.svc",
            self.pod(number),
            self.peer_service(),
            self.namespace
        )
    }

    /// Where other members reach a member when it joins.
    pub fn peer_url(&self, number: i64) -> String {
        let scheme = self.first_scheme();
        format!("{scheme}://{}:{PEER_PORT}", self.host(number))
    }

    /// Where they are to reach it from then on.
    pub fn called_url(&self, number: i64) -> String {
        format!("{}://{}:{PEER_PORT}", self.scheme(), self.host(number))
    }

    /// Where clients reach a member, as it tells them itself.
    pub fn client_url(&self, number: i64) -> String {
        let scheme = self.first_scheme();
        format!("{scheme}://{}:{CLIENT_PORT}", self.host(number))
    }

    /// The member whose peer URL this is, with TLS or without.
    pub fn number_of_url(&self, url: &str) -> Option<i64> {
        let address = url
            .strip_prefix("https://")
            .or_else(|| url.strip_prefix("http://"))?;
        let pod = address.split('.').next()?;
        let number = self.number(pod.strip_suffix("-0")?)?;
        (format!("{}:{PEER_PORT}", self.host(number)) == address).then_some(number)
    }

    /// The member that is called by one of these URLs.
    pub fn number_called(&self, urls: &[String]) -> Option<i64> {
        urls.iter().find_map(|url| self.number_of_url(url))
    }

    /// The clients' Service in DNS.
    pub fn service_host(&self) -> String {
        format!("{}.{}.svc", self.client_service(), self.namespace)
    }

    /// Where clients reach a host.
    pub fn endpoint(&self, host: &str) -> String {
        format!("{}://{host}:{CLIENT_PORT}", self.scheme())
    }

    /// The cluster's token: no other cluster has ever had it.
    pub fn token(&self) -> String {
        format!("{}-{}-{}", self.namespace, self.cluster, self.identity)
    }

    /// What selects all objects of the name, whatever their UID.
    pub fn selector(&self) -> String {
        format!("{CLUSTER}={}", self.cluster)
    }

    /// What selects the pods that serve clients.
    pub fn serving_selector(&self) -> BTreeMap<String, String> {
        let mut selector = self.pod_selector();
        selector.insert(SERVING.to_owned(), "true".to_owned());
        selector
    }

    /// What selects the members' pods.
    pub fn pod_selector(&self) -> BTreeMap<String, String> {
        BTreeMap::from([
            (CLUSTER_UID.to_owned(), self.uid.clone()),
            (COMPONENT.to_owned(), MEMBER_COMPONENT.to_owned()),
        ])
    }

    /// The labels of every object.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let labels = [
            ("app.kubernetes.io/name", "etcd"),
            ("app.kubernetes.io/instance", &self.cluster),
            ("app.kubernetes.io/managed-by", "cairn-operator"),
            (CLUSTER, &self.cluster),
            (CLUSTER_UID, &self.uid),
        ];
        labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into()
    }

    /// The labels of a member's objects.
    pub fn member_labels(&self, number: i64) -> BTreeMap<String, String> {
        let mut labels = self.labels();
        labels.insert(COMPONENT.to_owned(), MEMBER_COMPONENT.to_owned());
        labels.insert(MEMBER.to_owned(), number.to_string());
        labels
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_come_back_from_names() {
        let names = Names {
            namespace: "prod".into(),
            cluster: "db".into(),
            uid: "u".into(),
            identity: "u".into(),
            secure: false,
            both: false,
        };
        for (name, number) in [
            ("db-0", Some(0)),
            ("db-12", Some(12)),
            ("db-12-0", None),
            ("db--1", None),
            ("db-+1", None),
            ("db-", None),
            ("db", None),
            ("dbs-1", None),
            ("other-1", None),
        ] {
            assert_eq!(names.number(name), number, "{name}");
        }
        assert_eq!(names.peer_url(3), "http://db-3-0.db-peer.prod.svc:2380");
        assert_eq!(names.number_of_url(&names.peer_url(3)), Some(3));
        let secure = Names {
            secure: true,
            ..names.clone()
        };
        assert_eq!(secure.peer_url(3), "https://db-3-0.db-peer.prod.svc:2380");
        assert_eq!(names.number_of_url(&secure.peer_url(3)), Some(3));
        let both = Names {
            both: true,
            ..secure.clone()
        };
        assert_eq!(both.peer_url(3), names.peer_url(3));
        assert_eq!(both.called_url(3), secure.peer_url(3));
        for url in [
            "http://db-3-0.db-peer.test.svc:2380",
            "http://db-3.db-peer.prod.svc:2380",
            "ftp://db-3-0.db-peer.prod.svc:2380",
        ] {
            assert_eq!(names.number_of_url(url), None, "{url}");
        }
        for own in ["db-3", "db-3-tls", "db-client-ca", "db-peer-ca", "db-trust"] {
            assert!(names.claims(own), "{own}");
        }
        assert!(!names.claims("db-3-0-tls") && !names.claims("db-tls"));
    }
}
