//! `cairn undo`: shows the plan, asks, writes, and says how to resume or revert it.

use std::{fmt::Write, fs, io, sync::Arc};

use anyhow::{Context, bail};
use config::{Inspect, LeasedKeys, UndoFlags};
use contract::backup::{UNDO_HAD_CONFLICTS, Undone};
use inspect::{
    Point, Span, State,
    text::{count, escape, number},
    undo::{Action, Leased, Options, OtherCluster, Plan, Progress, Summary},
};
use process::{command::CommandError, format_error};
use serde::Serialize;
use tokio::task::spawn_blocking;

use super::{
    Name, connect, describe, interruptible, open_source, parse_point, print, print_json,
    print_note, state_at, suggest_prefix, to_span, undo_command, with_exit_code, with_progress,
};

/// The number of keys of each action that the text names.
const NAMED_KEYS: usize = 5;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct JsonResult {
    #[serde(flatten)]
    undone: Undone,
    dry_run: bool,
    /// The first of the keys that have changed since the plan.
    conflicting_keys: Vec<Name>,
}

pub(super) async fn run(command: &Inspect, flags: &UndoFlags) -> Result<(), CommandError> {
    let result = plan_and_apply(command, flags).await;
    if let Some(path) = &flags.result_file {
        let text = match &result {
            Ok(undone) => serde_json::to_string(undone)?,
            Err(error) => format_error(error),
        };
        if let Err(error) = fs::write(path, text) {
            note!("Warning: could not write {}: {error}", path.display());
        }
    }

    match result.map_err(with_exit_code)?.conflicts {
        conflicts @ 1.. if !flags.dry_run => Err(CommandError::new(
            UNDO_HAD_CONFLICTS,
            format!(
                "the undo left out {} that changed after its plan. Run it again for a plan that includes them",
                count(conflicts, "key")
            ),
        )),
        _ => Ok(()),
    }
}

async fn plan_and_apply(command: &Inspect, flags: &UndoFlags) -> anyhow::Result<Undone> {
    let span = to_span(&flags.keys);
    let point = parse_point("to", flags.to.as_ref())?.unwrap_or(Point::Newest);
    let plan = interruptible(make_plan(command, flags, point)).await;
    let plan = plan.context("nothing was written")?;
    let (to_revision, planned_at) = (plan.to_revision, plan.planned_at);
    let writes = plan.summary.writes();
    let text = describe_plan(&plan, &span);
    if command.json {
        print_note(&text);
    } else {
        print(&text)?;
    }

    if plan.summary == Summary::default() {
        suggest_prefix(&span);
    }

    let mut summary = plan.summary.clone();
    if writes > 0 && !flags.dry_run {
        if !flags.yes {
            interruptible(ask(writes))
                .await
                .context("nothing was written")?;
        }
        let progress = Progress::default();
        let written = || {
            format!(
                "{} of {}",
                number(progress.summary().writes()),
                count(writes, "key")
            )
        };
        let applied = with_progress(
            || format!("wrote {}", written()),
            interruptible(plan.apply(&progress)),
        );
        // The point may have been a time ago, which would mean another one in the next run.
        if let Err(error) = applied.await {
            if error.is::<OtherCluster>() {
                return Err(error.context("nothing was written"));
            }
            note!(
                "To resume the undo, run the same command with --to {point} --planned-at {planned_at}"
            );
            return Err(error.context(format!("the undo stopped after {}", written())));
        }
        summary = progress.summary();
        if !command.json {
            // The undo is done, also if its result cannot be printed.
            let _ = print(&describe_result(command, flags, &progress));
        }
    }

    let keys = |action| summary.of(action).count;
    let undone = Undone {
        to_revision,
        planned_at,
        recreated: keys(Action::Recreate),
        reverted: keys(Action::Revert),
        deleted: keys(Action::Delete),
        conflicts: keys(Action::Conflict),
        skipped_leased: keys(Action::SkipLeased),
    };
    if command.json {
        let conflicts = summary.of(Action::Conflict).first.iter();
        print_json(&JsonResult {
            undone: undone.clone(),
            dry_run: flags.dry_run,
            conflicting_keys: conflicts.map(|key| Name::new(key)).collect(),
        })?;
    }
    Ok(undone)
}

async fn make_plan(command: &Inspect, flags: &UndoFlags, point: Point) -> anyhow::Result<Plan> {
    let options = Options {
        span: to_span(&flags.keys),
        only_missing: flags.only_missing,
        leased: match flags.leases {
            LeasedKeys::Skip => Leased::Skip,
            LeasedKeys::Attach => Leased::Attach,
            LeasedKeys::Detach => Leased::Detach,
        },
        planned_at: flags.planned_at,
        allows_other_history: flags.other_history,
        scratch_dir: command
            .source
            .scratch_dir
            .clone()
            .unwrap_or_else(std::env::temp_dir),
    };
    // A cluster that cannot be reached should fail the command before a long replay.
    let cluster = Arc::new(connect(command)?);
    State::at(cluster.clone(), &options.span, None).await?;

    let past = state_at(&open_source(command).await?, &options.span, Some(point)).await?;
    let plan = Plan::new(&past, cluster, &options);
    with_progress(|| "comparing the keys".to_owned(), plan).await
}

async fn ask(writes: u64) -> anyhow::Result<()> {
    print_note(&format!("Write {}? [y/N] ", count(writes, "key")));
    let answer = spawn_blocking(|| io::stdin().lines().next()).await?;
    match answer
        .transpose()?
        .map(|line| line.trim().to_lowercase())
        .as_deref()
    {
        Some("y" | "yes") => Ok(()),
        Some(_) => bail!("the answer was not yes"),
        None => {
            print_note("\n");
            bail!("there was no answer; in a script, give --yes")
        }
    }
}

fn describe_plan(plan: &Plan, span: &Span) -> String {
    let (to, from, span) = (plan.to_revision, plan.planned_at, describe(span));
    let mut text = match plan.summary.writes() {
        0 if plan.summary == Summary::default() => {
            format!(
                "Nothing to write: there is no change to undo in {span}, from revision {to} to {from}.\n"
            )
        }
        0 => format!("Nothing to write: all keys that differ in {span} are skipped.\n"),
        _ => format!("Plan: return {span} from revision {from} to revision {to}.\n"),
    };
    text += &list_keys(&plan.summary, &Action::ALL);
    if plan.summary.of(Action::SkipLeased).count > 0 {
        text += "Keys with a lease belong to running clients. To write them too, see --leases.\n";
    }
    for warning in plan.warnings() {
        let _ = writeln!(text, "{warning}");
    }
    text
}

fn describe_result(command: &Inspect, flags: &UndoFlags, progress: &Progress) -> String {
    let summary = progress.summary();
    let mut text = format!("Wrote {}.\n", count(summary.writes(), "key"));
    text += &list_keys(&summary, &[Action::SkipLeased, Action::Conflict]);
    if let Some(revert) = progress.revert() {
        let leases = match flags.leases {
            LeasedKeys::Skip => "",
            LeasedKeys::Attach | LeasedKeys::Detach => " --leases attach",
        };
        let revert_flags = format!(" --planned-at {}{leases}", revert.planned_at);
        let revert = undo_command(
            command,
            &to_span(&flags.keys),
            revert.to_revision,
            &revert_flags,
        );
        let _ = writeln!(text, "To revert these writes: {revert}");
    }
    text
}

fn list_keys(summary: &Summary, actions: &[Action]) -> String {
    let mut text = String::new();
    for &action in actions
        .iter()
        .filter(|action| summary.of(**action).count > 0)
    {
        let keys = summary.of(action);
        let _ = writeln!(
            text,
            "  {}: {}",
            action.describe(),
            count(keys.count, "key")
        );
        for key in keys.first.iter().take(NAMED_KEYS) {
            let _ = writeln!(text, "    {}", escape(key));
        }
        if let Some(rest @ 1..) = keys.count.checked_sub(NAMED_KEYS as u64) {
            let _ = writeln!(text, "    … and {} more", number(rest));
        }
    }
    text
}
