//! `make etcd-suite`: runs etcd's own client suite on Cairn, in all cluster configurations. It fails if a test fails
//! that is not in `EXCUSED`, the list of known failures, or if a test in that list does not fail.
//!
//! With `--kubernetes` it runs Kubernetes' integration tests instead. The summary names the tests that passed only when they were retried.

#![allow(clippy::unwrap_used)]

use std::process::ExitCode;

use clap::Parser;
use e2e::{
    Kind,
    suite::{EXCUSED, Outcome, Project, Status, Suite, second_try_remark},
};

/// Runs etcd's own client suite.
#[derive(Parser)]
struct Arguments {
    /// The tests to run [default: all].
    tests: Vec<String>,
    /// Run on real etcd, to find out whether a failure is the test's or Cairn's.
    #[arg(long)]
    etcd: bool,
    /// Skip the clusters that generate their own certificates.
    #[arg(long)]
    minimal: bool,
    /// Run Kubernetes' integration tests instead, which have names like apiserver/TestList.
    #[arg(long, conflicts_with = "minimal")]
    kubernetes: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let kind = if arguments.etcd {
        Kind::Etcd
    } else {
        Kind::Cairn
    };
    let is_minimal = arguments.minimal;
    let (title, project) = if arguments.kubernetes {
        ("Kubernetes' suite", Project::Kubernetes)
    } else {
        ("etcd's suite", Project::Etcd { is_minimal })
    };
    let suite = Suite::new(kind, project);
    let tests = if arguments.tests.is_empty() {
        suite.tests()
    } else {
        arguments.tests
    };

    let outcomes = suite.run(tests, |outcome| {
        println!("{}", outcome.line());
        if outcome.status == Status::Failed {
            println!("{}", outcome.failure_output);
        }
    });

    // A test in `EXCUSED` is known to fail on Cairn. It is a problem if such a test passes, or if another one fails.
    let find_excuse = |outcome: &Outcome| EXCUSED.iter().find(|(test, _)| *test == outcome.test);
    let with_status = |status| {
        outcomes
            .iter()
            .filter(move |outcome| outcome.status == status)
    };
    let mut problem_count = 0;
    for outcome in &outcomes {
        match (outcome.status, find_excuse(outcome)) {
            (Status::Failed, None) => {
                problem_count += 1;
                println!("failed: {}", outcome.test);
            }
            (Status::Failed, Some((test, reason))) => println!("excused: {test}: {reason}"),
            (_, Some((test, _))) if kind == Kind::Cairn => {
                problem_count += 1;
                println!(
                    "{test} is excused but does not fail: remove it from EXCUSED in e2e/src/suite.rs"
                );
            }
            _ => {}
        }
    }

    println!(
        "{title}: {} passed, {} skipped by themselves, {} failed",
        with_status(Status::Passed).count(),
        with_status(Status::Skipped).count(),
        with_status(Status::Failed).count(),
    );
    if let Some(remark) = second_try_remark(&outcomes) {
        println!("of those that did not fail, {remark}");
    }

    match problem_count {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}
