//! Compares our .proto files with the descriptors in etcd's generated code: every message, field number, type, enum
//! value and RPC. The Go side is `e2e/prototool`.

use std::{collections::BTreeSet, process::Command};

use prost_reflect::{Cardinality, DescriptorPool, Kind};

/// What etcd has and we do not, with the reason.
const NOT_OURS: &[(&str, &str)] = &[
    ("raftpb.ConfChangeV2", NO_JOINT_CHANGES),
    ("raftpb.ConfChangeSingle", NO_JOINT_CHANGES),
    ("raftpb.ConfChangeTransition", NO_JOINT_CHANGES),
];
const NO_JOINT_CHANGES: &str =
    "a joint change kills real etcd members: none is ever written or accepted";

fn etcd_lines() -> BTreeSet<String> {
    let output = Command::new("go")
        .args(["run", "-trimpath", "./prototool"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(str::to_owned).collect()
}

fn our_lines() -> BTreeSet<String> {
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
                Kind::Enum(values) => values.full_name().to_owned(),
                scalar => format!("{scalar:?}").to_lowercase(),
            };
            let name = field.full_name();
            let number = field.number();
            lines.insert(format!("field {name} {number} {cardinality} {kind}"));
        }
    }

    for values in pool.all_enums() {
        for value in values.values() {
            let name = value.name();
            let number = value.number();
            lines.insert(format!("value {} {name} {number}", values.full_name()));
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

    lines.retain(|line| !line.contains("google.protobuf."));
    lines
}

#[test]
fn proto_files_match_etcd_descriptors() {
    let etcd_lines = etcd_lines();
    let our_lines = our_lines();
    assert!(
        etcd_lines.len() > 400,
        "etcd's side names only {}",
        etcd_lines.len()
    );

    let is_required = |line: &&String| !NOT_OURS.iter().any(|(what, _)| line.contains(what));
    let missing: Vec<_> = etcd_lines
        .difference(&our_lines)
        .filter(is_required)
        .collect();
    let extra: Vec<_> = our_lines.difference(&etcd_lines).collect();
    assert!(missing.is_empty(), "etcd has, and we do not: {missing:#?}");
    assert!(extra.is_empty(), "we have, and etcd does not: {extra:#?}");

    for (what, why) in NOT_OURS {
        let is_used = etcd_lines.iter().any(|line| line.contains(what));
        assert!(
            is_used,
            "{what} is excused ({why}) and etcd does not have it"
        );
    }
}
