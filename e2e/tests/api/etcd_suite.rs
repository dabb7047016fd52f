//! A part of etcd's own client suite on Cairn, on clusters of one member and of three with certificates.
//! `make etcd-suite` runs all of it, in all shapes.

use e2e::{
    Kind,
    suite::{EXCUSED, Status, Suite, second_try_remark},
};

/// The slowest tests, which only the full run includes.
const LONG: &[&str] = &[
    "TestAuthority",
    "TestMemberAdd",
    "TestMemberRemove",
    "TestVerifyHashKVAfterCompact",
];

#[test]
#[ignore = "three minutes: make full SHARD=etcd-suite"]
fn etcd_client_suite_passes() {
    let suite = Suite::new(Kind::Cairn, true);
    let is_excused = |name: &str| EXCUSED.iter().any(|(test, _)| *test == name);
    let mut tests = suite.tests();
    let total = tests.len();
    assert!(
        LONG.iter()
            .all(|long| tests.iter().any(|test| test == long))
    );
    tests.retain(|test| !LONG.contains(&test.as_str()) && !is_excused(test));
    println!("{} of {total} tests", tests.len());

    let outcomes = suite.run(tests, |outcome| println!("{}", outcome.line()));
    if let Some(remark) = second_try_remark(&outcomes) {
        println!("{remark}");
    }

    let failed: Vec<String> = outcomes
        .iter()
        .filter(|outcome| outcome.status == Status::Failed)
        .map(|outcome| format!("{}\n{}", outcome.line(), outcome.failure_output))
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}
