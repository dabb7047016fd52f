//! `cairn diff`: the keys that differ between two points.

use std::sync::Arc;

use inspect::{
    ChangeKind, Difference, Differences, State,
    text::{count, escape},
    value::{self, Secrets},
};
use serde::Serialize;

use super::{
    Name, connect, describe,
    grammar::{DiffFlags, Inspect},
    open_source, parse_point, print, print_json, print_patch, state_at, suggest_prefix, to_span,
};

#[derive(Serialize)]
struct JsonDifference {
    #[serde(flatten)]
    name: Name,
    change: ChangeKind,
    before: Option<value::Json>,
    after: Option<value::Json>,
}

pub(super) async fn run(command: &Inspect, flags: &DiffFlags) -> anyhow::Result<()> {
    let span = to_span(&flags.keys);
    let from = parse_point("from", flags.from.as_ref())?;
    let to = parse_point("to", flags.to.as_ref())?;
    let source = open_source(command).await?;
    let before = state_at(&source, &span, from).await?;
    let after = match to {
        Some(_) => state_at(&source, &span, to).await?,
        None => State::at(Arc::new(connect(command)?), &span, None).await?,
    };

    let mut keys = 0;
    let mut differences = Differences::between(&before, &after, &span);
    while let Some(difference) = differences.next().await? {
        keys += 1;
        print_difference(&difference, flags, command.json)?;
    }
    let found = match keys {
        0 => "no differences".to_owned(),
        _ => format!("differences in {}", count(keys, "key")),
    };
    let (from, to) = (before.revision, after.revision);
    note!(
        "Found {found} in {}, from revision {from} to {to}.",
        describe(&span)
    );
    if keys == 0 {
        suggest_prefix(&span);
    }
    Ok(())
}

fn print_difference(difference: &Difference, flags: &DiffFlags, json: bool) -> anyhow::Result<()> {
    let key = &difference.key;
    let secrets = Secrets::shown_if(flags.show_secrets);
    if json {
        let values = difference
            .values()
            .map(|value| value.filter(|_| !flags.keys_only));
        let [before, after] = values.map(|value| Some(value::Json::new(key, value?, secrets)));
        return print_json(&JsonDifference {
            name: Name::new(key),
            change: difference.kind(),
            before,
            after,
        });
    }

    print(&format!(
        "{:7}   {}\n",
        difference.kind().name(),
        escape(key)
    ))?;
    if flags.keys_only {
        return Ok(());
    }
    match difference.values() {
        [before, after] if before == after => print("    (only its lease differs)\n"),
        values => print_patch(&value::patch(key, values, secrets)),
    }
}
