//! `cairn ls`: one level of the key tree.

use inspect::{
    Level, Row, Span,
    text::{escape, number, size},
};
use serde::Serialize;
use serde_json::json;

use super::{
    Name, describe,
    grammar::{Inspect, LsFlags},
    open_source, parse_point, print, print_json, raw_argument, shell_word, state_at,
};
use crate::table;

#[derive(Serialize)]
#[serde(
    tag = "type",
    rename_all = "camelCase",
    rename_all_fields = "camelCase"
)]
enum JsonRow {
    Prefix {
        #[serde(flatten)]
        name: Name,
        keys: u64,
    },
    Key {
        #[serde(flatten)]
        name: Name,
        value_bytes: usize,
        mod_revision: i64,
        version: i64,
        lease: Option<String>,
    },
}

pub(super) async fn run(command: &Inspect, flags: &LsFlags) -> anyhow::Result<()> {
    let point = parse_point("at", flags.at.as_ref())?;
    let prefix = raw_argument(&flags.prefix);
    let span = Span::Prefix(prefix.clone());
    let state = state_at(&open_source(command).await?, &span, point).await?;
    let after = flags.after.as_deref().map(raw_argument);
    let after = after.as_deref();
    let level = Level::read(&state, &prefix, after, flags.limit as usize).await?;

    if command.json {
        let rows: Vec<_> = level.rows.iter().map(to_json).collect();
        return print_json(
            &json!({ "revision": state.revision, "rows": rows, "more": level.has_more }),
        );
    }
    let Some(last) = level.rows.last() else {
        note!(
            "There are no keys in {} at revision {}.",
            describe(&span),
            state.revision
        );
        return Ok(());
    };
    let headings = ["KEYS", "SIZE", "REVISION", "LEASE", "NAME"];
    print(&table::format_numbers(
        headings,
        level.rows.iter().map(to_cells),
    ))?;
    if level.has_more {
        note!(
            "More rows follow. Continue with --after {}",
            shell_word(last.name())
        );
    }
    Ok(())
}

/// A lease ID as etcdctl prints it.
fn format_lease(lease: i64) -> Option<String> {
    (lease != 0).then(|| format!("{lease:016x}"))
}

fn to_cells(row: &Row) -> [String; 5] {
    let none = || "-".to_owned();
    match row {
        Row::Folder { prefix, keys } => [number(*keys), none(), none(), none(), escape(prefix)],
        Row::Key { kv, value_bytes } => [
            none(),
            size(*value_bytes as u64),
            kv.mod_revision.to_string(),
            format_lease(kv.lease).unwrap_or_else(none),
            escape(&kv.key),
        ],
    }
}

fn to_json(row: &Row) -> JsonRow {
    let name = Name::new(row.name());
    match row {
        Row::Folder { keys, .. } => JsonRow::Prefix { name, keys: *keys },
        Row::Key { kv, value_bytes } => JsonRow::Key {
            name,
            value_bytes: *value_bytes,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: format_lease(kv.lease),
        },
    }
}
