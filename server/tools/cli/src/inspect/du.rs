//! `cairn du`: which prefixes and keys fill the database.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use inspect::{
    Part, Size, Space, Span,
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
    /// Its keys outside of the prefixes that follow one level below it, if there are such prefixes.
    #[serde(skip_serializing_if = "Option::is_none")]
    rest: Option<Size>,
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
    let space = Space::measure(&state, &prefix, &versions);
    let space = with_progress(progress, space).await?;
    let whole = space.divide(&prefix, flags.depth.into(), flags.limit);

    if command.json {
        print_json(&to_json(&space, &whole))?;
    } else if space.total == Size::default() {
        note!(
            "There are no keys in {} at revision {}.",
            describe(&span),
            state.revision
        );
    } else {
        print(&to_tables(&space, &whole, flags.depth > 0))?;
    }
    if let Some(problem) = &space.history_problem {
        note!("The history is not measured: {problem}.");
    }
    Ok(())
}

/// Adds the row of `part`, those of its parts, and one for its other keys.
fn add_rows(
    rows: &mut Vec<[String; 5]>,
    space: &Space,
    part: &Part,
    depth: usize,
    has_levels: bool,
) {
    let to_cells = |name: &str, depth, measured: Size, bound: &str| {
        let percent = 100.0 * measured.bytes() as f64 / space.total.bytes() as f64;
        let history = match space.history_problem {
            Some(_) => "?".to_owned(),
            None => format!("{bound}{}", size(measured.history_bytes)),
        };
        [
            format!("{percent:.0}%"),
            format!("{bound}{}", size(measured.live_bytes)),
            history,
            format!("{bound}{}", number(measured.keys)),
            "  ".repeat(depth) + name,
        ]
    };
    let name = match escape(&part.prefix) {
        name if name.is_empty() => "(all keys)".to_owned(),
        // Without its last space, the prefix would have more keys.
        name => (name.strip_suffix(' ')).map_or(name.clone(), |start| format!(r"{start}\x20")),
    };
    let at_least = if part.is_exact { "" } else { "≥ " };
    rows.push(to_cells(&name, depth, part.size, at_least));

    for inner in &part.parts {
        add_rows(rows, space, inner, depth + 1, has_levels);
    }
    let has_rest_row = !part.parts.is_empty() || (depth == 0 && has_levels && part.size.keys > 1);
    if has_rest_row && part.rest() != Size::default() {
        let bound = if part.is_rest_exact() { "" } else { "~ " };
        rows.push(to_cells("(other keys)", depth + 1, part.rest(), bound));
    }
}

fn to_tables(space: &Space, whole: &Part, has_levels: bool) -> String {
    let mut rows = Vec::new();
    add_rows(&mut rows, space, whole, 0, has_levels);
    let headings = ["SHARE", "LIVE", "HISTORY", "KEYS", "PREFIX"];
    let mut text = table::format_numbers(headings, rows.into_iter());
    let parts = whole.flatten();
    if parts.iter().any(|(_, part)| part.has_more) {
        text += "Smaller prefixes are not shown: name one, or raise --limit.\n";
    }
    if parts.iter().any(|(_, part)| part.prefix.contains(&0)) {
        text += "A shell cuts an argument at \\x00. Open such a prefix in 'cairn ui'.\n";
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

fn to_json(space: &Space, whole: &Part) -> impl Serialize {
    let parts = whole.flatten().into_iter().skip(1);
    let prefixes = parts.map(|(depth, part)| JsonPrefix {
        name: Name::new(&part.prefix),
        depth,
        size: part.size,
        exact: part.is_exact,
        rest: (!part.parts.is_empty()).then(|| part.rest()),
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
        "rest": whole.rest(),
        "largestKeys": keys.collect::<Vec<_>>(),
    })
}
