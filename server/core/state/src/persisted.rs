//! The state that a crash at this moment would leave. Log truncation depends on it.

use bytes::Bytes;
use mvcc::{Engine, Family};
use proto::raftpb::ConfState;
use serde::Deserialize;

use crate::{
    fatal::Fatal,
    machine::{
        Applied, CLUSTER_VERSION_KEY, CONF_STATE_KEY, CONSISTENT_INDEX_KEY, TERM_KEY,
        parse_meta_number,
    },
    version::Version,
};

/// The position in the raft log up to which the state is durable.
#[derive(Clone, Debug, PartialEq)]
pub struct Persisted {
    /// The last entry whose effects are durable.
    pub applied: Applied,
    /// The membership as of that entry.
    pub conf_state: ConfState,
}

/// Reads the log position of the state that the engine has flushed; `None` before the first flush.
///
/// # Errors
/// The engine fails, or a stored row is damaged.
pub fn persisted<E: Engine>(engine: &E) -> Result<Option<Persisted>, Fatal> {
    let read_durable_row = |key| engine.persisted(Family::Meta, key);
    // The rows are read one by one, so a flush in between can mix two states. Reading the index again detects that.
    loop {
        let Some(index) = read_durable_row(CONSISTENT_INDEX_KEY)? else {
            return Ok(None);
        };
        let term = read_durable_row(TERM_KEY)?;
        let conf_state = read_durable_row(CONF_STATE_KEY)?;
        if read_durable_row(CONSISTENT_INDEX_KEY)?.as_ref() != Some(&index) {
            continue;
        }
        let conf_state = match conf_state {
            Some(json) => parse_conf_state(&json)?,
            None => ConfState::default(),
        };
        let applied = Applied {
            index: parse_meta_number(CONSISTENT_INDEX_KEY, &index)?,
            // etcd 3.4 stores no term.
            term: term.map_or(Ok(0), |term| parse_meta_number(TERM_KEY, &term))?,
        };
        return Ok(Some(Persisted {
            applied,
            conf_state,
        }));
    }
}

/// The log position in the rows of etcd's bucket `meta`; `None` when they do not have it.
pub fn applied_of(meta: &[(Bytes, Bytes)]) -> Option<Applied> {
    let read_number = |key: &[u8]| -> Option<u64> {
        let (_, value) = meta.iter().find(|(row_key, _)| *row_key == key)?;
        Some(u64::from_be_bytes(value[..].try_into().ok()?))
    };
    Some(Applied {
        index: read_number(CONSISTENT_INDEX_KEY)?,
        term: read_number(TERM_KEY).unwrap_or_default(),
    })
}

/// The cluster version in the rows of etcd's bucket `cluster`; `None` when they do not have one.
pub fn cluster_version_of(cluster: &[(Bytes, Bytes)]) -> Option<Version> {
    let (_, value) = cluster.iter().find(|(key, _)| key == CLUSTER_VERSION_KEY)?;
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// etcd's JSON form of raft's membership.
#[derive(Deserialize)]
struct Row {
    #[serde(default)]
    voters: Vec<u64>,
    #[serde(default)]
    learners: Vec<u64>,
}

fn parse_conf_state(json: &[u8]) -> Result<ConfState, Fatal> {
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
        let state = parse_conf_state(json).unwrap();
        assert_eq!(state.voters, [10_276_657_743_932_975_437, 2]);
        assert_eq!(state.learners, [3]);
        assert!(parse_conf_state(b"{").is_err());
    }
}
