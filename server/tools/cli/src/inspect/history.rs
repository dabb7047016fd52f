//! `cairn history`: the changes of a key or a prefix, the oldest first.

use inspect::{
    Change, ChangeKind, Newest, Point, Query, Source,
    text::{count, escape},
    value::{self, Secrets},
};
use jiff::Timestamp;
use serde::Serialize;

use super::{
    Name, describe,
    grammar::{HistoryFlags, Inspect},
    lost_writes, parse_point, print, print_json, print_patch, source_flags, suggest_prefix,
    to_span, undo_command,
};
use crate::table;

/// The table shows this many changes of one revision, such as the deletion of a prefix. The others are counted.
const ROWS_PER_REVISION: u64 = 5;

#[derive(Serialize)]
struct JsonChange {
    revision: i64,
    #[serde(flatten)]
    name: Name,
    change: ChangeKind,
    time: Option<Timestamp>,
    user: Option<String>,
    before: Option<value::Json>,
    after: Option<value::Json>,
}

pub(super) async fn run(command: &Inspect, flags: &HistoryFlags) -> anyhow::Result<()> {
    let query = Query {
        span: to_span(&flags.keys),
        after: parse_point("from", flags.from.as_ref())?,
        up_to: parse_point("to", flags.to.as_ref())?.unwrap_or(Point::Newest),
    };
    let source = match archiver::open_source(&command.source).await? {
        Some(source) => source,
        None => lost_writes::open_cluster(command, query.after).await?,
    };
    let mut printer = Printer {
        flags,
        json: command.json,
        knows_times: matches!(source, Source::Archive(_)),
        first_revision: None,
        revision: None,
        changes_of_revision: 0,
    };

    let mut newest = flags.limit.map(|limit| Newest::new(limit as usize));
    let mut visit = |change: Change| {
        match &mut newest {
            _ if flags.deleted && change.after.is_some() => {}
            Some(newest) => newest.push(change),
            None => printer.print(change)?,
        }
        Ok(())
    };
    let coverage = source.changes(&query, &mut visit).await?;
    if let Some(newest) = newest {
        if newest.omitted > 0 {
            note!("Not shown: {}.", count(newest.omitted, "earlier change"));
        }
        if let Some(split) = newest
            .changes
            .front()
            .filter(|oldest| Some(oldest.revision) == newest.omitted_revision)
        {
            note!(
                "Some of them belong to revision {}. Raise --limit to see all of it.",
                split.revision
            );
        }
        newest
            .changes
            .into_iter()
            .try_for_each(|change| printer.print(change))?;
    }
    printer.end_revision()?;

    match printer.revision {
        None => {
            let changes = if flags.deleted {
                "deletions"
            } else {
                "changes"
            };
            let (first, last) = (coverage.first_revision, coverage.last_revision);
            let span = describe(&query.span);
            note!(
                "Found no {changes} in {span}, from revision {} to {last}.",
                first.min(last)
            );
            suggest_prefix(&query.span);
        }
        Some(last) if flags.deleted => {
            let flags = format!(" --only-missing{}", source_flags(&command.source));
            let undo = |deletion: i64| undo_command(command, &query.span, deletion - 1, &flags);
            // A script deletes key by key. And a lease that ends after an accident is the last deletion.
            if let Some(first) = printer.first_revision.filter(|first| *first != last) {
                note!(
                    "To recreate the keys that existed before the first of these deletions: {}",
                    undo(first)
                );
            }
            note!(
                "To recreate the keys that existed before the last deletion: {}",
                undo(last)
            );
        }
        Some(_) => {}
    }
    for note in coverage.notes {
        note!("{note}");
    }
    Ok(())
}

struct Printer<'a> {
    flags: &'a HistoryFlags,
    json: bool,
    knows_times: bool,
    first_revision: Option<i64>,
    /// The revision of the last change.
    revision: Option<i64>,
    changes_of_revision: u64,
}

impl Printer<'_> {
    fn print(&mut self, change: Change) -> anyhow::Result<()> {
        let secrets = Secrets::shown_if(self.flags.show_secrets);
        if self.revision.is_none() && !self.json {
            self.print_row(["REVISION", "TIME", "USER", "CHANGE", "KEY", "VALUE"])?;
        }
        self.first_revision.get_or_insert(change.revision);
        if self.revision.replace(change.revision) != Some(change.revision) {
            self.end_revision()?;
        }
        self.changes_of_revision += 1;

        let values = [change.before.as_deref(), change.after.as_deref()];
        if self.json {
            let [before, after] =
                values.map(|value| Some(value::Json::new(&change.key, value?, secrets)));
            return print_json(&JsonChange {
                revision: change.revision,
                name: Name::new(&change.key),
                change: change.kind,
                time: change.time,
                user: change.user,
                before,
                after,
            });
        }
        if self.hidden_changes() > 0 {
            return Ok(());
        }

        let time = change.time.map(|time| format!("{time:.3}"));
        let user = change.user.as_ref().map(|user| escape(user.as_bytes()));
        let preview = values[1].filter(|_| !self.flags.patch);
        self.print_row([
            &change.revision.to_string(),
            time.as_deref().unwrap_or("-"),
            user.as_deref().unwrap_or("-"),
            change.kind.name(),
            &escape(&change.key),
            &preview.map_or(String::new(), |value| value::preview(&change.key, value)),
        ])?;
        if self.flags.patch {
            print_patch(&value::patch(&change.key, values, secrets))?;
        }
        Ok(())
    }

    /// The columns have fixed widths, because rows are printed as they are found.
    fn print_row(
        &self,
        [revision, time, user, change, key, value]: [&str; 6],
    ) -> anyhow::Result<()> {
        let origin = if self.knows_times {
            format!("{time:24}   {}   ", table::pad(user, 8))
        } else {
            String::new()
        };
        let key = table::pad(key, 32);
        let line = format!("{revision:>8}   {origin}{change:7}   {key}   {value}");
        print(&format!("{}\n", line.trim_end()))
    }

    fn hidden_changes(&self) -> u64 {
        if self.json || self.flags.patch {
            return 0;
        }
        self.changes_of_revision.saturating_sub(ROWS_PER_REVISION)
    }

    fn end_revision(&mut self) -> anyhow::Result<()> {
        if let hidden @ 1.. = self.hidden_changes() {
            print(&format!(
                "{:11}… and {} in this revision\n",
                "",
                count(hidden, "more key")
            ))?;
        }
        self.changes_of_revision = 0;
        Ok(())
    }
}
