//! The bootstrap guard: decides whether a member may create or join a cluster, from its disk and its bootstrap record.
//!
//! An empty disk is the dangerous case. A member that bootstraps because its disk was lost creates a second, empty
//! cluster with the name of the first. So under an operator, a member with an empty disk acts only on a record that
//! names its pod, and only once.
//!
//! Owns: the [`Record`] (written by the operator, read by the server), the [`Identity`] (a file beside the data), the
//! exit codes, the decision table ([`decide_start`]), disk sizing ([`room`]), and the reports of backups to the operator
//! ([`backup`]).
//!
//! Must never know: files, Kubernetes' API, or how a cluster is bootstrapped.
//!
//! Start reading in [`decide_start`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod backup;
pub mod clients;
pub mod room;

use serde::{Deserialize, Serialize};

/// The record's key in its ConfigMap, and so its file name in the mount.
pub const RECORD_FILE: &str = "record.json";
/// The identity's file, in the data directory beside `member/`.
pub const IDENTITY_FILE: &str = "cairn-identity.json";

/// Maximum length of [`Record::record_id`] in bytes. It is used as a file name.
const MAX_RECORD_ID: usize = 200;

/// A bootstrap record: the operator's instruction on how a member starts.
///
/// Unknown fields are ignored, so that a newer operator can add fields without stopping older members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// Unique among all records that were ever written. It is used as a file name: only letters, digits, `-`, `_` and
    /// `.`.
    #[serde(rename = "recordID")]
    pub record_id: String,
    /// UID of the EtcdCluster.
    #[serde(rename = "clusterUID")]
    pub cluster_uid: String,
    /// Name of the member that it is for.
    pub member: String,
    /// What the member may do.
    pub action: Action,
    /// UID of the only pod that may do it.
    #[serde(
        rename = "memberPodUID",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub member_pod_uid: Option<String>,
    /// Value of `--initial-cluster`, for `new` and `join`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub initial_cluster: String,
    /// Value of `--initial-cluster-token`, for `new` and `join`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token: String,
}

/// What a member may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Wait, even with data.
    Hold,
    /// Bootstrap a new cluster.
    New,
    /// Join the existing cluster.
    Join,
    /// Run on existing data. An empty disk is refused.
    Run,
    /// Reserved, and refused. Restored data are on the disk before their member starts.
    Restore,
    /// Force a new one-member cluster from existing data, once for each record. An empty disk is refused.
    ForceNew,
}

/// Identifies the owner of the data on a disk. It is written and synced before the first data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Identity {
    /// UID of the EtcdCluster.
    #[serde(rename = "clusterUID")]
    pub cluster_uid: String,
    /// Name of the member.
    pub member: String,
    /// etcd's cluster ID in hexadecimal, once the member knows it.
    #[serde(rename = "clusterID", default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The last record that the member acted on.
    #[serde(
        rename = "lastRecordID",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub last_record_id: Option<String>,
    /// How the member was bootstrapped. After a crash between creating the log and writing its first entry, the member
    /// continues from this, even if the record has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub begun: Option<BootstrapSettings>,
    /// ID of the `force-new` record that is being executed, until that is done. A half-forced member must not contact
    /// the others, so it finishes even if the record has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forcing: Option<String>,
}

/// How a member was bootstrapped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BootstrapSettings {
    /// Whether it joined a cluster; otherwise it created one.
    pub join: bool,
    /// The record's [`Record::initial_cluster`].
    #[serde(default)]
    pub initial_cluster: String,
    /// The record's [`Record::token`].
    #[serde(default)]
    pub token: String,
}

/// The member's identity, from its pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// UID of the pod.
    pub uid: String,
    /// UID of the EtcdCluster.
    pub cluster_uid: String,
    /// Name of the member.
    pub member: String,
}

/// What is on the member's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// Whether there is a log.
    pub data: bool,
    /// The identity file, if there is one.
    pub identity: Option<Identity>,
}

/// What a member does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Run on existing data, without creating or joining a cluster.
    Run,
    /// Bootstrap as the record says: `new` or `join`.
    Begin,
    /// Force a new one-member cluster, for the record with this ID.
    Force(String),
    /// Stay alive and check again. The text says what the member waits for.
    Wait(String),
    /// Exit.
    Refuse(Refusal),
}

/// Why a member must not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The member had data, and they are lost.
    #[error(
        "this member's data are gone: the record says '{record}', and the disk is empty. Put the \
         disk back, or remove this member from the cluster and add a new one"
    )]
    DataLost {
        /// The record's action.
        record: String,
    },
    /// The disk belongs to another member or cluster.
    #[error(
        "the disk holds {owner}; this is member {member} of the cluster with UID {cluster_uid}. \
         Nothing on it was touched: give the member its own disk"
    )]
    Foreign {
        /// Describes the data on the disk.
        owner: String,
        /// The name of this member.
        member: String,
        /// The UID of this member's cluster.
        cluster_uid: String,
    },
    /// The cluster has permanently removed this member.
    #[error(
        "the cluster has permanently removed this member, and its data cannot be used. Delete the \
         member, or add one under a new name"
    )]
    Removed,
    /// The data on the disk are corrupt. The server detects this when it reads them; [`decide_start`] never returns it.
    #[error("{0}")]
    Damaged(String),
    /// The disk returns I/O errors. The server detects this while it runs; [`decide_start`] never returns it.
    #[error("{0}")]
    DiskFailed(String),
    /// No new cluster can be forced from the data. The server detects this in its log; [`decide_start`] never returns it.
    #[error("{0}")]
    NotForced(String),
    /// This version does not support the record's action.
    #[error("the record says '{0}', which this version does not support; nothing was touched")]
    Unsupported(&'static str),
}

impl Record {
    /// Parses the content of a record file.
    ///
    /// # Errors
    /// The JSON or the record ID is invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let record: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let id = &record.record_id;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_valid_name = (1..=MAX_RECORD_ID).contains(&id.len()) && !id.starts_with('.');
        if is_valid_name && id.chars().all(is_allowed) {
            Ok(record)
        } else {
            Err(format!(
                "recordID {id:?} is not valid: use at most {MAX_RECORD_ID} letters, digits, '-', '_' \
                 and '.'"
            ))
        }
    }

    /// The bootstrap settings of a `new` or `join` record; `None` for other actions.
    pub fn bootstrap_settings(&self) -> Option<BootstrapSettings> {
        let join = match self.action {
            Action::New => false,
            Action::Join => true,
            _ => return None,
        };
        Some(BootstrapSettings {
            join,
            initial_cluster: self.initial_cluster.clone(),
            token: self.token.clone(),
        })
    }
}

impl Refusal {
    /// The process's exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::DataLost { .. } => 64,
            Self::Foreign { .. } => 65,
            Self::Removed => 66,
            Self::Unsupported(_) => 67,
            Self::Damaged(_) => 68,
            Self::NotForced(_) => 69,
            Self::DiskFailed(_) => 70,
        }
    }

    /// The reason in one word, for conditions and termination messages.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::DataLost { .. } => "DataLost",
            Self::Foreign { .. } => "ForeignData",
            Self::Removed => "MemberRemoved",
            Self::Unsupported(_) => "NotSupported",
            Self::Damaged(_) => "DataDamaged",
            Self::NotForced(_) => "NotForced",
            Self::DiskFailed(_) => "DiskFailed",
        }
    }

    /// The termination message for the operator.
    pub fn termination(&self) -> Termination {
        Termination {
            reason: self.reason().to_owned(),
            message: self.to_string(),
            exit_code: self.exit_code(),
        }
    }
}

/// The termination message of a member that refused to start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Termination {
    /// The reason, in one word.
    pub reason: String,
    /// What happened, and what to do.
    pub message: String,
    /// The process's exit code.
    pub exit_code: u8,
}

/// The decision table: what a member does with this disk and this record. `used` says whether this pod has already
/// acted on the record.
pub fn decide_start(disk: &Disk, record: Option<&Record>, used: bool, pod: &Pod) -> Decision {
    if let Some(refusal) = refuse_foreign_disk(disk, pod) {
        return Decision::Refuse(refusal);
    }
    // A record for another member or cluster is ignored: the mount may be stale or wrong.
    let is_for_member =
        |record: &&Record| record.cluster_uid == pod.cluster_uid && record.member == pod.member;
    match (disk.data, record.filter(is_for_member), record) {
        (true, own_record, _) => with_data(disk, own_record, pod),
        (false, None, Some(other)) => Decision::Wait(format!(
            "the disk is empty and the record is for member {} of the cluster with UID {}",
            other.member, other.cluster_uid
        )),
        (false, own_record, _) => without_data(own_record, used, pod),
    }
}

fn refuse_foreign_disk(disk: &Disk, pod: &Pod) -> Option<Refusal> {
    let owner = match &disk.identity {
        Some(identity)
            if identity.cluster_uid == pod.cluster_uid && identity.member == pod.member =>
        {
            return None;
        }
        Some(identity) => format!(
            "member {} of the cluster with UID {}{}",
            identity.member,
            identity.cluster_uid,
            match &identity.cluster_id {
                Some(id) => format!(" (cluster ID {id})"),
                None => String::new(),
            }
        ),
        // The identity is synced before the first data, so data without one are foreign.
        None if disk.data => "data without an identity file".to_owned(),
        None => return None,
    };
    Some(Refusal::Foreign {
        owner,
        member: pod.member.clone(),
        cluster_uid: pod.cluster_uid.clone(),
    })
}

fn with_data(disk: &Disk, record: Option<&Record>, pod: &Pod) -> Decision {
    let identity = disk.identity.as_ref();
    let forcing = identity.and_then(|identity| identity.forcing.clone());
    let held = record.is_some_and(|record| record.action == Action::Hold);
    if let Some(record_id) = forcing.filter(|_| !held) {
        return Decision::Force(record_id);
    }
    let Some(record) = record else {
        return Decision::Run;
    };
    let last_record_id = identity.and_then(|identity| identity.last_record_id.as_ref());
    let pod_uid = record.member_pod_uid.as_ref();
    match record.action {
        Action::Hold => Decision::Wait("the operator holds this member".to_owned()),
        _ if last_record_id == Some(&record.record_id) => Decision::Run,
        Action::Restore => Decision::Refuse(Refusal::Unsupported("restore")),
        Action::ForceNew if pod_uid.is_none_or(|uid| *uid == pod.uid) => {
            Decision::Force(record.record_id.clone())
        }
        Action::ForceNew => Decision::Wait("the record is for another pod".to_owned()),
        _ => Decision::Run,
    }
}

fn without_data(record: Option<&Record>, used: bool, pod: &Pod) -> Decision {
    let Some(record) = record else {
        return Decision::Wait("the disk is empty and there is no record yet".to_owned());
    };
    let is_for_pod = record.member_pod_uid.as_ref() == Some(&pod.uid);
    let lost = |record: &str| {
        Decision::Refuse(Refusal::DataLost {
            record: record.to_owned(),
        })
    };
    match record.action {
        Action::Hold => Decision::Wait("the operator has not said yet how to begin".to_owned()),
        Action::Run => lost("run"),
        Action::ForceNew => lost("force-new"),
        Action::New | Action::Join if is_for_pod && used => lost("done"),
        Action::New | Action::Join if is_for_pod => Decision::Begin,
        Action::Restore if is_for_pod => Decision::Refuse(Refusal::Unsupported("restore")),
        _ => Decision::Wait("the record is for another pod".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod() -> Pod {
        Pod {
            uid: "pod".into(),
            cluster_uid: "cluster".into(),
            member: "db-0".into(),
        }
    }

    fn record(action: Action, pod: Option<&str>) -> Record {
        Record {
            record_id: "r1".into(),
            cluster_uid: "cluster".into(),
            member: "db-0".into(),
            action,
            member_pod_uid: pod.map(str::to_owned),
            initial_cluster: String::new(),
            token: String::new(),
        }
    }

    fn own_identity() -> Identity {
        Identity {
            cluster_uid: "cluster".into(),
            member: "db-0".into(),
            cluster_id: Some("c1".into()),
            last_record_id: None,
            begun: None,
            forcing: None,
        }
    }

    /// The decision in a word, or the exit code of a refusal: 64 for lost data, 65 for foreign data, 67 for an
    /// unsupported action.
    fn decide(disk: &Disk, record: Option<&Record>, used: bool) -> String {
        match decide_start(disk, record, used, &pod()) {
            Decision::Run => "run".into(),
            Decision::Begin => "begin".into(),
            Decision::Force(id) => format!("force {id}"),
            Decision::Wait(_) => "wait".into(),
            Decision::Refuse(refusal) => refusal.exit_code().to_string(),
        }
    }

    #[test]
    fn existing_data_run_unless_record_holds() {
        let disk = Disk {
            data: true,
            identity: Some(own_identity()),
        };
        assert_eq!(decide(&disk, None, false), "run");
        for (action, expected) in [
            (Action::New, "run"),
            (Action::Join, "run"),
            (Action::Run, "run"),
            (Action::Hold, "wait"),
            (Action::Restore, "67"),
        ] {
            for pod in [None, Some("pod"), Some("other")] {
                let record = record(action, pod);
                assert_eq!(decide(&disk, Some(&record), false), expected, "{action:?}");
                assert_eq!(decide(&disk, Some(&record), true), expected, "{action:?}");
            }
        }
    }

    #[test]
    fn executed_record_is_not_repeated() {
        let mut identity = own_identity();
        identity.last_record_id = Some("r1".into());
        let disk = Disk {
            data: true,
            identity: Some(identity),
        };
        for action in [Action::Restore, Action::ForceNew] {
            assert_eq!(
                decide(&disk, Some(&record(action, Some("pod"))), false),
                "run"
            );
        }
    }

    #[test]
    fn force_new_starts_and_resumes_after_crash() {
        let mut disk = Disk {
            data: true,
            identity: Some(own_identity()),
        };
        for (pod, expected) in [
            (None, "force r1"),
            (Some("pod"), "force r1"),
            (Some("other"), "wait"),
        ] {
            let force = record(Action::ForceNew, pod);
            assert_eq!(decide(&disk, Some(&force), false), expected);
            // A new cluster cannot be forced without data.
            assert_eq!(decide(&Disk::default(), Some(&force), false), "64");
        }
        disk.identity.as_mut().unwrap().forcing = Some("r0".into());
        assert_eq!(decide(&disk, None, false), "force r0");
        for action in [Action::Run, Action::ForceNew, Action::Join] {
            let record = record(action, None);
            assert_eq!(decide(&disk, Some(&record), false), "force r0");
        }
        let hold = record(Action::Hold, None);
        assert_eq!(decide(&disk, Some(&hold), false), "wait");
    }

    #[test]
    fn foreign_data_are_never_touched() {
        let mut foreign_identities = vec![None];
        for change in [
            |identity: &mut Identity| identity.cluster_uid = "old".into(),
            |identity: &mut Identity| identity.member = "db-1".into(),
        ] {
            let mut identity = own_identity();
            change(&mut identity);
            foreign_identities.push(Some(identity));
        }
        for identity in foreign_identities {
            let disk = Disk {
                data: true,
                identity,
            };
            for action in [Action::New, Action::Join, Action::Run, Action::Hold] {
                let record = record(action, Some("pod"));
                assert_eq!(decide(&disk, Some(&record), false), "65", "{disk:?}");
            }
            assert_eq!(decide(&disk, None, false), "65");
        }
    }

    #[test]
    fn empty_disk_bootstraps_once_in_named_pod() {
        // An identity without data is left by a crash between writing the two.
        for identity in [None, Some(own_identity())] {
            let disk = Disk {
                data: false,
                identity,
            };
            for action in [Action::New, Action::Join] {
                let named = record(action, Some("pod"));
                assert_eq!(decide(&disk, Some(&named), false), "begin");
                assert_eq!(decide(&disk, Some(&named), true), "64");
                for other in [None, Some("other")] {
                    let other = record(action, other);
                    assert_eq!(decide(&disk, Some(&other), false), "wait");
                }
            }
        }
    }

    #[test]
    fn empty_disk_with_run_record_is_refused() {
        for pod in [None, Some("pod"), Some("other")] {
            let run = record(Action::Run, pod);
            assert_eq!(decide(&Disk::default(), Some(&run), false), "64");
        }
    }

    #[test]
    fn empty_disk_waits_for_own_record() {
        assert_eq!(decide(&Disk::default(), None, false), "wait");
        let hold = record(Action::Hold, Some("pod"));
        assert_eq!(decide(&Disk::default(), Some(&hold), false), "wait");
        let mut foreign = record(Action::New, Some("pod"));
        foreign.cluster_uid = "other".into();
        assert_eq!(decide(&Disk::default(), Some(&foreign), false), "wait");
        let mut foreign = record(Action::Run, Some("pod"));
        foreign.member = "db-1".into();
        assert_eq!(decide(&Disk::default(), Some(&foreign), false), "wait");
    }

    #[test]
    fn record_round_trips_as_json() {
        let text = r#"{"recordID":"r1","clusterUID":"cluster","member":"db-0","action":"new","memberPodUID":"pod","initialCluster":"db-0=http://db-0:2380","token":"t"}"#;
        let record = Record::parse(text).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
        assert_eq!(record.action, Action::New);
        let begun = record.bootstrap_settings().unwrap();
        assert_eq!((begun.join, begun.token.as_str()), (false, "t"));
    }

    #[test]
    fn parse_ignores_unknown_fields_and_refuses_invalid_records() {
        let text = r#"{"recordID":"r1","clusterUID":"c","member":"m","action":"run","later":[1]}"#;
        assert_eq!(Record::parse(text).unwrap().action, Action::Run);
        assert_eq!(Record::parse(text).unwrap().bootstrap_settings(), None);
        for bad in [
            text.replace("run", "later"),
            text.replace("\"r1\"", "\"\""),
            text.replace("r1", "../r1"),
            text.replace("r1", ".r1"),
            text.replace("r1", "a/b"),
            text.replace("r1", &"r".repeat(201)),
            text.replace("\"member\":\"m\",", ""),
            text[..text.len() - 1].to_owned(),
            String::new(),
        ] {
            assert!(Record::parse(&bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_identity_of_an_older_member_is_read() {
        let text = r#"{"clusterUID":"c","member":"m","later":1}"#;
        let identity: Identity = serde_json::from_str(text).unwrap();
        assert_eq!((identity.begun, identity.cluster_id), (None, None));
    }
}
