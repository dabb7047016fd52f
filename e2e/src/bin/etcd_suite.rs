//! `make etcd-suite`: runs etcd's own client suite on Cairn, in all cluster configurations. It fails if a test fails
//! that is not excused, or if an excused test passes.

#![allow(clippy::unwrap_used)]

use std::process::ExitCode;

use clap::Parser;
use e2e::{
    Kind,
    suite::{EXCUSED, Ended, Outcome, Suite},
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
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let kind = if arguments.etcd {
        Kind::Etcd
    } else {
        Kind::Cairn
    };
    let suite = Suite::new(kind, arguments.minimal);
    let tests = if arguments.tests.is_empty() {
        suite.tests()
    } else {
        arguments.tests
    };
    let outcomes = suite.run(tests, |outcome| {
        println!("{}", outcome.line());
        if outcome.ended == Ended::Failed {
            println!("{}", outcome.words);
        }
    });
    let reason = |outcome: &Outcome| EXCUSED.iter().find(|(test, _)| *test == outcome.test);
    let ended = |how| outcomes.iter().filter(move |outcome| outcome.ended == how);
    let mut bad = 0;
    for outcome in &outcomes {
        match (outcome.ended, reason(outcome)) {
            (Ended::Failed, None) => {
                bad += 1;
                println!("failed: {}", outcome.test);
            }
            (Ended::Failed, Some((test, why))) => println!("excused: {test}: {why}"),
            (_, Some((test, _))) if kind == Kind::Cairn => {
                bad += 1;
                println!(
                    "{test} is excused but does not fail: remove it from EXCUSED in e2e/src/suite.rs"
                );
            }
            _ => {}
        }
    }
    println!(
        "etcd's suite: {} passed, {} skipped by themselves, {} failed",
        ended(Ended::Passed).count(),
        ended(Ended::Skipped).count(),
        ended(Ended::Failed).count(),
    );
    match bad {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}
