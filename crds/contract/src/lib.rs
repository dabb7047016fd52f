//! What the server and the operator agree on, chiefly the bootstrap guard. The guard decides whether a member may
//! create or join a cluster, from its disk and its bootstrap record.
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
pub mod health;
pub mod owner;
pub mod room;

use serde::{Deserialize, Serialize};

/// The record's key in its ConfigMap, and so its file name in the mount.
pub const RECORD_FILE: &str = "record.json";
/// The identity's file, in the data directory beside `member/`.
pub const IDENTITY_FILE: &str = "cairn-identity.json";

/// Maximum length of [`Record::record_id`] in bytes. It is used as a file name.
const MAX_RECORD_ID_BYTES: usize = 200;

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
    /// Reserved, and refused. No such action is needed, because a restore fills the disk before the member starts.
    Restore,
    /// Force a new one-member cluster from existing data, once for each record. An empty disk is refused.
    ForceNew,
    /// Run on existing data. An empty disk becomes that of a standby, which can always be filled again.
    Standby,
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
    /// ID of the `force-new` record that is being executed, until that is done. A member that crashed midway must not
    /// contact its old peers, so it finishes the procedure even if the record has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forcing: Option<String>,
}

/// How a member was bootstrapped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BootstrapSettings {
    /// Whether it joined a cluster; otherwise it created one.
    pub join: bool,
    /// Value of `--initial-cluster`, from the bootstrap record.
    #[serde(default)]
    pub initial_cluster: String,
    /// Value of `--initial-cluster-token`, from the bootstrap record.
    #[serde(default)]
    pub token: String,
}

/// The pod that the server runs in, and the member that this pod is for.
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
    /// Whether the disk has data, that is, a write-ahead log or a standby's record.
    pub data: bool,
    /// The identity file, if there is one.
    pub identity: Option<Identity>,
}

/// What a member does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Run on existing data, without creating or joining a cluster.
    Run,
    /// Create or join a cluster, as the bootstrap record says.
    Begin,
    /// Begin as a standby.
    Standby,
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
    /// Forcing a new cluster failed. The server detects this in its raft log; [`decide_start`] never returns it.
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
        let is_valid_file_name =
            (1..=MAX_RECORD_ID_BYTES).contains(&id.len()) && !id.starts_with('.');
        if is_valid_file_name && id.chars().all(is_allowed) {
            Ok(record)
        } else {
            Err(format!(
                "recordID {id:?} is not valid: use at most {MAX_RECORD_ID_BYTES} letters, digits, '-', '_' \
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
    /// The process's exit code. Each refusal has its own, from 64 on.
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

/// The decision table: what a member does with this disk and this bootstrap record, which is the operator's instruction
/// on how to start.
pub fn decide_start(
    disk: &Disk,
    record: Option<&Record>,
    has_acted_on_record: bool,
    pod: &Pod,
) -> Decision {
    if let Some(refusal) = refuse_foreign_disk(disk, pod) {
        return Decision::Refuse(refusal);
    }
    // A record for another member or cluster is ignored: the mounted ConfigMap may be stale or the wrong one.
    let is_for_member =
        |record: &&Record| record.cluster_uid == pod.cluster_uid && record.member == pod.member;
    let own_record = record.filter(is_for_member);
    if disk.data {
        return decide_with_data(disk, own_record, pod);
    }
    match (own_record, record) {
        (None, Some(other)) => Decision::Wait(format!(
            "the disk is empty and the record is for member {} of the cluster with UID {}",
            other.member, other.cluster_uid
        )),
        _ => decide_without_data(own_record, has_acted_on_record, pod),
    }
}

/// Refuses a disk that belongs to another member or cluster; `None` if it is this member's or is empty.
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
        // The identity file is synced before the first data are written, so data without that file are foreign.
        None if disk.data => "data without an identity file".to_owned(),
        None => return None,
    };
    Some(Refusal::Foreign {
        owner,
        member: pod.member.clone(),
        cluster_uid: pod.cluster_uid.clone(),
    })
}

/// The decision for a member whose disk has its own data.
fn decide_with_data(disk: &Disk, record: Option<&Record>, pod: &Pod) -> Decision {
    let identity = disk.identity.as_ref();
    // An interrupted `force-new` is finished first, unless the operator instructs the member to wait (`hold`).
    let unfinished_force = identity.and_then(|identity| identity.forcing.clone());
    let is_held = record.is_some_and(|record| record.action == Action::Hold);
    if let Some(record_id) = unfinished_force
        && !is_held
    {
        return Decision::Force(record_id);
    }
    let Some(record) = record else {
        // A member with its own data needs no instruction to restart.
        return Decision::Run;
    };
    let last_record_id = identity.and_then(|identity| identity.last_record_id.as_ref());
    let pod_uid = record.member_pod_uid.as_ref();
    match record.action {
        Action::Hold => Decision::Wait("the operator holds this member".to_owned()),
        // The member has already acted on this record.
        _ if last_record_id == Some(&record.record_id) => Decision::Run,
        Action::Restore => Decision::Refuse(Refusal::Unsupported("restore")),
        Action::ForceNew if pod_uid.is_none_or(|uid| *uid == pod.uid) => {
            Decision::Force(record.record_id.clone())
        }
        Action::ForceNew => Decision::Wait("the record is for another pod".to_owned()),
        _ => Decision::Run,
    }
}

/// The decision for a member with an empty disk. It bootstraps only once, and only in the pod that the record names.
fn decide_without_data(record: Option<&Record>, has_acted_on_record: bool, pod: &Pod) -> Decision {
    let Some(record) = record else {
        return Decision::Wait("the disk is empty and there is no record yet".to_owned());
    };
    let is_for_pod = record.member_pod_uid.as_ref() == Some(&pod.uid);
    let refuse_as_data_lost = |action: &str| {
        Decision::Refuse(Refusal::DataLost {
            record: action.to_owned(),
        })
    };
    match record.action {
        Action::Hold => Decision::Wait("the operator has not said yet how to begin".to_owned()),
        Action::Standby => Decision::Standby,
        Action::Run => refuse_as_data_lost("run"),
        Action::ForceNew => refuse_as_data_lost("force-new"),
        // This pod has bootstrapped before, so its data were lost since. The error calls such a record "done".
        Action::New | Action::Join if is_for_pod && has_acted_on_record => {
            refuse_as_data_lost("done")
        }
        Action::New | Action::Join if is_for_pod => Decision::Begin,
        Action::Restore if is_for_pod => Decision::Refuse(Refusal::Unsupported("restore")),
        _ => Decision::Wait("the record is for another pod".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The UID of the pod in which the member under test runs.
    const OWN_POD: Option<&str> = Some("pod");
    /// The UID of any other pod.
    const OTHER_POD: Option<&str> = Some("other");

    // `decide` summarizes a decision as text: a word such as "run", or for a refusal one of these exit codes.
    const REFUSED_DATA_LOST: &str = "64";
    const REFUSED_FOREIGN_DATA: &str = "65";
    const REFUSED_UNSUPPORTED: &str = "67";

    fn own_pod() -> Pod {
        Pod {
            uid: "pod".into(),
            cluster_uid: "cluster".into(),
            member: "db-0".into(),
        }
    }

    /// A record with the ID `r1` for this member. `pod_uid` is the only pod that may act on it.
    fn record(action: Action, pod_uid: Option<&str>) -> Record {
        Record {
            record_id: "r1".into(),
            cluster_uid: "cluster".into(),
            member: "db-0".into(),
            action,
            member_pod_uid: pod_uid.map(str::to_owned),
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

    /// The decision for a record that this pod has not acted on yet.
    fn decide(disk: &Disk, record: Option<&Record>) -> String {
        let has_acted_on_record = false;
        summarize(decide_start(disk, record, has_acted_on_record, &own_pod()))
    }

    /// The decision for a record that this pod has already acted on.
    fn decide_after_acting(disk: &Disk, record: &Record) -> String {
        let has_acted_on_record = true;
        summarize(decide_start(
            disk,
            Some(record),
            has_acted_on_record,
            &own_pod(),
        ))
    }

    /// A decision in a word, or the exit code of a refusal.
    fn summarize(decision: Decision) -> String {
        match decision {
            Decision::Run => "run".into(),
            Decision::Begin => "begin".into(),
            Decision::Standby => "standby".into(),
            Decision::Force(id) => format!("force {id}"),
            Decision::Wait(_) => "wait".into(),
            Decision::Refuse(refusal) => refusal.exit_code().to_string(),
        }
    }

    #[test]
    fn member_with_data_runs_unless_instructed_to_wait() {
        let disk = Disk {
            data: true,
            identity: Some(own_identity()),
        };
        assert_eq!(decide(&disk, None), "run");
        for (action, expected) in [
            (Action::New, "run"),
            (Action::Join, "run"),
            (Action::Run, "run"),
            (Action::Hold, "wait"),
            (Action::Restore, REFUSED_UNSUPPORTED),
        ] {
            for pod in [None, OWN_POD, OTHER_POD] {
                let record = record(action, pod);
                assert_eq!(decide(&disk, Some(&record)), expected, "{action:?}");
                assert_eq!(decide_after_acting(&disk, &record), expected, "{action:?}");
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
            assert_eq!(decide(&disk, Some(&record(action, OWN_POD))), "run");
        }

        // A standby's record makes a standby only of an empty disk.
        let standby = record(Action::Standby, None);
        assert_eq!(decide(&disk, Some(&standby)), "run");
        assert_eq!(decide(&Disk::default(), Some(&standby)), "standby");
    }

    #[test]
    fn force_new_starts_and_resumes_after_crash() {
        let mut disk = Disk {
            data: true,
            identity: Some(own_identity()),
        };
        // (the pod that the record `r1` names, expected decision)
        for (pod, expected) in [
            (None, "force r1"),
            (OWN_POD, "force r1"),
            (OTHER_POD, "wait"),
        ] {
            let force = record(Action::ForceNew, pod);
            assert_eq!(decide(&disk, Some(&force)), expected);
            // A new cluster cannot be forced without data.
            assert_eq!(decide(&Disk::default(), Some(&force)), REFUSED_DATA_LOST);
        }

        // The member crashed while it executed the record `r0`. It resumes that, unless the record says `hold`.
        disk.identity.as_mut().unwrap().forcing = Some("r0".into());
        assert_eq!(decide(&disk, None), "force r0");
        for action in [Action::Run, Action::ForceNew, Action::Join] {
            let record = record(action, None);
            assert_eq!(decide(&disk, Some(&record)), "force r0");
        }
        let hold = record(Action::Hold, None);
        assert_eq!(decide(&disk, Some(&hold)), "wait");
    }

    #[test]
    fn foreign_data_are_never_touched() {
        // Data are foreign without an identity file, or with that of another cluster or member.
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
                let record = record(action, OWN_POD);
                assert_eq!(
                    decide(&disk, Some(&record)),
                    REFUSED_FOREIGN_DATA,
                    "{disk:?}"
                );
            }
            assert_eq!(decide(&disk, None), REFUSED_FOREIGN_DATA);
        }
    }

    #[test]
    fn empty_disk_bootstraps_once_in_named_pod() {
        // A crash after writing the identity file, but before the first data, leaves an identity on an empty disk.
        for identity in [None, Some(own_identity())] {
            let disk = Disk {
                data: false,
                identity,
            };
            for action in [Action::New, Action::Join] {
                let own_record = record(action, OWN_POD);
                assert_eq!(decide(&disk, Some(&own_record)), "begin");
                assert_eq!(decide_after_acting(&disk, &own_record), REFUSED_DATA_LOST);
                for pod in [None, OTHER_POD] {
                    let other_record = record(action, pod);
                    assert_eq!(decide(&disk, Some(&other_record)), "wait");
                }
            }
        }
    }

    #[test]
    fn empty_disk_with_run_record_is_refused() {
        for pod in [None, OWN_POD, OTHER_POD] {
            let run = record(Action::Run, pod);
            assert_eq!(decide(&Disk::default(), Some(&run)), REFUSED_DATA_LOST);
        }
    }

    #[test]
    fn empty_disk_waits_for_own_record() {
        assert_eq!(decide(&Disk::default(), None), "wait");
        let hold = record(Action::Hold, OWN_POD);
        assert_eq!(decide(&Disk::default(), Some(&hold)), "wait");
        let mut for_other_cluster = record(Action::New, OWN_POD);
        for_other_cluster.cluster_uid = "other".into();
        assert_eq!(decide(&Disk::default(), Some(&for_other_cluster)), "wait");
        let mut for_other_member = record(Action::Run, OWN_POD);
        for_other_member.member = "db-1".into();
        assert_eq!(decide(&Disk::default(), Some(&for_other_member)), "wait");
    }

    #[test]
    fn record_round_trips_as_json() {
        let text = r#"{"recordID":"r1","clusterUID":"cluster","member":"db-0","action":"new","memberPodUID":"pod","initialCluster":"db-0=http://db-0:2380","token":"t"}"#;
        let record = Record::parse(text).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
        assert_eq!(record.action, Action::New);
        let settings = record.bootstrap_settings().unwrap();
        assert!(!settings.join);
        assert_eq!(settings.token, "t");
    }

    #[test]
    fn parse_ignores_unknown_fields_and_refuses_invalid_records() {
        let text = r#"{"recordID":"r1","clusterUID":"c","member":"m","action":"run","later":[1]}"#;
        assert_eq!(Record::parse(text).unwrap().action, Action::Run);
        assert_eq!(Record::parse(text).unwrap().bootstrap_settings(), None);
        for invalid in [
            // An unknown action.
            text.replace("run", "later"),
            // Record IDs that are no safe file names.
            text.replace("\"r1\"", "\"\""),
            text.replace("r1", "../r1"),
            text.replace("r1", ".r1"),
            text.replace("r1", "a/b"),
            text.replace("r1", &"r".repeat(MAX_RECORD_ID_BYTES + 1)),
            // A missing field, truncated JSON, and an empty file.
            text.replace("\"member\":\"m\",", ""),
            text[..text.len() - 1].to_owned(),
            String::new(),
        ] {
            assert!(Record::parse(&invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn identity_tolerates_missing_and_unknown_fields() {
        // An older version omits the optional fields, and a newer one may add a field such as "later".
        let text = r#"{"clusterUID":"c","member":"m","later":1}"#;
        let identity: Identity = serde_json::from_str(text).unwrap();
        assert_eq!((identity.begun, identity.cluster_id), (None, None));
    }
}
