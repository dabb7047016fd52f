//! The names of objects, labels and annotations, and the members' URLs.

use std::collections::BTreeMap;

use crds::EtcdCluster;
use kube::ResourceExt;

/// The name of the CustomResourceDefinition of EtcdClusters.
pub const CRD: &str = "etcdclusters.cairn.dev";

/// Label with the cluster's name, on every object.
pub const CLUSTER: &str = "cairn.dev/cluster";
/// Label with the UID of the EtcdCluster. A name can be reused, a UID cannot.
pub const CLUSTER_UID: &str = "cairn.dev/cluster-uid";
/// Label with the member's number.
pub const MEMBER: &str = "cairn.dev/member";
/// Label on the pods of voters. The client Service selects it.
pub const SERVING_LABEL: &str = "cairn.dev/serving";
/// Label that distinguishes members from backup pods.
pub const COMPONENT: &str = "app.kubernetes.io/component";
/// Value of [`COMPONENT`] for members.
pub const MEMBER_COMPONENT: &str = "member";
/// Annotation of a PVC: etcd's cluster ID.
pub const CLUSTER_ID: &str = "cairn.dev/cluster-id";
/// Annotation of a pod: hash of the user's settings in its template.
pub const SPEC_HASH: &str = "cairn.dev/spec-hash";
/// Annotation of a pod: hash of its whole template, including what the operator adds.
pub const TEMPLATE_HASH: &str = "cairn.dev/template-hash";
/// Annotation of a pod: version of its server.
pub const VERSION: &str = "cairn.dev/version";
/// Annotation of a pod: when its template was written, in RFC 3339. A pod that is recreated from the same template has
/// the same time.
pub const TEMPLATE_SINCE: &str = "cairn.dev/template-since";
/// Annotation of an EtcdCluster: each new value triggers a rolling restart. On a pod: the value that it was created
/// with.
pub const RESTART: &str = "cairn.dev/restart";
/// Annotation with the ID of a superseded cluster. Its members then set their data aside, and become a standby.
pub const REJOIN: &str = "cairn.dev/rejoin";
/// Annotation on an EtcdCluster: the ID of the cluster that its demotion is meant for.
pub const DEMOTE: &str = "cairn.dev/demote";
/// Annotation of a bootstrap record: UID of the PVC that it was written for. If the PVC has another UID, the volume was
/// replaced, and the operator does not rewrite the record.
pub const VOLUME_UID: &str = "cairn.dev/volume-uid";
/// Annotation: the keys that `spec.commonLabels` and `spec.commonAnnotations` have added to an object, as JSON.
pub const COMMON_KEYS_ANNOTATION: &str = "cairn.dev/common-keys";
/// Annotation of objects that users may add labels to: hash of the desired state.
pub const DESIRED_HASH_ANNOTATION: &str = "cairn.dev/wanted";
/// Annotation of a StatefulSet: the generation that the operator's last write has produced.
pub const WRITTEN_GENERATION: &str = "cairn.dev/generation";
/// Annotation of a StatefulSet: the revision of its template before the operator reverted a hand edit.
pub const EDITED_REVISION: &str = "cairn.dev/edited-revision";
/// Annotation of the archiver's Deployment: the repository of its image, before any admission webhook has rewritten it.
pub const REPOSITORY: &str = "cairn.dev/repository";
/// Annotation of a pod: the ID of its bootstrap record. Changing it makes the kubelet refresh the pod's mounts at once
/// instead of after a minute.
pub const RECORD: &str = "cairn.dev/record";

/// Annotation of an EtcdCluster: comma-separated names of members to replace. Names are never reused, so each causes
/// one replacement, however long the annotation stays.
pub const REPLACE: &str = "cairn.dev/replace";

/// Annotation of an EtcdCluster: a request to recover from a lost quorum, as JSON. See `recovery/request.rs`.
pub const RECOVER: &str = "cairn.dev/recover-quorum";

/// Annotation of a PVC: the size in the spec when the PVC was created or last expanded. It keeps the operator from
/// mistaking a PVC that a user expanded by hand for one that the spec wants smaller.
pub const SIZE_ANNOTATION: &str = "cairn.dev/size";
/// Annotation of a PVC: the StorageClass in the spec when the PVC was created, if the spec named one.
pub const CLASS_ANNOTATION: &str = "cairn.dev/storage-class";
/// Annotation of a data PVC: the name of the PVC with its member's write-ahead log, if the log has a separate PVC.
pub const WAL_VOLUME: &str = "cairn.dev/wal-volume";
/// Annotation of a PVC: when the operator last expanded it, in RFC 3339.
pub const EXPANDED_AT: &str = "cairn.dev/grown";

/// Annotation of a retired PVC: when its member left, in RFC 3339. The PVC no longer belongs to a member.
pub const RETIRED: &str = "cairn.dev/retired";
/// Annotation of a retired PVC: the type of the operation that removed its member.
pub const RETIRED_BY: &str = "cairn.dev/retired-by";

/// Annotation of an EtcdCluster: UID of an earlier cluster with the same name, whose PVCs and other objects it adopts.
pub const ADOPT: &str = "cairn.dev/adopt";
/// Annotation of a member's PVC: the namespace in the peer URLs of its data.
pub const NAMESPACE_ANNOTATION: &str = "cairn.dev/namespace";
/// Annotation of an EtcdBackup or EtcdRestore: its UID. On a copy, that of the original.
pub const REQUEST_UID: &str = "cairn.dev/request-uid";
/// Annotation of an EtcdCluster whose members have started: its name. So a copy with another name is a new cluster.
pub const HAS_DATA: &str = "cairn.dev/has-data";
/// Annotation of an EtcdCluster and its PVCs: comma-separated hashes of its completed EtcdRestores.
pub const COMPLETED_RESTORES: &str = "cairn.dev/completed-restores";
/// Annotation of an adopted PVC: the cluster UID that is recorded in its data.
pub const IDENTITY_ANNOTATION: &str = "cairn.dev/identity";

/// Annotation of a PVC: when its member was last defragmented, in RFC 3339.
pub const DEFRAGMENTED: &str = "cairn.dev/defragmented";
/// Annotation of an EtcdCluster: each new value triggers one defragmentation of all members.
pub const DEFRAGMENT: &str = "cairn.dev/defragment";

/// Annotation of an EtcdCluster: comma-separated names of members to stop.
pub const FENCE: &str = "cairn.dev/fence";

/// Annotation of a pod: hashes of the certificates and CA bundles that it should use. Changing it makes the kubelet
/// refresh the pod's mounts at once.
pub const CERTIFICATES_ANNOTATION: &str = "cairn.dev/certificates";
/// Annotation of a pod: hashes of the certificates and CA bundles that it was observed to use.
pub const CERTIFICATES_LOADED: &str = "cairn.dev/certificates-shown";
/// Annotation of CA Secrets, the client Secret and the CA bundle: when the trusted CAs or the signing CA last changed,
/// in RFC 3339.
pub const CHANGED_AT_ANNOTATION: &str = "cairn.dev/since";
/// Annotation of an EtcdCluster: each new value, preferably a timestamp, triggers a CA rotation. On a CA's Secret: the
/// last value that was handled.
pub const ROTATE_CA: &str = "cairn.dev/rotate-ca";
/// Annotation of an EtcdCluster: comma-separated names of new CAs that all clients trust. Members present certificates
/// of such a CA without waiting for `bundleGrace`. The annotation need not be removed, as CA names are never reused.
pub const CLIENTS_TRUST: &str = "cairn.dev/clients-trust";
/// Annotation of an EtcdCluster: comma-separated names of CAs whose key has leaked. Such a CA is replaced at once, and
/// its certificates are rejected from then on.
pub const LEAKED_CA: &str = "cairn.dev/leaked-ca";

/// Annotation of a pod: its TLS mode, as the name of a [`TlsMode`]. On a PVC: the TLS mode of its member.
pub const TLS_MODE_ANNOTATION: &str = "cairn.dev/tls";
/// Annotation of an EtcdCluster that switches TLS on or off: `tls` or `plain` confirms that all clients have switched.
pub const CLIENTS_MOVED: &str = "cairn.dev/clients-moved";

/// Value of [`COMPONENT`] for the archiver.
pub const ARCHIVER_COMPONENT: &str = "archiver";
/// Value of [`COMPONENT`] for pods that take one base backup, or run one restore.
pub const TASK_COMPONENT: &str = "backup-task";
/// Label of the PVC with an archive: the name of its cluster. The PVC does not have [`CLUSTER`], so a command that
/// deletes the PVCs of a cluster by that label keeps the backups.
pub const BACKUP_OF_LABEL: &str = "cairn.dev/backup-of";
/// Label of the PVC with the plan of an undo: the name of its cluster.
pub const UNDO_OF_LABEL: &str = "cairn.dev/undo-of";
/// The name of that volume in a pod.
pub const PLAN_VOLUME: &str = "plan";
/// The volume with the archive, in the pods that use an archive on a PVC.
pub const ARCHIVE_VOLUME: &str = "archive";
/// Label of pods that mount an archive: a hash of the PVC's name.
pub const ARCHIVE_LABEL: &str = "cairn.dev/archive";
/// Annotation of an EtcdBackup that represents a scheduled base backup: the name of that backup in the archive.
pub const BASE_BACKUP_ANNOTATION: &str = "cairn.dev/base";
/// Annotation of the PVC that a restore fills: its progress, as JSON.
pub const RESTORE: &str = "cairn.dev/restore";
/// Finalizer of an EtcdCluster with `spec.backup.beforeDeletion`.
pub const FINAL_BACKUP_FINALIZER: &str = "cairn.dev/final-backup";

/// Label of another etcd's StatefulSet and Services: the EtcdCluster that may stop and change them.
pub const MIGRATE_TO: &str = "cairn.dev/migrate-to";
/// Annotation on a moved Service that was created again without its load balancer or external IPs.
pub const LOST_ADDRESS: &str = "cairn.dev/lost-address";
/// Annotation of the client Service: the `loadBalancerClass` that the spec has asked for.
pub const LOAD_BALANCER_CLASS: &str = "cairn.dev/load-balancer-class";
/// Annotation of the peer Service: the cluster IP of the client Service when that was last replaced.
pub const CLIENT_ADDRESS: &str = "cairn.dev/client-address";
/// Annotation of an EtcdCluster that migrates: each new value triggers one cut-over, and removing it aborts that.
pub const CUTOVER: &str = "cairn.dev/cutover";
/// Annotation of the StatefulSet that a cut-over has stopped: the ID of the etcd cluster that replaces it.
pub const STOPPED_FOR: &str = "cairn.dev/stopped-for";
/// Annotation of that StatefulSet: its earlier number of replicas.
pub const EARLIER_REPLICAS: &str = "cairn.dev/earlier-replicas";

/// Finalizer of an EtcdUser or EtcdRole: its user or role is deleted from etcd first.
pub const ACCESS_FINALIZER: &str = "cairn.dev/access";
/// Annotation of a pod: the hash of the ConfigMap with its issuers and limits. A change makes its kubelet refresh the
/// files.
pub const ACCESS_FILES: &str = "cairn.dev/access-files";
/// Prefix of the etcd keys that `cairn-operator probe` writes. A slash follows it.
pub const PROBE_KEYS: &str = "cairn.dev/probe";

/// Port for clients.
pub const CLIENT_PORT: i32 = 2379;
/// Port for other members.
pub const PEER_PORT: i32 = 2380;
/// Port for probes and scrapers.
pub const METRICS_PORT: i32 = 2381;

/// Derives the names, labels and URLs of a cluster's objects and members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Names {
    /// The namespace.
    pub namespace: String,
    /// The cluster's name.
    pub cluster: String,
    /// The UID of the EtcdCluster.
    pub uid: String,
    /// The UID in the labels and selectors. Adopted objects keep theirs, because a StatefulSet cannot change it.
    pub label_uid: String,
    /// The cluster UID that is recorded in the members' data. It differs from `uid` if the PVCs were adopted.
    pub identity: String,
    /// Whether members are called with TLS. This decides the scheme of their URLs.
    pub uses_tls: bool,
    /// Whether members accept both TLS and plain connections, as they do during a switch to or from TLS.
    pub accepts_tls_and_plaintext: bool,
}

impl Names {
    /// The names of an existing cluster, which always has a namespace and a UID. The TLS mode is set later, during the
    /// observation.
    pub fn of(cluster: &EtcdCluster) -> Self {
        let selector = cluster.status.iter().flat_map(|status| &status.selector);
        let selected = selector
            .flat_map(|selector| selector.split(','))
            .find_map(|term| term.strip_prefix(CLUSTER_UID)?.strip_prefix('='));
        let label_uid = selected
            .map(str::to_owned)
            .or(cluster.uid())
            .unwrap_or_default();
        Self {
            namespace: cluster.namespace().unwrap_or_default(),
            cluster: cluster.name_any(),
            uid: cluster.uid().unwrap_or_default(),
            identity: label_uid.clone(),
            label_uid,
            uses_tls: false,
            accepts_tls_and_plaintext: false,
        }
    }

    /// Whether the data is that of an earlier EtcdCluster with this name.
    pub fn is_adopted(&self) -> bool {
        self.identity != self.uid
    }

    /// The desired TLS mode of the members' ports.
    pub fn tls_mode(&self) -> TlsMode {
        match (self.accepts_tls_and_plaintext, self.uses_tls) {
            (true, _) => TlsMode::Both,
            (false, true) => TlsMode::Tls,
            (false, false) => TlsMode::Plain,
        }
    }

    /// The name of a member, and of its StatefulSet, PVC and bootstrap record.
    pub fn member(&self, number: i64) -> String {
        format!("{}-{number}", self.cluster)
    }

    /// Parses a member's name, such as `db-3`, into its number; `None` if it is not a member name of this cluster.
    pub fn member_number(&self, member: &str) -> Option<i64> {
        let number = member.strip_prefix(&self.cluster)?.strip_prefix('-')?;
        // `parse` alone would also accept a sign.
        let is_digits = number.bytes().all(|byte| byte.is_ascii_digit());
        number.parse().ok().filter(|_| is_digits)
    }

    /// Like [`Self::member_number`], for user input. It also accepts the name of the member's pod, as `kubectl get pods`
    /// prints it.
    pub fn parse_member_name(&self, name: &str) -> Option<i64> {
        let parse_as_pod_name = || self.member_number(name.strip_suffix("-0")?);
        self.member_number(name).or_else(parse_as_pod_name)
    }

    /// The PVC for a member's write-ahead log.
    pub fn wal_volume(&self, number: i64) -> String {
        format!("{}-wal", self.member(number))
    }

    /// The number of the member that a WAL PVC belongs to.
    pub fn member_number_from_wal_pvc(&self, pvc_name: &str) -> Option<i64> {
        self.member_number(pvc_name.strip_suffix("-wal")?)
    }

    /// A member's pod.
    pub fn pod(&self, number: i64) -> String {
        format!("{}-0", self.member(number))
    }

    /// The headless Service that gives pods their DNS names.
    pub fn peer_service(&self) -> String {
        format!("{}-peer", self.cluster)
    }

    /// The members' NetworkPolicy.
    pub fn network_policy(&self) -> String {
        self.cluster.clone()
    }

    /// The client Service.
    pub fn client_service(&self) -> String {
        format!("{}-client", self.cluster)
    }

    /// The PodDisruptionBudget.
    pub fn disruption_budget(&self) -> String {
        self.cluster.clone()
    }

    /// The Secret of a CA. It is never mounted.
    pub fn authority(&self, side: Side) -> String {
        format!("{}-{}-ca", self.cluster, side.name())
    }

    /// The ConfigMap with the CA bundles that members trust.
    pub fn ca_config_map(&self) -> String {
        format!("{}-trust", self.cluster)
    }

    /// The Secret with a member's certificates and their keys.
    pub fn certificates(&self, number: i64) -> String {
        format!("{}-tls", self.member(number))
    }

    /// The number of the member that a certificate Secret belongs to.
    pub fn member_number_from_secret(&self, secret: &str) -> Option<i64> {
        self.member_number(secret.strip_suffix("-tls")?)
    }

    /// The number of the member that an object with this name belongs to.
    pub(crate) fn member_number_from_object(&self, name: &str) -> Option<i64> {
        self.member_number(name)
            .or_else(|| self.member_number_from_secret(name))
    }

    /// The Secret with the client certificate and CA bundle for applications.
    pub fn client_secret(&self) -> String {
        format!("{}-client-tls", self.cluster)
    }

    /// The Secret with a copy of the client certificate that the user provides for the operator. It is never mounted.
    pub fn operator_secret(&self) -> String {
        format!("{}-operator-tls", self.cluster)
    }

    /// The ConfigMap from which members read their OIDC issuers and client limits.
    pub fn access_config_map(&self) -> String {
        format!("{}-access", self.cluster)
    }

    /// The archiver's Deployment; also its NetworkPolicy and the PVC of the archive.
    pub fn archiver(&self) -> String {
        format!("{}-backup", self.cluster)
    }

    /// The Secret with the archiver's client certificate.
    pub fn archiver_secret(&self) -> String {
        format!("{}-backup-tls", self.cluster)
    }

    /// The name of the pod that takes a base backup. `purpose` distinguishes it from the cluster's other backup pods.
    pub fn backup_pod(&self, purpose: &str) -> String {
        format!("{}-backup-{purpose}", self.cluster)
    }

    /// The pod that shows whether a restored member finds a node.
    pub fn placement_pod(&self, number: i64) -> String {
        self.backup_pod(&format!("place{number}"))
    }

    /// The pod that takes the last base of a deleted cluster.
    pub fn final_backup_pod(&self) -> String {
        self.backup_pod("final")
    }

    /// The pod that restores the data of a member.
    pub fn restore_pod(&self, number: i64) -> String {
        format!("{}-restore", self.member(number))
    }

    /// Whether the cluster needs this name for one of its own objects.
    pub fn is_reserved(&self, name: &str) -> bool {
        let [client_ca, peer_ca] = Side::ALL.map(|side| self.authority(side));
        let shared_object_names = [
            self.peer_service(),
            self.client_service(),
            self.disruption_budget(),
            self.ca_config_map(),
            self.client_secret(),
            self.operator_secret(),
            client_ca,
            peer_ca,
        ];
        self.member_number(name).is_some()
            || self.member_number_from_secret(name).is_some()
            || shared_object_names.iter().any(|reserved| reserved == name)
    }

    /// The URL scheme with which members are called.
    pub fn scheme(&self) -> &'static str {
        if self.uses_tls { "https" } else { "http" }
    }

    /// The URL scheme that members advertise in their flags. While they accept both TLS and plaintext it is `http`,
    /// which every caller can use, even if etcd's member list already has `https`.
    fn advertised_scheme(&self) -> &'static str {
        match self.tls_mode() {
            TlsMode::Tls => "https",
            TlsMode::Both | TlsMode::Plain => "http",
        }
    }

    /// A pod's DNS name.
    pub fn host(&self, number: i64) -> String {
        format!(
            "{}.{}.{}.svc",
            self.pod(number),
            self.peer_service(),
            self.namespace
        )
    }

    /// The peer URL with which a member joins.
    pub fn peer_url(&self, number: i64) -> String {
        let scheme = self.advertised_scheme();
        format!("{scheme}://{}:{PEER_PORT}", self.host(number))
    }

    /// The peer URL that a member should have in etcd's member list.
    pub fn desired_peer_url(&self, number: i64) -> String {
        format!("{}://{}:{PEER_PORT}", self.scheme(), self.host(number))
    }

    /// The client URL that a member advertises.
    pub fn client_url(&self, number: i64) -> String {
        let scheme = self.advertised_scheme();
        format!("{scheme}://{}:{CLIENT_PORT}", self.host(number))
    }

    /// The number of the member with this peer URL, with or without TLS.
    pub fn member_number_from_url(&self, url: &str) -> Option<i64> {
        let address = url
            .strip_prefix("https://")
            .or_else(|| url.strip_prefix("http://"))?;
        let pod = address.split('.').next()?;
        let number = self.member_number(pod.strip_suffix("-0")?)?;
        // The pod's name alone is not enough: the Service, namespace and port must also be those of this cluster.
        (format!("{}:{PEER_PORT}", self.host(number)) == address).then_some(number)
    }

    /// The number of the member that has one of these peer URLs.
    pub fn member_number_from_urls(&self, urls: &[String]) -> Option<i64> {
        urls.iter().find_map(|url| self.member_number_from_url(url))
    }

    /// The DNS name of the client Service.
    pub fn service_host(&self) -> String {
        format!("{}.{}.svc", self.client_service(), self.namespace)
    }

    /// The client URL for a host.
    pub fn endpoint(&self, host: &str) -> String {
        format!("{}://{host}:{CLIENT_PORT}", self.scheme())
    }

    /// The initial cluster token, which is unique to this cluster.
    pub fn token(&self) -> String {
        format!("{}-{}-{}", self.namespace, self.cluster, self.identity)
    }

    /// Selects all objects with the cluster's name, whatever their cluster UID.
    pub fn selector(&self) -> String {
        format!("{CLUSTER}={}", self.cluster)
    }

    /// Selects the pods that serve clients.
    pub fn serving_selector(&self) -> BTreeMap<String, String> {
        let mut selector = self.pod_selector();
        selector.insert(SERVING_LABEL.to_owned(), "true".to_owned());
        selector
    }

    /// Selects the members' pods.
    pub fn pod_selector(&self) -> BTreeMap<String, String> {
        BTreeMap::from([
            (CLUSTER_UID.to_owned(), self.label_uid.clone()),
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
            (CLUSTER_UID, &self.label_uid),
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

/// A member's client port or peer port. Each has its own CA, so that a client certificate cannot be used to join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// Between clients and members.
    Client,
    /// Among members.
    Peer,
}

impl Side {
    /// Both sides.
    pub const ALL: [Self; 2] = [Self::Client, Self::Peer];

    /// Its name in objects and in the server's metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Peer => "peer",
        }
    }

    /// The file name, without extension, of a member's certificate and key.
    pub fn leaf(self) -> &'static str {
        match self {
            Self::Client => "server",
            Self::Peer => "peer",
        }
    }

    /// The file name of the CA bundle.
    pub fn bundle_file(self) -> &'static str {
        match self {
            Self::Client => "client-ca.crt",
            Self::Peer => "peer-ca.crt",
        }
    }
}

/// The TLS mode of a member: which connections its client and peer ports accept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMode {
    /// Only plain connections.
    #[default]
    Plain,
    /// Plain and TLS connections, while TLS is switched on or off.
    Both,
    /// Only TLS connections with a client certificate.
    Tls,
}

impl TlsMode {
    /// All modes.
    pub const ALL: [Self; 3] = [Self::Plain, Self::Both, Self::Tls];

    /// Its name in annotations.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Both => "both",
            Self::Tls => "tls",
        }
    }

    /// Reads the mode from the annotations of a pod or PVC.
    pub fn read(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let mode_name = annotations.get(TLS_MODE_ANNOTATION)?;
        Self::ALL.into_iter().find(|mode| mode.name() == mode_name)
    }

    /// Whether members need certificates in this mode.
    pub fn has_certificates(self) -> bool {
        self != Self::Plain
    }

    /// The schemes of the listen URLs.
    pub fn schemes(self) -> &'static [&'static str] {
        match self {
            Self::Plain => &["http"],
            Self::Both => &["http", "https"],
            Self::Tls => &["https"],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_numbers_parse_from_names_and_urls() {
        let names = Names {
            namespace: "prod".into(),
            cluster: "db".into(),
            uid: "u".into(),
            label_uid: "u".into(),
            identity: "u".into(),
            uses_tls: false,
            accepts_tls_and_plaintext: false,
        };
        // (name, expected member number)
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
            assert_eq!(names.member_number(name), number, "{name}");
        }

        assert_eq!(names.peer_url(3), "http://db-3-0.db-peer.prod.svc:2380");
        assert_eq!(names.member_number_from_url(&names.peer_url(3)), Some(3));
        let tls_names = Names {
            uses_tls: true,
            ..names.clone()
        };
        assert_eq!(
            tls_names.peer_url(3),
            "https://db-3-0.db-peer.prod.svc:2380"
        );
        assert_eq!(
            names.member_number_from_url(&tls_names.peer_url(3)),
            Some(3)
        );
        // During a switch to TLS, members still advertise `http`, while etcd's member list should have `https`.
        let switching_names = Names {
            accepts_tls_and_plaintext: true,
            ..tls_names.clone()
        };
        assert_eq!(switching_names.peer_url(3), names.peer_url(3));
        assert_eq!(switching_names.desired_peer_url(3), tls_names.peer_url(3));

        // Another namespace, a member's name instead of its pod's, and an unknown scheme.
        for url in [
            "http://db-3-0.db-peer.test.svc:2380",
            "http://db-3.db-peer.prod.svc:2380",
            "ftp://db-3-0.db-peer.prod.svc:2380",
        ] {
            assert_eq!(names.member_number_from_url(url), None, "{url}");
        }

        for reserved in ["db-3", "db-3-tls", "db-client-ca", "db-peer-ca", "db-trust"] {
            assert!(names.is_reserved(reserved), "{reserved}");
        }
        // The Secrets of members are named after the member, not after its pod or the cluster.
        assert!(!names.is_reserved("db-3-0-tls") && !names.is_reserved("db-tls"));
    }
}
