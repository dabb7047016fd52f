//! `cairn usage`: what each client and prefix uses of the members, beside its limits.

use std::{
    collections::HashMap,
    fmt::Write as _,
    io::{self, Write as _},
    process::ExitCode,
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use client::Members;
use config::Client;
use futures::future::join_all;
use process::{
    command::{self, FAILED},
    format_error,
};
use proto::cairnpb::{Account, UsageResponse};
use serde_json::{Value, json};

/// Rates are measured over this time.
const INTERVAL: Duration = Duration::from_secs(1);
/// The heading of each column, its field, and the limit that it is compared with.
const COLUMNS: [(&str, &str, &str); 10] = [
    ("KIND", "kind", ""),
    ("NAME", "name", ""),
    ("REQUESTS/S", "requestsPerSecond", "requestsPerSecond"),
    ("BYTES/S", "bytesPerSecond", "bytesPerSecond"),
    ("RUNNING", "running", "concurrentRequests"),
    ("WATCHES", "watches", "watches"),
    ("LEASES", "leases", "leases"),
    ("STORED", "storedBytes", "storedBytes"),
    ("DELAYED", "delayed", ""),
    ("REFUSED", "refused", ""),
];

/// Prints the usage of each endpoint. Exits with 1 if one of them fails.
pub fn start(client: &Client, json: bool) -> ExitCode {
    let measured = command::block_on(async {
        let members = Members::new(client)?;
        let endpoints = client.endpoints.iter();
        Ok(join_all(endpoints.map(|endpoint| measure(&members, endpoint))).await)
    });

    let (mut reports, mut code) = (Vec::new(), ExitCode::SUCCESS);
    for report in measured.unwrap_or_else(|error| vec![Err(error)]) {
        match report {
            Ok(report) => reports.push(report),
            Err(error) => {
                eprintln!("Error: {}", format_error(&error));
                code = ExitCode::from(FAILED);
            }
        }
    }
    let text = if json {
        format!("{}\n", Value::from(reports))
    } else {
        reports.iter().map(to_table).collect::<Vec<_>>().join("\n")
    };
    // A reader such as `head` may have closed the pipe.
    let _ = io::stdout().write_all(text.as_bytes());
    code
}

async fn measure(members: &Members, endpoint: &str) -> anyhow::Result<Value> {
    let before = members.usage(endpoint).await?;
    let began = Instant::now();
    tokio::time::sleep(INTERVAL).await;
    let after = members.usage(endpoint).await?;
    Ok(to_report(endpoint, &before, &after, began.elapsed()))
}

/// The accounts, those with the most requests in the interval first.
fn to_report(
    endpoint: &str,
    before: &UsageResponse,
    after: &UsageResponse,
    took: Duration,
) -> Value {
    let earlier = before.accounts.iter();
    let earlier: HashMap<_, _> = earlier.map(|of| ((&of.kind, &of.name), of)).collect();
    let to_row = |of: &Account| {
        let rate = |total: fn(&Account) -> u64| {
            let earlier = earlier.get(&(&of.kind, &of.name)).map_or(0, |of| total(of));
            (total(of).saturating_sub(earlier) as f64 / took.as_secs_f64()).round() as u64
        };
        json!({
            "kind": of.kind,
            "name": of.name,
            "requestsPerSecond": rate(|of| of.requests),
            "bytesPerSecond": rate(|of| of.bytes),
            "requests": of.requests,
            "delayed": of.delayed,
            "refused": of.refused,
            "bytes": of.bytes,
            "running": of.running,
            "watches": of.watches,
            "leases": of.leases,
            "storedBytes": of.stored_bytes,
            "limits": of.limits,
        })
    };
    let mut rows: Vec<Value> = after.accounts.iter().map(to_row).collect();
    rows.sort_by_key(|row| std::cmp::Reverse(row["requestsPerSecond"].as_u64()));
    json!({"endpoint": endpoint, "accounts": rows, "omitted": after.omitted})
}

fn to_cell(account: &Value, field: &str, limit: &str) -> String {
    let show = |value: &Value| match (value.as_f64(), value.as_str()) {
        (Some(bytes), _) if field.to_lowercase().contains("bytes") => {
            ByteSize(bytes as u64).to_string()
        }
        (Some(number), _) => number.to_string(),
        // Clients choose their names, and a terminal obeys control characters.
        (_, Some(text)) => text.escape_debug().to_string(),
        _ => "-".to_owned(),
    };
    match account["limits"].get(limit) {
        Some(limit) => format!("{} of {}", show(&account[field]), show(limit)),
        None => show(&account[field]),
    }
}

fn to_table(report: &Value) -> String {
    let accounts = report["accounts"].as_array().into_iter().flatten();
    let rows = accounts.map(|of| COLUMNS.map(|(_, field, limit)| to_cell(of, field, limit)));
    let heading = COLUMNS.map(|(heading, ..)| heading.to_owned());
    let rows: Vec<_> = std::iter::once(heading).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: [usize; COLUMNS.len()] = std::array::from_fn(|at| width(at).unwrap_or_default());
    let mut text = format!("{}\n", report["endpoint"].as_str().unwrap_or_default());
    for row in &rows {
        let cells = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}   "));
        let _ = writeln!(text, "{}", cells.collect::<String>().trim_end());
    }
    if report["omitted"] != 0 {
        let _ = writeln!(
            text,
            "and {} accounts with fewer requests",
            report["omitted"]
        );
    }
    text
}
