//! Compares our .proto files with the descriptors in etcd's generated code: every message, field number, type, enum
//! value and RPC. The Go side is `e2e/prototool`.

use std::{collections::BTreeSet, process::Command};

use prost_reflect::{Cardinality, DescriptorPool, Kind};

/// The definitions that etcd has and Cairn omits on purpose: (name, reason).
const OMITTED: &[(&str, &str)] = &[
    ("raftpb.ConfChangeV2", NO_JOINT_CHANGES),
    ("raftpb.ConfChangeSingle", NO_JOINT_CHANGES),
    ("raftpb.ConfChangeTransition", NO_JOINT_CHANGES),
];
const NO_JOINT_CHANGES: &str =
    "a joint change kills real etcd members: none is ever written or accepted";

/// Describes etcd's definitions, one line for each message, field, enum value and RPC.
fn etcd_definitions() -> BTreeSet<String> {
    let output = Command::new(e2e::tool("prototool")).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(str::to_owned).collect()
}

/// Describes Cairn's definitions in the same format as `etcd_definitions`.
fn our_definitions() -> BTreeSet<String> {
    let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
    let mut lines = BTreeSet::new();
    for message in pool
        .all_messages()
        .filter(|message| !message.is_map_entry())
    {
        lines.insert(format!("message {}", message.full_name()));
        for field in message.fields() {
            let cardinality = match field.cardinality() {
                Cardinality::Optional => "optional",
                Cardinality::Required => "required",
                Cardinality::Repeated => "repeated",
            };
            let kind = match field.kind() {
                Kind::Message(message) => message.full_name().to_owned(),
                Kind::Enum(enumeration) => enumeration.full_name().to_owned(),
                scalar => format!("{scalar:?}").to_lowercase(),
            };
            let name = field.full_name();
            let number = field.number();
            lines.insert(format!("field {name} {number} {cardinality} {kind}"));
        }
    }

    for enumeration in pool.all_enums() {
        for value in enumeration.values() {
            let name = value.name();
            let number = value.number();
            lines.insert(format!("value {} {name} {number}", enumeration.full_name()));
        }
    }

    for method in pool
        .services()
        .flat_map(|service| service.methods().collect::<Vec<_>>())
    {
        lines.insert(format!(
            "rpc {} {} {} {} {}",
            method.full_name(),
            method.input().full_name(),
            method.is_client_streaming(),
            method.output().full_name(),
            method.is_server_streaming()
        ));
    }

    // Protobuf's own types are not part of etcd's API.
    lines.retain(|line| !line.contains("google.protobuf."));
    lines
}

#[test]
fn proto_files_match_etcd_descriptors() {
    let etcd_definitions = etcd_definitions();
    let our_definitions = our_definitions();
    // Guard against a comparison of two nearly empty sets.
    assert!(
        etcd_definitions.len() > 400,
        "only {} definitions were found in etcd",
        etcd_definitions.len()
    );

    let is_required = |line: &&String| !OMITTED.iter().any(|(name, _)| line.contains(name));
    let missing: Vec<_> = etcd_definitions
        .difference(&our_definitions)
        .filter(is_required)
        .collect();
    let extra: Vec<_> = our_definitions.difference(&etcd_definitions).collect();
    assert!(missing.is_empty(), "etcd has, and we do not: {missing:#?}");
    assert!(extra.is_empty(), "we have, and etcd does not: {extra:#?}");

    // Every omitted name must still exist in etcd.
    for (name, reason) in OMITTED {
        let exists_in_etcd = etcd_definitions.iter().any(|line| line.contains(name));
        assert!(
            exists_in_etcd,
            "{name} is omitted ({reason}), but etcd does not have it"
        );
    }
}
