//! `cairn undo`: shows the plan, asks, writes, and says how to resume or revert it.

mod rerun;

use std::{
    env,
    fmt::Write,
    fs, io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, bail, ensure};
use archiver::SourceFlags;
use contract::backup::{FAILURE_CODES_VARIABLE, TaskFailure, UNDO_HAD_CONFLICTS, Undone};
use inspect::undo::PlanReverted;
use inspect::{
    State,
    text::{count, escape, number},
    undo::{Action, Leased, NoRoom, Options, OtherCluster, Plan, Progress, Summary},
};
use process::{command::CommandError, format_error};
use serde::Serialize;
use tokio::task::spawn_blocking;

use super::{
    Name, connect, describe, endpoints_flag,
    grammar::{Inspect, LeasedKeys, UndoFlags},
    interruptible, open_source, print, print_json, print_note, shell_word, state_at,
    suggest_prefix, to_span, with_exit_code, with_progress,
};

/// The number of keys of each action that the text names.
const NAMED_KEYS: usize = 5;
const NOTHING_WRITTEN: &str = "nothing was written";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct JsonResult {
    #[serde(flatten)]
    undone: Undone,
    dry_run: bool,
    /// The first of the keys that have changed since the plan.
    conflicting_keys: Vec<Name>,
    /// The saved plan, for `--resume` and `--revert`.
    plan_file: Option<String>,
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

    let result = result.map_err(|why| {
        if why.is::<PlanReverted>() && std::env::var_os(FAILURE_CODES_VARIABLE).is_some() {
            let code = TaskFailure::PlanReverted as u8;
            return CommandError { code, why };
        }
        with_exit_code(why)
    });
    match result?.conflicts {
        conflicts @ 1.. if !flags.dry_run => Err(CommandError::new(
            UNDO_HAD_CONFLICTS,
            format!(
                "the undo left out {} that changed after its plan. A new plan would overwrite such keys",
                count(conflicts, "key")
            ),
        )),
        _ => Ok(()),
    }
}

async fn plan_and_apply(command: &Inspect, flags: &UndoFlags) -> anyhow::Result<Undone> {
    let plan = interruptible(find_plan(command, flags)).await;
    let mut plan = plan.context(NOTHING_WRITTEN)?;
    let (to_revision, planned_at) = (plan.to_revision, plan.planned_at);
    let say = |text: &str| {
        if command.json {
            print_note(text);
            return Ok(());
        }
        print(text)
    };
    say(&describe_plan(&plan))?;
    if plan.summary == Summary::default() && plan.written == 0 {
        suggest_prefix(&plan.span);
    }

    let mut summary = plan.summary.clone();
    // Even an empty plan takes its place, or a repeated command would undo later writes.
    let mut saved = flags
        .plan_file
        .as_ref()
        .map(|_| plan.save())
        .transpose()
        .context(NOTHING_WRITTEN)?;
    let written_before = plan.written;
    if summary.writes() > 0 {
        confirm(&mut plan, flags).await.context(NOTHING_WRITTEN)?;
        let path = saved.insert(plan.save().context(NOTHING_WRITTEN)?);
        if flags.dry_run {
            say(&format!(
                "To carry out exactly this plan: {}\n",
                saved_plan_command(command, "resume", path)
            ))?;
        } else {
            let progress = Progress::default();
            let applied = apply(plan, path, &progress).await;
            summary = progress.summary();
            if applied.is_ok() || summary.writes() > 0 {
                let mut text = format!(
                    "Wrote {}.\n{}",
                    count(summary.writes(), "key"),
                    list_keys(&summary, &Action::SKIPS)
                );
                if written_before + summary.writes() > 0 {
                    let _ = writeln!(
                        text,
                        "To revert these writes: {}",
                        saved_plan_command(command, "revert", path)
                    );
                }
                // The keys are written, also if that cannot be printed.
                let _ = say(&text);
            }
            applied.inspect_err(|error| advise_resume(path, error))?;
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
        written_before,
    };
    if command.json {
        let conflicts = summary.of(Action::Conflict).first.iter();
        print_json(&JsonResult {
            undone: undone.clone(),
            dry_run: flags.dry_run,
            conflicting_keys: conflicts.map(|key| Name::new(key)).collect(),
            plan_file: saved.map(|path| path.display().to_string()),
        })?;
    }
    Ok(undone)
}

/// Checks the plan, and asks. A refused plan is saved, so that its values outlast whatever is done about the refusal.
async fn confirm(plan: &mut Plan, flags: &UndoFlags) -> anyhow::Result<()> {
    match interruptible(async { Ok(plan.check().await) }).await? {
        Ok(None) => {}
        Ok(Some(warning)) => note!("Warning: {warning}"),
        Err(error) if flags.dry_run => note!(
            "Warning: this plan cannot be carried out now: {}",
            format_error(&error)
        ),
        Err(error) => {
            advise_resume(&plan.save_until_done()?, &error);
            return Err(error);
        }
    }
    if flags.yes || flags.dry_run {
        return Ok(());
    }
    interruptible(ask(&plan.summary)).await
}

async fn apply(plan: Plan, path: &Path, progress: &Progress) -> anyhow::Result<()> {
    // A command that is killed cannot say this later.
    note!("The plan is saved as {}", path_word(path));
    let writes = count(plan.summary.writes(), "key");
    let written = || format!("{} of {writes}", number(progress.summary().writes()));
    let applied = with_progress(
        || format!("wrote {}", written()),
        interruptible(plan.apply(progress)),
    );
    applied
        .await
        .with_context(|| format!("the undo stopped after {}", written()))
}

fn advise_resume(path: &Path, error: &anyhow::Error) {
    if error.is::<NoRoom>() {
        note!(
            "The saved plan has the values of all keys that it writes. So you may run 'cairn compaction' and 'cairn defrag', if you need no other history."
        );
    }
    note!(
        "To resume the undo, run the same command with --resume {}",
        path_word(path)
    );
}

fn path_word(path: &Path) -> String {
    shell_word(path.as_os_str().as_bytes())
}

fn saved_plan_command(command: &Inspect, flag: &str, path: &Path) -> String {
    format!(
        "cairn undo --{flag} {}{}",
        path_word(path),
        endpoints_flag(command)
    )
}

/// Creates the private folder for plans. By default it outlasts a reboot, if the user has a home.
pub(super) fn plan_folder(source: &SourceFlags) -> anyhow::Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let create = |parent: &Path| {
        let folder = std::path::absolute(parent.join(format!("cairn-plans-{user}")))?;
        let created = fs::create_dir_all(&folder).and_then(|()| tempfile::tempfile_in(&folder));
        created.with_context(|| {
            format!(
                "could not write to {}; choose another --scratch-dir",
                folder.display()
            )
        })?;
        // In a shared folder, another user may have been first.
        ensure!(
            folder.symlink_metadata()?.uid() == user,
            "{} belongs to another user; choose another --scratch-dir",
            folder.display()
        );
        Ok(folder)
    };
    if let Some(scratch) = &source.scratch_dir {
        return create(scratch);
    }

    let variable = |name| {
        env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    // With sudo, the home can be that of another user.
    let home =
        variable("HOME").filter(|home| home.metadata().is_ok_and(|found| found.uid() == user));
    let state = variable("XDG_STATE_HOME").or(home.map(|home| home.join(".local/state")));
    state
        .and_then(|state| create(&state).ok())
        .map_or_else(|| create(&env::temp_dir()), Ok)
}

/// Opens the saved plan that the flags name, or else makes one.
async fn find_plan(command: &Inspect, flags: &UndoFlags) -> anyhow::Result<Plan> {
    // A revert that has stopped is resumed by its own file.
    let (path, inverts) = match (&flags.resume, &flags.revert) {
        (Some(path), reverted) if reverted.as_ref() != Some(path) => (path, false),
        (_, Some(path)) => (path, true),
        _ => match &flags.plan_file {
            Some(path) if path.exists() => (path, false),
            _ => return make_plan(command, flags).await,
        },
    };
    let cluster = Arc::new(connect(command)?);
    let opened = if inverts {
        Plan::revert(path, cluster.clone()).await
    } else {
        Plan::resume(path, cluster.clone()).await
    };
    let mut plan = match opened {
        // Beside --plan-file, --other-history is meant for the source.
        opened if flags.plan_file.is_some() => opened?,
        Err(error) if error.is::<OtherCluster>() && flags.other_history => {
            Plan::transfer(path, cluster, inverts).await?
        }
        Err(error) if error.is::<OtherCluster>() => {
            bail!("{error}. With --other-history, the new plan gets the values of this one")
        }
        opened => opened?,
    };
    ensure!(
        flags.revert.is_none() || plan.is_revert,
        "give either --resume or --revert"
    );

    rerun::check(command, flags, &plan).await?;
    if flags.by_value {
        plan = plan.match_by_value().await?;
    }
    Ok(plan)
}

async fn make_plan(command: &Inspect, flags: &UndoFlags) -> anyhow::Result<Plan> {
    let (request, point) = rerun::Request::new(&command.source, flags)?;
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
        folder: plan_folder(&command.source)?,
        request: serde_json::to_string(&request)?,
    };
    // A cluster that cannot be reached should fail the command before a long replay.
    let cluster = Arc::new(connect(command)?);
    State::at(cluster.clone(), &options.span, None).await?;

    let past = state_at(&open_source(command).await?, &options.span, Some(point)).await?;
    let plan = Plan::new(&past, cluster, &options);
    let mut plan = with_progress(|| "comparing the keys".to_owned(), plan).await?;
    if let Some(path) = &flags.plan_file {
        plan.set_path(std::path::absolute(path)?);
    }
    Ok(plan)
}

async fn ask(summary: &Summary) -> anyhow::Result<()> {
    print_note(&format!("{}? [y/N] ", summary.describe_writes()));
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

fn describe_plan(plan: &Plan) -> String {
    let (to, from, span) = (plan.to_revision, plan.planned_at, describe(&plan.span));
    let mut text = match plan.summary.writes() {
        0 if plan.written > 0 => {
            "Nothing to write: this plan has been carried out. It undoes no later change.\n"
                .to_owned()
        }
        0 if plan.is_revert && plan.summary == Summary::default() => {
            "Nothing to write: that undo has written no key.\n".to_owned()
        }
        0 if plan.summary == Summary::default() => {
            format!(
                "Nothing to write: there is no change to undo in {span}, from revision {to} to {from}.\n"
            )
        }
        0 => format!("Nothing to write: all keys that differ in {span} are skipped.\n"),
        _ if plan.is_revert => format!("Plan: revert the writes of an undo in {span}.\n"),
        _ => format!("Plan: return {span} from revision {from} to revision {to}.\n"),
    };
    if plan.written > 0 {
        let _ = writeln!(text, "  written earlier: {}", count(plan.written, "key"));
    }
    text += &list_keys(&plan.summary, &Action::ALL);
    if plan.summary.of(Action::SkipLeased).count > 0 {
        text += "Keys with a lease belong to running clients. To write them too, see --leases.\n";
    }
    if plan.is_revert && plan.summary.of(Action::Conflict).count > 0 {
        text += "If a later undo and its revert have changed them, add --by-value.\n";
    }
    for warning in plan.warnings() {
        let _ = writeln!(text, "{warning}");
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
