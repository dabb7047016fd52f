//! How a member reports bad health in its status: as a [`Problem`] for the operator, and as an error for users.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The metadata of a status response that has the member's [`Problem`], as JSON. etcd's message has no field for it.
pub const METADATA_KEY: &str = "cairn-health";

/// The member ID of the NOSPACE alarm that says that the members with free disk space are no quorum.
pub const LOW_SPACE_ALARM_ID: u64 = 0xd15c;

/// Why a member is unhealthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// No leader answers it, or no quorum answers it as the leader.
    NoLeader,
    /// A write of its log does not end.
    HungDisk,
    /// It writes its log much slower than the majority.
    SlowDisk,
    /// It has committed entries, and applies none.
    StalledApply,
    /// Its messages are late.
    SlowNetwork,
    /// It applies entries long after the others.
    FarBehind,
    /// Its disk is nearly full.
    LowSpace,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 7] = [
        Self::NoLeader,
        Self::HungDisk,
        Self::SlowDisk,
        Self::StalledApply,
        Self::SlowNetwork,
        Self::FarBehind,
        Self::LowSpace,
    ];

    /// Its name in errors, and in the status of an EtcdCluster.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoLeader => "NoLeader",
            Self::HungDisk => "HungDisk",
            Self::SlowDisk => "SlowDisk",
            Self::StalledApply => "StalledApply",
            Self::SlowNetwork => "SlowNetwork",
            Self::FarBehind => "FarBehind",
            Self::LowSpace => "LowSpace",
        }
    }

    /// The reason with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.name() == name)
    }

    /// What it means, for users.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::NoLeader => "it is cut off from the leader or the quorum",
            Self::HungDisk => "a write to its disk hangs",
            Self::SlowDisk => "its disk is much slower than those of the others",
            Self::StalledApply => "it applies no entries, probably because its data disk hangs",
            Self::SlowNetwork => "its network loses or delays packets, or it gets too little CPU",
            Self::FarBehind => "it applies entries long after the others",
            Self::LowSpace => "its disk is nearly full",
        }
    }
}

/// What is wrong with a member. It displays as the error in the member's status and probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// Why the member is unhealthy.
    pub reason: Reason,
    /// Whether it sends its clients to the other members.
    pub is_draining: bool,
}

impl Problem {
    /// Parses the value of [`METADATA_KEY`]. A reason that this version does not know gives `None`, and so no repair.
    pub fn read(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// The reason, if a new pod or a new member may help. A member that is only behind may be receiving a snapshot,
    /// and a new volume would be as small as a full one.
    pub fn repairable_reason(self) -> Option<Reason> {
        let may_help = !matches!(self.reason, Reason::FarBehind | Reason::LowSpace);
        (self.is_draining && may_help).then_some(self.reason)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, explanation) = (self.reason.name(), self.reason.explanation());
        write!(f, "cairn: member is unhealthy ({name}): {explanation}")?;
        if self.is_draining {
            f.write_str("; it drains its clients")?;
        }
        Ok(())
    }
}

/// The name of the [`Reason`] in an error of a status, for tools that have only etcd's message. They read the name in
/// parentheses as they read the name of an alarm, and none of the words around it.
pub fn reason(error: &str) -> Option<&'static str> {
    let (name, _) = error.split_once('(')?.1.split_once(')')?;
    Reason::from_name(name).map(Reason::name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_problem_that_drains_is_repaired() {
        for (metadata, expected) in [
            (
                r#"{"reason":"SlowDisk","isDraining":true}"#,
                Some(Reason::SlowDisk),
            ),
            (
                r#"{"reason":"HungDisk","isDraining":true,"later":1}"#,
                Some(Reason::HungDisk),
            ),
            (r#"{"reason":"HungDisk","isDraining":false}"#, None),
            (r#"{"reason":"FarBehind","isDraining":true}"#, None),
            (r#"{"reason":"LowSpace","isDraining":true}"#, None),
            (r#"{"reason":"Later","isDraining":true}"#, None),
        ] {
            let repairable = Problem::read(metadata).and_then(Problem::repairable_reason);
            assert_eq!(repairable, expected, "{metadata}");
        }
    }

    #[test]
    fn error_names_its_reason() {
        for known in Reason::ALL {
            let problem = Problem {
                reason: known,
                is_draining: true,
            };
            assert_eq!(reason(&problem.to_string()), Some(known.name()));
        }
        for other in [
            "etcdserver: no leader",
            "memberID:1  alarm:NOSPACE",
            "a site (east)",
        ] {
            assert_eq!(reason(other), None);
        }
    }
}
