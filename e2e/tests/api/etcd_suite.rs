//! Runs a part of etcd's own client suite against Cairn, on a single member and on three members with TLS.
//! `make etcd-suite` runs the whole suite in all cluster configurations.

use e2e::{
    Kind,
    suite::{EXCUSED, Status, Suite, second_try_remark},
};

/// The tests that are too slow to run here.
const SLOW_TESTS: &[&str] = &[
    "TestAuthority",
    "TestMemberAdd",
    "TestMemberRemove",
    "TestVerifyHashKVAfterCompact",
];

#[test]
#[ignore = "three minutes: make full SHARD=etcd-suite"]
fn etcd_client_suite_passes() {
    let is_minimal = true;
    let suite = Suite::new(Kind::Cairn, is_minimal);
    let is_excused = |name: &str| EXCUSED.iter().any(|(test, _)| *test == name);
    let mut tests = suite.tests();
    let total = tests.len();
    // Every test that `SLOW_TESTS` names must still exist.
    assert!(
        SLOW_TESTS
            .iter()
            .all(|long| tests.iter().any(|test| test == long))
    );
    tests.retain(|test| !SLOW_TESTS.contains(&test.as_str()) && !is_excused(test));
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
