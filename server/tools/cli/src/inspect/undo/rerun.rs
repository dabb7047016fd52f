//! Whether a command means the saved plan that it names. The flags of the first command may stay, but they cannot change
//! its plan. So a command that means something else must fail, and not report the work of that plan as its own.

use std::{fs::File, io, path::Path};

use anyhow::{Context, Result, bail, ensure};
use archiver::SourceFlags;
use inspect::{
    Point,
    text::escape,
    undo::{Action, Plan},
};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::inspect::{
    describe,
    grammar::{Inspect, LeasedKeys, UndoFlags},
    open_source, state_at, to_span,
};

/// The flags that decide a plan, beyond those that each plan records. Plans store this as JSON.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Request {
    /// What `--to` meant at that time.
    point: String,
    /// If `--to` is a time ago: how long, in milliseconds.
    age: Option<i64>,
    /// The flags that name the snapshot or the archive; empty for the cluster.
    source: String,
    /// It identifies a snapshot, whose path a newer one may take.
    snapshot_checksum: Option<u32>,
    leases: String,
    planned_at: Option<i64>,
}

impl Request {
    /// Also returns the point in `--to`.
    pub fn new(source: &SourceFlags, flags: &UndoFlags) -> Result<(Self, Point)> {
        let parse = |now| Point::parse(flags.to.as_deref().unwrap_or("newest"), now);
        let now = Timestamp::now();
        let point = parse(now).context("--to")?;
        // Only a time ago depends on the clock.
        let age = match point {
            Point::Time(time) if parse(now - SignedDuration::from_secs(1))? != point => {
                Some(now.duration_since(time).as_millis() as i64)
            }
            _ => None,
        };
        let leases = match flags.leases {
            LeasedKeys::Skip => "skip",
            LeasedKeys::Attach => "attach",
            LeasedKeys::Detach => "detach",
        };
        let request = Self {
            point: point.to_string(),
            age,
            source: name_source(source)?,
            snapshot_checksum: source.snapshot.as_deref().and_then(checksum),
            leases: leases.to_owned(),
            planned_at: flags.planned_at,
        };
        Ok((request, point))
    }

    fn has_source_of(&self, saved: &Self) -> bool {
        match (self.snapshot_checksum, saved.snapshot_checksum) {
            (Some(given), Some(saved)) => given == saved,
            // A resume needs no snapshot, so that may be gone.
            _ => self.source == saved.source,
        }
    }

    fn has_point_of(&self, saved: &Self) -> bool {
        self.age == saved.age && (self.age.is_some() || self.point == saved.point)
    }
}

fn name_source(source: &SourceFlags) -> io::Result<String> {
    let absolute = |path: &Path| {
        std::path::absolute(path)
            .map(|path| escape(path.components().as_path().as_os_str().as_encoded_bytes()))
    };
    let mut name = match (&source.snapshot, &source.archive) {
        (Some(path), _) => format!("--snapshot {}", absolute(path)?),
        (_, Some(url)) if url.contains("://") => format!("--archive {}", url.trim_end_matches('/')),
        (_, Some(path)) => format!("--archive {}", absolute(path.as_ref())?),
        _ => String::new(),
    };
    if let Some(history) = &source.history {
        name += &format!(" --history {history}");
    }
    Ok(name)
}

/// `None` unless the path is a readable file. A pipe can be read only once.
fn checksum(path: &Path) -> Option<u32> {
    let mut file = path.is_file().then(|| File::open(path).ok())??;
    let mut writer = crc32c::Crc32cWriter::new(io::sink());
    io::copy(&mut file, &mut writer).ok()?;
    Some(writer.crc32c())
}

/// Fails unless the flags mean `plan`. Beside `--resume` and `--revert`, any of them may be left out.
pub(super) async fn check(command: &Inspect, flags: &UndoFlags, plan: &Plan) -> Result<()> {
    let advice = match flags.plan_file {
        Some(_) => {
            "For a new undo, give another --plan-file. To continue the saved one, give only --resume FILE"
        }
        None => "Leave out that flag, or make a new plan",
    };
    let compared = compare(command, flags, plan).await;
    compared.or_else(|why| bail!("{why:#}. {advice}"))?;
    if flags.to.is_some() {
        note!("This is the saved plan. No flag changes its point or its keys.");
    }
    Ok(())
}

async fn compare(command: &Inspect, flags: &UndoFlags, plan: &Plan) -> Result<()> {
    let is_repeated = flags.plan_file.is_some();
    let has_keys = flags.keys.key.is_some() || flags.keys.prefix.is_some();
    ensure!(
        !has_keys || to_span(&flags.keys) == plan.span,
        "the saved plan is for {}",
        describe(&plan.span)
    );
    ensure!(
        !is_repeated || !plan.is_revert,
        "the saved plan reverts an undo"
    );
    ensure!(
        !is_repeated || flags.only_missing || !plan.only_missing(),
        "the saved plan was made with --only-missing"
    );
    let only_recreates = plan.summary.writes() == plan.summary.of(Action::Recreate).count;
    ensure!(
        !flags.only_missing || only_recreates,
        "the saved plan also changes or deletes keys, which --only-missing forbids"
    );
    ensure!(
        flags.leases != LeasedKeys::Detach || plan.summary.of(Action::SkipLeased).count == 0,
        "the saved plan skips keys with a lease, which --leases detach would write"
    );

    let (given, point) = Request::new(&command.source, flags)?;
    if plan.is_revert {
        return Ok(());
    }
    if let Point::Revision(revision) = point {
        ensure!(
            revision == plan.to_revision,
            "the saved plan returns to revision {}",
            plan.to_revision
        );
    }
    let mut is_moving = given.age.is_some() || point == Point::Newest;
    if plan.request().is_empty() {
        is_moving &= given.snapshot_checksum.is_none();
        compare_without_request(command, flags, plan, (!is_moving).then_some(point)).await?;
    } else {
        let saved: Request = serde_json::from_str(plan.request())?;
        compare_requests(flags, plan, &given, &saved)?;
        let has_point = is_repeated || flags.to.is_some();
        ensure!(
            !has_point || matches!(point, Point::Revision(_)) || given.has_point_of(&saved),
            "the saved plan returns to {} (revision {}), and --to names another point",
            saved.point,
            plan.to_revision
        );
        is_moving &= saved.snapshot_checksum.is_none();
    }

    // The same words now mean a later point. Only unchanged keys show that no second accident has happened.
    if is_repeated && is_moving && plan.summary.writes() == 0 {
        ensure!(
            !plan.has_later_changes().await?,
            "the saved plan has returned {} to revision {}, and keys have changed since. The same flags now mean a later \
             point",
            describe(&plan.span),
            plan.to_revision
        );
    }
    Ok(())
}

fn compare_requests(
    flags: &UndoFlags,
    plan: &Plan,
    given: &Request,
    saved: &Request,
) -> Result<()> {
    let is_repeated = flags.plan_file.is_some();
    if (is_repeated || !given.source.is_empty()) && !given.has_source_of(saved) {
        match &saved.source[..] {
            "" => bail!("the saved plan was made without --snapshot and --archive"),
            same if same == given.source => {
                bail!("the saved plan was made from another snapshot at that path")
            }
            other => bail!("the saved plan was made with {other}"),
        }
    }
    ensure!(
        !flags.only_missing || plan.only_missing(),
        "the saved plan was made without --only-missing"
    );
    ensure!(
        given.leases == saved.leases || (!is_repeated && flags.leases == LeasedKeys::Skip),
        "the saved plan was made with --leases {}",
        saved.leases
    );
    if (is_repeated || given.planned_at.is_some()) && given.planned_at != saved.planned_at {
        match saved.planned_at {
            Some(revision) => bail!("the saved plan was made with --planned-at {revision}"),
            None => bail!("the saved plan was made without --planned-at"),
        }
    }
    Ok(())
}

/// Plans of the console and of 0.2 record only revisions. The source shows whether another kind of point is the same.
async fn compare_without_request(
    command: &Inspect,
    flags: &UndoFlags,
    plan: &Plan,
    fixed_point: Option<Point>,
) -> Result<()> {
    ensure!(
        flags
            .planned_at
            .is_none_or(|given| given == plan.planned_at),
        "the saved plan was made at revision {}, not at --planned-at",
        plan.planned_at
    );
    if let Some(Point::Time(_) | Point::Index(_) | Point::Newest) = fixed_point {
        let found = async { state_at(&open_source(command).await?, &plan.span, fixed_point).await };
        let found = found
            .await
            .context("could not compare --to with the saved plan")?;
        ensure!(
            found.revision == plan.to_revision,
            "the saved plan returns to revision {}, and these flags name revision {}",
            plan.to_revision,
            found.revision
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn request(to: &str) -> Request {
        let parser = UndoFlags::augment_args(Command::new("undo"));
        let flags = UndoFlags::from_arg_matches(&parser.get_matches_from(["undo", "--to", to]));
        let (request, _) = Request::new(&SourceFlags::default(), &flags.unwrap()).unwrap();
        request
    }

    #[test]
    fn points_are_compared_by_their_meaning() {
        for (saved, given, is_same) in [
            ("2026-12-24T18:00:00Z", "2026-12-24T19:00+01:00", true),
            ("2026-12-24T18:00:00Z", "@1798135200", true),
            ("2026-12-24T18:00:00Z", "2026-12-24T18:00:01Z", false),
            ("1h", "60m", true),
            ("1h", "2h", false),
            ("1h", "newest", false),
            ("index=3", "index=4", false),
        ] {
            let mut saved = request(saved);
            // A time ago has meant another time when the plan was made.
            if saved.age.is_some() {
                saved.point = "2020-01-01T00:00:00.000Z".to_owned();
            }
            assert_eq!(request(given).has_point_of(&saved), is_same, "{given}");
        }
    }
}
