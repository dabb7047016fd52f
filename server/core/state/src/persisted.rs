//! The state that a crash at this moment would leave. Log truncation depends on it.

use bytes::Bytes;
use mvcc::{Engine, Family};
use proto::raftpb::ConfState;
use serde::Deserialize;

use crate::{
    fatal::Fatal,
    machine::{Applied, CLUSTER_VERSION, CONF_STATE, CONSISTENT_INDEX, TERM, parse_meta_number},
    version::Version,
};

/// The durable state's place in the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Persisted {
    /// The last entry in it.
    pub applied: Applied,
    /// The membership as of that entry.
    pub conf_state: ConfState,
}

/// The place in the log of what the engine has made durable; `None` before the first flush.
///
/// # Errors
/// An engine error, or damage.
pub fn persisted<E: Engine>(engine: &E) -> Result<Option<Persisted>, Fatal> {
    let row = |key| engine.persisted(Family::Meta, key);
    // The rows are read one by one, so a flush in between can mix two states. Reading the index again detects that.
    loop {
        let Some(index) = row(CONSISTENT_INDEX)? else {
            return Ok(None);
        };
        let term = row(TERM)?;
        let conf_state = row(CONF_STATE)?;
        if row(CONSISTENT_INDEX)?.as_ref() != Some(&index) {
            continue;
        }
        let conf_state = match conf_state {
            Some(json) => conf_state_of(&json)?,
            None => ConfState::default(),
        };
        let applied = Applied {
            index: parse_meta_number(CONSISTENT_INDEX, &index)?,
            // etcd 3.4 stores no term.
            term: term.map_or(Ok(0), |term| parse_meta_number(TERM, &term))?,
        };
        return Ok(Some(Persisted {
            applied,
            conf_state,
        }));
    }
}

/// The log position in the rows of etcd's bucket `meta`; `None` when they do not have it.
pub fn applied_of(meta: &[(Bytes, Bytes)]) -> Option<Applied> {
    let row = |key: &[u8]| meta.iter().find(|(found, _)| *found == key);
    let number = |key| -> Option<u64> {
        let (_, row) = row(key)?;
        Some(u64::from_be_bytes(row[..].try_into().ok()?))
    };
    Some(Applied {
        index: number(CONSISTENT_INDEX)?,
        term: number(TERM).unwrap_or_default(),
    })
}

/// The cluster version in the rows of etcd's bucket `cluster`; `None` when they do not have one.
pub fn cluster_version_of(cluster: &[(Bytes, Bytes)]) -> Option<Version> {
    let (_, row) = cluster.iter().find(|(key, _)| key == CLUSTER_VERSION)?;
    std::str::from_utf8(row).ok()?.parse().ok()
}

/// etcd's JSON form of raft's membership.
#[derive(Deserialize)]
struct Row {
    #[serde(default)]
    voters: Vec<u64>,
    #[serde(default)]
    learners: Vec<u64>,
}

fn conf_state_of(json: &[u8]) -> Result<ConfState, Fatal> {
    let row: Row = serde_json::from_slice(json)
        .map_err(|error| Fatal::Store(format!("the row confState of family meta: {error}")))?;
    Ok(ConfState {
        voters: row.voters,
        learners: row.learners,
        auto_leave: Some(false),
        ..ConfState::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcds_conf_state_json_is_parsed() {
        let json = br#"{"voters":[10276657743932975437,2],"learners":[3],"auto_leave":false}"#;
        let state = conf_state_of(json).unwrap();
        assert_eq!(state.voters, [10_276_657_743_932_975_437, 2]);
        assert_eq!(state.learners, [3]);
        assert!(conf_state_of(b"{").is_err());
    }
}
