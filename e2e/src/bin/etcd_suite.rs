//! `make etcd-suite`: all of etcd's own client suite on Cairn, in all cluster shapes. It fails when a
//! test fails that is not excused, or when one is excused that is well.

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
    /// Tests to run; all without any.
    tests: Vec<String>,
    /// Run it on real etcd: to tell a test's fault from ours.
    #[arg(long)]
    etcd: bool,
    /// Leave out the clusters with certificates of their own making.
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
                println!("excused and well, so take it off the list: {test}");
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
