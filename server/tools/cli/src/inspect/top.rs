//! `cairn top`: live rates by client and by prefix.

use std::io::{self, IsTerminal};

use client::Members;
use inspect::{
    Rate, Traffic,
    text::{escape, rate, size},
};
use process::command::wait_for_signal;
use proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use serde_json::{Value, json};

use super::{
    Name, connect,
    grammar::{Inspect, TopFlags},
    print, print_json, raw_argument,
};
use crate::table;

/// Moves to the top of a terminal, and erases it.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
const HEADINGS: [&str; 8] = [
    "WRITES/S",
    "WRITTEN/S",
    "READS/S",
    "READ/S",
    "FAILED/S",
    "CLIENT",
    "ADDRESS",
    "PREFIX",
];

pub(super) async fn run(command: &Inspect, flags: &TopFlags) -> anyhow::Result<()> {
    tokio::select! {
        result = print_samples(command, flags) => result,
        signal = wait_for_signal() => signal,
    }
}

async fn print_samples(command: &Inspect, flags: &TopFlags) -> anyhow::Result<()> {
    let cluster = connect(command)?;
    let members = Members::new(&command.client)?.with_discovery(flags.cluster);
    let prefix = raw_argument(&flags.prefix);
    let is_live = flags.count.is_none() && !command.json && io::stdout().is_terminal();

    // A member counts only the calls that it serves.
    let list = cluster.call(MemberListRequest::default(), |channel, request| async {
        ClusterClient::new(channel).member_list(request).await
    });
    let member_count = list.await.map_or(0, |list| list.members.len());
    let has_uncounted_members = !flags.cluster && member_count > members.configured().len();

    for _ in 0..flags.count.unwrap_or(if is_live { u64::MAX } else { 1 }) {
        let mut traffic =
            Traffic::sample(&members, &cluster, &prefix, flags.depth, flags.interval).await?;
        if has_uncounted_members && traffic.knows_clients {
            let note = format!(
                "The cluster has {member_count} members. Count at all of them with --cluster."
            );
            traffic.notes.push(note);
        }
        let omitted = traffic.rates.len().saturating_sub(flags.limit);
        traffic.rates.truncate(flags.limit);

        if command.json {
            let rates: Vec<_> = traffic.rates.iter().map(to_json).collect();
            print_json(&json!({ "rates": rates, "omitted": omitted, "notes": traffic.notes }))?;
            continue;
        }
        let start = if is_live { CLEAR_SCREEN } else { "" };
        let rows = traffic
            .rates
            .iter()
            .map(|row| to_cells(row, traffic.knows_clients));
        print(&format!(
            "{start}{}",
            table::format_aligned(HEADINGS, 5, rows)
        ))?;
        if traffic.rates.is_empty() && omitted == 0 {
            note!("No calls in {:?}.", flags.interval);
        } else if omitted > 0 {
            note!("{omitted} rows with less load are not shown.");
        }
        for note in &traffic.notes {
            note!("{}", escape(note.as_bytes()));
        }
    }
    Ok(())
}

fn to_cells(row: &Rate, knows_clients: bool) -> [String; HEADINGS.len()] {
    let if_known = |cell: String| if knows_clients { cell } else { "?".to_owned() };
    [
        rate(row.writes),
        size(row.written_bytes as u64),
        if_known(rate(row.reads)),
        if_known(size(row.read_bytes as u64)),
        if_known(rate(row.failures)),
        if_known(escape(row.client.as_bytes())),
        if_known(escape(row.address.as_bytes())),
        row.prefix_text(),
    ]
}

fn to_json(row: &Rate) -> Value {
    json!({
        "client": row.client,
        "address": row.address,
        "prefix": row.prefix.as_deref().map(Name::new),
        "writesPerSecond": row.writes,
        "writtenBytesPerSecond": row.written_bytes,
        "readsPerSecond": row.reads,
        "readBytesPerSecond": row.read_bytes,
        "failuresPerSecond": row.failures,
    })
}
