//! `cairn migrate`: moves from a running etcd, the *source*, to the members that follow it, and back.
//!
//! `report.rs` prints the survey of a source. `cutover.rs` is the coordinator that the crate
//! `cutover` describes, and `abort.rs` ends its attempts.

mod abort;
mod back;
mod cutover;
mod followers;
pub(crate) mod grammar;
mod report;
mod stop;

use std::{
    io::{self, Write},
    process::ExitCode,
};

use config::Client;
use process::{
    command::{self, BAD_CONNECTION, CommandError, FAILED},
    format_error,
};

use self::{followers::Followers, grammar::Migrate};
use follower::survey::Survey;

/// Runs the command, and returns its exit code.
pub fn start(command: &Migrate) -> ExitCode {
    command::run_to_end(async {
        let result = match command {
            Migrate::Check {
                source,
                drop_v2_keys,
                json,
            } => check(source, *drop_v2_keys, *json).await,
            Migrate::Status { followers, json } => status(followers, *json).await,
            Migrate::Cutover(settings) => Ok(cutover::run(settings).await?),
            Migrate::Abort { source, followers } => {
                Ok(abort::run(source, followers.as_ref()).await?)
            }
            Migrate::Back {
                source,
                release,
                file,
            } => Ok(back::run(source, release, file).await?),
        };
        result.map_err(|error| CommandError::new(error.code, printable(&format_error(&error.why))))
    })
}

/// Exits with 0 only if nothing refuses the migration.
async fn check(settings: &Client, drop_v2_keys: bool, as_json: bool) -> Result<(), CommandError> {
    let source = follower::Source::new(settings)?;
    let survey = Survey::take(source, drop_v2_keys).await;
    let survey = survey.map_err(|why| CommandError {
        code: BAD_CONNECTION,
        why,
    })?;
    if as_json {
        print(&serde_json::to_string(&survey)?);
    } else {
        print(&report::describe_survey(&survey, settings));
    }
    match survey.refusals.len() {
        0 => Ok(()),
        _ => Err(CommandError::new(
            FAILED,
            "this cluster cannot be migrated yet",
        )),
    }
}

/// Exits with 0 only if all followers answer, and none has a problem.
async fn status(settings: &Client, as_json: bool) -> Result<(), CommandError> {
    let followers = Followers::find(settings).await;
    let followers = followers.map_err(|why| CommandError {
        code: BAD_CONNECTION,
        why,
    })?;
    let answers = followers.ask(None).await;
    if as_json {
        let statuses: Vec<_> = answers.statuses().collect();
        print(&serde_json::to_string(&statuses)?);
    } else {
        print(&report::describe_followers(&answers));
    }
    match followers.split.or_else(|| answers.first_problem()) {
        Some(problem) => Err(CommandError::new(FAILED, problem)),
        None => Ok(()),
    }
}

/// Prints lines. A closed pipe must not end a cut-over halfway, so a failed write is ignored.
pub(crate) fn print(text: &str) {
    let _ = writeln!(io::stdout(), "{}", printable(text.trim_end()));
}

/// Escapes control characters except line breaks. Names and errors come from other servers, and go to a terminal.
pub(crate) fn printable(text: &str) -> String {
    let escape = |c: char| {
        if c.is_control() && c != '\n' {
            c.escape_default().collect()
        } else {
            c.to_string()
        }
    };
    text.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(super::printable("ä\x1b[2J\nb"), "ä\\u{1b}[2J\nb");
    }
}
