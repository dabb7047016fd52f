//! etcd's feature gates, and the lists such as `Name=true,Other=false` that set them.

use crate::values::parse_bool;

/// The flag of feature gates.
pub(crate) const FLAG: &str = "feature-gates";

/// Gates that set all gates of a stage, except those that are set explicitly.
const ALL_ALPHA: &str = "AllAlpha";
const ALL_BETA: &str = "AllBeta";
const ALPHA: &str = "ALPHA";
const BETA: &str = "BETA";
/// Members compare their keys with others' before they serve.
pub(crate) const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";
/// The leader checkpoints the remaining TTLs of leases.
pub(crate) const LEASE_CHECKPOINT: &str = "LeaseCheckpoint";
/// The leader compares the members' compaction hashes.
pub(crate) const COMPACT_HASH_CHECK: &str = "CompactHashCheck";
/// A known lease is renewed without waiting for pending entries to be applied.
pub(crate) const FAST_LEASE_KEEP_ALIVE: &str = "FastLeaseKeepAlive";
/// It used to persist the remaining TTLs of leases, which is now always done.
pub(crate) const LEASE_CHECKPOINT_PERSIST: &str = "LeaseCheckpointPersist";
/// Leases are still revoked while an apply backlog causes other requests to be rejected.
pub(crate) const PRIORITY_REQUEST: &str = "PriorityRequest";
/// Outgoing peer connections use an advertised address as their source.
pub(crate) const SET_MEMBER_LOCAL_ADDR: &str = "SetMemberLocalAddr";
/// The health service reports NOT_SERVING during defragmentation.
pub(crate) const STOP_SERVICE_ON_DEFRAG: &str = "StopGRPCServiceOnDefrag";
pub(crate) const TXN_SHARED_BUFFER: &str = "TxnModeWriteWithSharedBuffer";

/// Separates the lists of a flag that is given several times.
const LIST_SEPARATOR: char = '\n';

/// One of etcd's feature gates.
pub(crate) struct Gate {
    pub name: &'static str,
    /// [`ALPHA`] or [`BETA`].
    stage: &'static str,
    /// Whether it has an effect in Cairn.
    pub has_effect: bool,
}

/// etcd's feature gates, except `AllAlpha` and `AllBeta`.
pub(crate) const GATES: &[Gate] = &[
    Gate::new(COMPACT_HASH_CHECK, ALPHA),
    Gate::new(FAST_LEASE_KEEP_ALIVE, BETA),
    Gate::new(INITIAL_CORRUPT_CHECK, ALPHA),
    Gate::new(LEASE_CHECKPOINT, ALPHA),
    Gate::new(LEASE_CHECKPOINT_PERSIST, ALPHA).without_effect(),
    Gate::new(PRIORITY_REQUEST, ALPHA),
    Gate::new(SET_MEMBER_LOCAL_ADDR, ALPHA),
    Gate::new(STOP_SERVICE_ON_DEFRAG, ALPHA),
    Gate::new(TXN_SHARED_BUFFER, BETA).without_effect(),
];

impl Gate {
    const fn new(name: &'static str, stage: &'static str) -> Self {
        Self {
            name,
            stage,
            has_effect: true,
        }
    }

    const fn without_effect(self) -> Self {
        Self {
            has_effect: false,
            ..self
        }
    }

    pub fn is_enabled_by_default(&self) -> bool {
        self.stage == BETA
    }

    /// Whether valid `lists` enable the gate. `AllAlpha` and `AllBeta` do not override a gate that is set by name, or
    /// by an earlier list.
    pub fn is_enabled(&self, lists: &str) -> bool {
        let stage_gate = if self.stage == BETA {
            ALL_BETA
        } else {
            ALL_ALPHA
        };
        value_in(lists, self.name)
            .or_else(|| {
                lists
                    .split(LIST_SEPARATOR)
                    .find_map(|list| value_in(list, stage_gate))
            })
            .unwrap_or(self.is_enabled_by_default())
    }
}

/// Appends a list of gates to the earlier lists.
pub(crate) fn append_list(lists: &str, list: &str) -> String {
    format!("{lists}{LIST_SEPARATOR}{list}")
}

/// The value that the lists give a gate. The last one wins.
pub(crate) fn value_in(lists: &str, gate: &str) -> Option<bool> {
    lists
        .rsplit([',', LIST_SEPARATOR])
        .filter_map(|pair| pair.split_once('='))
        .find(|(name, _)| name.trim() == gate)
        .and_then(|(_, value)| parse_bool(value.trim()))
}

/// All gates, including `AllAlpha` and `AllBeta`: name, stage, and whether the gate is enabled.
pub(crate) fn list_all(lists: &str) -> Vec<(&'static str, &'static str, bool)> {
    // No other gate affects these.
    let stage_gates = [(ALL_ALPHA, ALPHA), (ALL_BETA, BETA)]
        .map(|(name, stage)| (name, stage, value_in(lists, name) == Some(true)));
    let features = GATES
        .iter()
        .map(|gate| (gate.name, gate.stage, gate.is_enabled(lists)));
    stage_gates.into_iter().chain(features).collect()
}

/// The error in a list of gates such as `Name=true,Other=false`, if any.
pub(crate) fn list_error(text: &str) -> Option<String> {
    let pairs = text
        .split(',')
        .map(str::trim)
        .filter(|pair| !pair.is_empty());
    for pair in pairs {
        let Some((name, value)) = pair.split_once('=') else {
            return Some(format!("missing bool value for {pair}"));
        };
        let known = GATES.iter().map(|gate| gate.name);
        if !known
            .chain([ALL_ALPHA, ALL_BETA])
            .any(|known| known == name.trim())
        {
            return Some(format!("unrecognized feature gate: {}", name.trim()));
        }
        if parse_bool(value.trim()).is_none() {
            return Some(format!("invalid value of {name}={value}: parse error"));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_list_is_refused() {
        assert_eq!(list_error("InitialCorruptCheck=true, AllBeta=false"), None);
        for bad in ["Nothing=true", "AllBeta", "AllBeta=maybe"] {
            assert!(list_error(bad).is_some(), "{bad}");
        }
    }

    #[test]
    fn listing_includes_stage_gates() {
        let all = list_all("AllAlpha=true,InitialCorruptCheck=false");
        assert_eq!(all.len(), GATES.len() + 2);
        for expected in [
            ("AllAlpha", "ALPHA", true),
            ("AllBeta", "BETA", false),
            ("InitialCorruptCheck", "ALPHA", false),
            ("PriorityRequest", "ALPHA", true),
            ("FastLeaseKeepAlive", "BETA", true),
        ] {
            assert!(all.contains(&expected), "{expected:?}");
        }
    }

    #[test]
    fn named_gate_overrides_its_stage() {
        let check = |gates: &str, name: &str, expected: bool| {
            let gate = GATES.iter().find(|gate| gate.name == name).unwrap();
            assert_eq!(gate.is_enabled(gates), expected, "{gates} {name}");
        };
        check("", "InitialCorruptCheck", false);
        check("", "FastLeaseKeepAlive", true);
        check("InitialCorruptCheck=true", "InitialCorruptCheck", true);
        check("InitialCorruptCheck=true", "CompactHashCheck", false);
        check("AllAlpha=true", "CompactHashCheck", true);
        check("AllAlpha=true", "FastLeaseKeepAlive", true);
        check("AllBeta=false", "FastLeaseKeepAlive", false);
        for both in [
            "AllAlpha=true, CompactHashCheck=false",
            "CompactHashCheck=f,AllAlpha=1",
        ] {
            check(both, "CompactHashCheck", false);
            check(both, "InitialCorruptCheck", true);
        }

        let two_lists = append_list("AllAlpha=true", "AllAlpha=false,CompactHashCheck=false");
        check(&two_lists, "CompactHashCheck", false);
        check(&two_lists, "InitialCorruptCheck", true);
        assert!(list_all(&two_lists).contains(&("AllAlpha", "ALPHA", false)));
    }
}
