//! The `--experimental-*` flags of etcd 3.5 and 3.6. etcd 3.7 refuses them, but launchers such as kubeadm still write
//! them. Each sets the flag or the feature gate that replaced it.

use std::collections::BTreeMap;

use crate::{
    flags::{
        Effect, Flag,
        Kind::{self, Bool, Duration, Int, Text, Uint},
    },
    gates,
};

const PREFIX: &str = "experimental-";
/// (key, flag): the only key of etcd's config file that is spelled differently from its flag.
pub(crate) const IRREGULAR_FILE_KEY: (&str, &str) = (
    "experimental-snapshot-catch-up-entries",
    "experimental-snapshot-catchup-entries",
);

/// Flags that only lost their prefix.
const RENAMED: &[Flag] = &[
    flag("experimental-bootstrap-defrag-threshold-megabytes", Uint),
    flag("experimental-compact-hash-check-time", Duration),
    flag("experimental-compaction-batch-limit", Int),
    flag("experimental-compaction-sleep-interval", Duration),
    flag("experimental-corrupt-check-time", Duration),
    flag("experimental-distributed-tracing-address", Text),
    flag("experimental-distributed-tracing-instance-id", Text),
    flag("experimental-distributed-tracing-sampling-rate", Int),
    flag("experimental-distributed-tracing-service-name", Text),
    flag("experimental-downgrade-check-time", Duration),
    flag("experimental-enable-distributed-tracing", Bool),
    flag("experimental-memory-mlock", Bool),
    flag("experimental-peer-skip-client-san-verification", Bool),
    flag("experimental-snapshot-catchup-entries", Uint),
    flag("experimental-warning-apply-duration", Duration),
    flag("experimental-warning-unary-request-duration", Duration),
    flag("experimental-watch-progress-notify-interval", Duration),
];

/// Flags that became feature gates, each with the name of its gate.
const GATED: &[(Flag, &str)] = &[
    (
        flag("experimental-compact-hash-check-enabled", Bool),
        gates::COMPACT_HASH_CHECK,
    ),
    (
        flag("experimental-enable-lease-checkpoint", Bool),
        gates::LEASE_CHECKPOINT,
    ),
    (
        flag("experimental-enable-lease-checkpoint-persist", Bool),
        gates::LEASE_CHECKPOINT_PERSIST,
    ),
    (
        flag("experimental-initial-corrupt-check", Bool),
        gates::INITIAL_CORRUPT_CHECK,
    ),
    (
        flag("experimental-stop-grpc-service-on-defrag", Bool),
        gates::STOP_SERVICE_ON_DEFRAG,
    ),
    (
        flag("experimental-txn-mode-write-with-shared-buffer", Bool),
        gates::TXN_SHARED_BUFFER,
    ),
];

/// An experimental flag. It needs no help text or default: `--help` omits it, and [`replace`] removes it early.
const fn flag(name: &'static str, kind: Kind) -> Flag {
    Flag {
        name,
        kind,
        default: "",
        effect: Effect::Works,
        about: "",
        section: "",
    }
}

/// All `--experimental-*` flags.
pub(crate) fn flags() -> impl Iterator<Item = &'static Flag> {
    RENAMED.iter().chain(GATED.iter().map(|(flag, _)| flag))
}

/// Moves each value to the flag or gate that replaced it, with a warning. If both are set, the new one wins.
pub(crate) fn replace(values: &mut BTreeMap<&'static str, String>, warnings: &mut Vec<String>) {
    let mut warn_deprecated = |old_flag: &str, new_flag: &str, new_flag_wins: bool| {
        let effect = if new_flag_wins {
            "is ignored, because it is overridden by"
        } else {
            "is deprecated; use"
        };
        warnings.push(format!("--{old_flag} {effect} --{new_flag}"));
    };

    for flag in RENAMED {
        let Some(value) = values.remove(flag.name) else {
            continue;
        };
        let new_flag = &flag.name[PREFIX.len()..];
        warn_deprecated(flag.name, new_flag, values.contains_key(new_flag));
        values.entry(new_flag).or_insert(value);
    }

    for (flag, gate) in GATED {
        let Some(value) = values.remove(flag.name) else {
            continue;
        };
        let feature_gates = values.entry(gates::FLAG).or_default();
        let explicit_value = gates::value_in(feature_gates, gate);
        let new_flag_wins = explicit_value.is_some();
        let setting = match explicit_value {
            Some(enabled) => format!("{gate}={enabled}"),
            None => format!("{gate}={value}"),
        };
        warn_deprecated(
            flag.name,
            &format!("feature-gates={setting}"),
            new_flag_wins,
        );
        if !new_flag_wins {
            *feature_gates = gates::append_list(feature_gates, &setting);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renamed_flag_has_type_of_successor() {
        for flag in RENAMED {
            let new = crate::flags::find(flag.name.strip_prefix(PREFIX).unwrap());
            assert_eq!(new.map(|new| new.kind), Some(flag.kind), "{}", flag.name);
        }
    }
}
