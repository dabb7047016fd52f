//! etcd's feature gates, and the lists such as `Name=true,Other=false` that set them.

use crate::values::parse_bool;

/// The flag of feature gates.
pub(crate) const FLAG: &str = "feature-gates";

/// `AllAlpha` and `AllBeta` switch a whole stage, except the gates that are set by name.
const ALL_ALPHA: &str = "AllAlpha";
const ALL_BETA: &str = "AllBeta";
// The stages of gates.
const ALPHA_STAGE: &str = "ALPHA";
const BETA_STAGE: &str = "BETA";
/// Members compare their keys with others' before they serve.
pub(crate) const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";
/// The leader checkpoints the remaining TTLs of leases.
pub(crate) const LEASE_CHECKPOINT: &str = "LeaseCheckpoint";
/// The leader compares the members' compaction hashes.
pub(crate) const COMPACT_HASH_CHECK: &str = "CompactHashCheck";
/// A known lease is renewed without waiting for pending entries to be applied.
pub(crate) const FAST_LEASE_KEEP_ALIVE: &str = "FastLeaseKeepAlive";
/// In etcd, it persists the remaining TTLs of leases. Cairn always does that.
pub(crate) const LEASE_CHECKPOINT_PERSIST: &str = "LeaseCheckpointPersist";
/// Leases are still revoked while an apply backlog causes other requests to be rejected.
pub(crate) const PRIORITY_REQUEST: &str = "PriorityRequest";
/// Outgoing peer connections use an advertised address as their source.
pub(crate) const SET_MEMBER_LOCAL_ADDR: &str = "SetMemberLocalAddr";
/// The health service reports NOT_SERVING during defragmentation.
pub(crate) const STOP_SERVICE_ON_DEFRAG: &str = "StopGRPCServiceOnDefrag";
/// It tunes a buffer of etcd's backend, and has no effect in Cairn.
pub(crate) const TXN_SHARED_BUFFER: &str = "TxnModeWriteWithSharedBuffer";

/// `--feature-gates` may be given several times. Its values are stored in one string, joined by this character.
const LIST_SEPARATOR: char = '\n';

/// One of etcd's feature gates.
pub(crate) struct Gate {
    pub name: &'static str,
    /// [`ALPHA_STAGE`] or [`BETA_STAGE`].
    stage: &'static str,
    /// Whether it has an effect in Cairn.
    pub has_effect: bool,
}

/// etcd's feature gates, except `AllAlpha` and `AllBeta`.
pub(crate) const GATES: &[Gate] = &[
    Gate::new(COMPACT_HASH_CHECK, ALPHA_STAGE),
    Gate::new(FAST_LEASE_KEEP_ALIVE, BETA_STAGE),
    Gate::new(INITIAL_CORRUPT_CHECK, ALPHA_STAGE),
    Gate::new(LEASE_CHECKPOINT, ALPHA_STAGE),
    Gate::new(LEASE_CHECKPOINT_PERSIST, ALPHA_STAGE).without_effect(),
    Gate::new(PRIORITY_REQUEST, ALPHA_STAGE),
    Gate::new(SET_MEMBER_LOCAL_ADDR, ALPHA_STAGE),
    Gate::new(STOP_SERVICE_ON_DEFRAG, ALPHA_STAGE),
    Gate::new(TXN_SHARED_BUFFER, BETA_STAGE).without_effect(),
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
        self.stage == BETA_STAGE
    }

    /// Whether the values of `--feature-gates` enable this gate. A setting by name wins. Otherwise the first list with
    /// `AllAlpha` or `AllBeta` for the gate's stage decides, and otherwise the default.
    pub fn is_enabled(&self, flag_values: &str) -> bool {
        let stage_gate = if self.stage == BETA_STAGE {
            ALL_BETA
        } else {
            ALL_ALPHA
        };
        let set_by_name = value_in(flag_values, self.name);
        let set_by_stage = flag_values
            .split(LIST_SEPARATOR)
            .find_map(|list| value_in(list, stage_gate));
        set_by_name
            .or(set_by_stage)
            .unwrap_or(self.is_enabled_by_default())
    }
}

/// Appends a list of gates to the earlier lists.
pub(crate) fn append_list(flag_values: &str, list: &str) -> String {
    format!("{flag_values}{LIST_SEPARATOR}{list}")
}

/// The value that `--feature-gates` gives a gate by name. If the name occurs several times, the last one wins.
pub(crate) fn value_in(flag_values: &str, gate: &str) -> Option<bool> {
    flag_values
        .rsplit([',', LIST_SEPARATOR])
        .filter_map(|pair| pair.split_once('='))
        .find(|(name, _)| name.trim() == gate)
        .and_then(|(_, value)| parse_bool(value.trim()))
}

/// All gates, including `AllAlpha` and `AllBeta`: name, stage, and whether the gate is enabled.
pub(crate) fn list_all(flag_values: &str) -> Vec<(&'static str, &'static str, bool)> {
    // `AllAlpha` and `AllBeta` are enabled only if they are set by name.
    let all_alpha_and_beta = [(ALL_ALPHA, ALPHA_STAGE), (ALL_BETA, BETA_STAGE)]
        .map(|(name, stage)| (name, stage, value_in(flag_values, name) == Some(true)));
    let named_gates = GATES
        .iter()
        .map(|gate| (gate.name, gate.stage, gate.is_enabled(flag_values)));
    all_alpha_and_beta.into_iter().chain(named_gates).collect()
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
        let mut known_names = GATES
            .iter()
            .map(|gate| gate.name)
            .chain([ALL_ALPHA, ALL_BETA]);
        if !known_names.any(|known| known == name.trim()) {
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
        // The two additional gates are AllAlpha and AllBeta.
        assert_eq!(all.len(), GATES.len() + 2);
        // (name, stage, whether it is enabled)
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
        let assert_gate = |gates: &str, name: &str, is_enabled: bool| {
            let gate = GATES.iter().find(|gate| gate.name == name).unwrap();
            assert_eq!(gate.is_enabled(gates), is_enabled, "{gates} {name}");
        };
        // (value of --feature-gates, gate, whether it is enabled). Only beta gates are enabled by default.
        assert_gate("", "InitialCorruptCheck", false);
        assert_gate("", "FastLeaseKeepAlive", true);
        assert_gate("InitialCorruptCheck=true", "InitialCorruptCheck", true);
        assert_gate("InitialCorruptCheck=true", "CompactHashCheck", false);
        assert_gate("AllAlpha=true", "CompactHashCheck", true);
        assert_gate("AllAlpha=true", "FastLeaseKeepAlive", true);
        assert_gate("AllBeta=false", "FastLeaseKeepAlive", false);
        for stage_and_gate in [
            "AllAlpha=true, CompactHashCheck=false",
            "CompactHashCheck=f,AllAlpha=1",
        ] {
            assert_gate(stage_and_gate, "CompactHashCheck", false);
            assert_gate(stage_and_gate, "InitialCorruptCheck", true);
        }

        // A second --feature-gates can change a gate by name, but its AllAlpha does not undo that of the first.
        let two_lists = append_list("AllAlpha=true", "AllAlpha=false,CompactHashCheck=false");
        assert_gate(&two_lists, "CompactHashCheck", false);
        assert_gate(&two_lists, "InitialCorruptCheck", true);
        // The listing still shows the last value of AllAlpha itself.
        assert!(list_all(&two_lists).contains(&("AllAlpha", "ALPHA", false)));
    }
}
