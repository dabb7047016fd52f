//! The flags of the bootstrap guard, which the operator sets.

use std::path::PathBuf;

use crate::{Error, FlagValues};

/// The settings of the bootstrap guard, which stops a member with a lost volume from creating a second cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guard {
    /// The file with the bootstrap record: the operator's instruction on how this member starts.
    pub record: PathBuf,
    /// A directory that lives as long as the pod. Records that were used are marked there.
    pub marks: PathBuf,
    /// UID of the pod.
    pub pod_uid: String,
    /// UID of the `EtcdCluster` that the member belongs to.
    pub cluster_uid: String,
    /// The container's termination log; written only if the file exists.
    pub termination_log: PathBuf,
}

const GUARD_FLAGS: [&str; 4] = [
    "cairn-bootstrap-record",
    "cairn-bootstrap-marks",
    "cairn-pod-uid",
    "cairn-cluster-uid",
];

impl Guard {
    /// Reads the guard's flags. All four or none must be set.
    pub(crate) fn from_flags(flags: &FlagValues<'_>) -> Result<Option<Self>, Error> {
        let values = GUARD_FLAGS.map(|name| flags.text(name));
        if values.iter().all(String::is_empty) {
            return Ok(None);
        }
        if values.iter().any(String::is_empty) {
            let names = GUARD_FLAGS.map(|name| format!("--{name}")).join(", ");
            return Err(Error::Invalid(format!(
                "{names} belong together: give all of them or none"
            )));
        }

        let [record, marks, pod_uid, cluster_uid] = values;
        Ok(Some(Self {
            record: PathBuf::from(record),
            marks: PathBuf::from(marks),
            pod_uid,
            cluster_uid,
            termination_log: PathBuf::from(flags.text("cairn-termination-log")),
        }))
    }
}
