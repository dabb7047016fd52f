//! `cairn du`: which prefixes and keys fill the database.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use inspect::{
    Size, Space, Span,
    text::{escape, number, size},
};
use serde::Serialize;
use serde_json::json;

use super::{
    Name, describe,
    grammar::{DuFlags, Inspect},
    open_source, parse_point, print, print_json, raw_argument, state_at, with_progress,
};
use crate::table;

#[derive(Serialize)]
struct JsonPrefix {
    #[serde(flatten)]
    name: Name,
    depth: usize,
    #[serde(flatten)]
    size: Size,
    exact: bool,
}

#[derive(Serialize)]
struct JsonKey {
    #[serde(flatten)]
    name: Name,
    bytes: u64,
}

pub(super) async fn run(command: &Inspect, flags: &DuFlags) -> anyhow::Result<()> {
    let point = parse_point("at", flags.at.as_ref())?;
    let prefix = raw_argument(&flags.prefix);
    let span = Span::Prefix(prefix.clone());
    let state = state_at(&open_source(command).await?, &span, point).await?;

    let versions = AtomicU64::new(0);
    let progress = || {
        format!(
            "read {} keys and earlier versions",
            number(versions.load(Relaxed))
        )
    };
    let space = Space::measure(&state, &prefix, flags.depth.into(), &versions);
    let space = with_progress(progress, space).await?;

    if command.json {
        print_json(&to_json(&space, flags.limit))?;
    } else if space.total == Size::default() {
        note!(
            "There are no keys in {} at revision {}.",
            describe(&span),
            state.revision
        );
    } else {
        print(&to_tables(&space, flags.limit))?;
    }
    if let Some(problem) = &space.history_problem {
        note!("The history is not measured: {problem}.");
    }
    Ok(())
}

fn to_tables(space: &Space, limit: usize) -> String {
    let to_cells = |name: String, measured: Size, is_exact: bool| {
        let at_least = if is_exact { "" } else { "≥ " };
        let percent = 100.0 * measured.bytes() as f64 / space.total.bytes() as f64;
        let history = match space.history_problem {
            Some(_) => "?".to_owned(),
            None => format!("{at_least}{}", size(measured.history_bytes)),
        };
        [
            format!("{percent:.0}%"),
            format!("{at_least}{}", size(measured.live_bytes)),
            history,
            format!("{at_least}{}", number(measured.keys)),
            name,
        ]
    };
    let whole = match escape(&space.prefix) {
        name if name.is_empty() => "(all keys)".to_owned(),
        name => name,
    };
    let folders = space.tree(limit).into_iter().map(|(depth, folder)| {
        let name = "  ".repeat(depth) + &escape(&folder.prefix);
        to_cells(name, folder.size, folder.is_exact)
    });
    let rows = [to_cells(whole, space.total, true)]
        .into_iter()
        .chain(folders);
    let mut text = table::format_numbers(["SHARE", "LIVE", "HISTORY", "KEYS", "PREFIX"], rows);
    if space.folders.len() > limit || space.omits_folders {
        text += "Smaller prefixes are not shown: name one, or raise --limit.\n";
    }

    if !space.largest_keys.is_empty() {
        let keys = space
            .largest_keys
            .iter()
            .map(|key| [size(key.bytes), escape(&key.key)]);
        text += &format!(
            "\n{}",
            table::format_numbers(["SIZE", "LARGEST KEYS"], keys)
        );
    }
    text
}

fn to_json(space: &Space, limit: usize) -> impl Serialize {
    let prefixes = space
        .tree(limit)
        .into_iter()
        .map(|(depth, folder)| JsonPrefix {
            name: Name::new(&folder.prefix),
            depth,
            size: folder.size,
            exact: folder.is_exact,
        });
    let keys = space.largest_keys.iter().map(|key| JsonKey {
        name: Name::new(&key.key),
        bytes: key.bytes,
    });
    json!({
        "revision": space.revision,
        "total": space.total,
        "historyMeasured": space.history_problem.is_none(),
        "prefixes": prefixes.collect::<Vec<_>>(),
        "largestKeys": keys.collect::<Vec<_>>(),
    })
}
