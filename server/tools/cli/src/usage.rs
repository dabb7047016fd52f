//! `cairn usage`: shows for each member what each client and key prefix uses, next to its limits.

pub(crate) mod grammar;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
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
use serde::Serialize;

use crate::table;

/// Rates are measured over this time.
const INTERVAL: Duration = Duration::from_secs(1);
/// The headings of the table, in the order of [`Row::to_cells`].
const HEADINGS: [&str; 10] = [
    "KIND",
    "NAME",
    "REQUESTS/S",
    "BYTES/S",
    "RUNNING",
    "WATCHES",
    "LEASES",
    "STORED",
    "DELAYED",
    "REFUSED",
];

/// The usage of one member. The JSON output has the fields in this order, which is alphabetical.
#[derive(Serialize)]
struct Report {
    accounts: Vec<Row>,
    endpoint: String,
    /// The number of accounts that the member left out.
    omitted: u64,
}

/// The usage of one client or prefix, with its rates. The fields are in alphabetical order, for the JSON output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    bytes: u64,
    bytes_per_second: u64,
    delayed: u64,
    kind: String,
    leases: u64,
    /// The configured limits, by their names in the limits file.
    limits: BTreeMap<String, f64>,
    name: String,
    refused: u64,
    requests: u64,
    requests_per_second: u64,
    running: u64,
    /// `None` if the stored bytes of this account are not counted.
    stored_bytes: Option<u64>,
    watches: u64,
}

/// Prints the usage of each endpoint. Exits with 1 if one of them fails.
pub fn start(client: &Client, as_json: bool) -> ExitCode {
    let measured = command::block_on(async {
        let members = Members::new(client)?;
        let endpoints = client.endpoints.iter();
        Ok(join_all(endpoints.map(|endpoint| measure(&members, endpoint))).await)
    });

    let mut reports = Vec::new();
    let mut exit_code = ExitCode::SUCCESS;
    for report in measured.unwrap_or_else(|error| vec![Err(error)]) {
        match report {
            Ok(report) => reports.push(report),
            Err(error) => {
                eprintln!("Error: {}", format_error(&error));
                exit_code = ExitCode::from(FAILED);
            }
        }
    }

    let text = if as_json {
        // Numbers and strings always serialize.
        serde_json::to_string(&reports).unwrap_or_default() + "\n"
    } else {
        reports.iter().map(to_table).collect::<Vec<_>>().join("\n")
    };
    // A failed write is ignored, because a reader such as `head` may have closed the pipe.
    let _ = io::stdout().write_all(text.as_bytes());
    exit_code
}

/// Reads a member's counters twice, [`INTERVAL`] apart, to compute their rates.
async fn measure(members: &Members, endpoint: &str) -> anyhow::Result<Report> {
    let before = members.usage(endpoint).await?;
    let started_at = Instant::now();
    tokio::time::sleep(INTERVAL).await;
    let after = members.usage(endpoint).await?;
    Ok(to_report(endpoint, &before, &after, started_at.elapsed()))
}

/// Computes each account's rates from two readings, and sorts the accounts by their request rate, highest first.
fn to_report(
    endpoint: &str,
    before: &UsageResponse,
    after: &UsageResponse,
    elapsed: Duration,
) -> Report {
    let earlier_accounts: HashMap<_, _> = before
        .accounts
        .iter()
        .map(|account| ((&account.kind, &account.name), account))
        .collect();
    let to_row = |account: &Account| {
        let earlier = earlier_accounts
            .get(&(&account.kind, &account.name))
            .copied();
        let rate = |counter: fn(&Account) -> u64| {
            let increase = counter(account).saturating_sub(earlier.map_or(0, counter));
            (increase as f64 / elapsed.as_secs_f64()).round() as u64
        };
        Row {
            bytes: account.bytes,
            bytes_per_second: rate(|account| account.bytes),
            delayed: account.delayed,
            kind: account.kind.clone(),
            leases: account.leases,
            limits: account.limits.clone().into_iter().collect(),
            name: account.name.clone(),
            refused: account.refused,
            requests: account.requests,
            requests_per_second: rate(|account| account.requests),
            running: account.running,
            stored_bytes: account.stored_bytes,
            watches: account.watches,
        }
    };

    let mut accounts: Vec<Row> = after.accounts.iter().map(to_row).collect();
    accounts.sort_by_key(|row| Reverse(row.requests_per_second));
    Report {
        accounts,
        endpoint: endpoint.to_owned(),
        omitted: after.omitted,
    }
}

impl Row {
    fn to_cells(&self) -> [String; HEADINGS.len()] {
        let count_cell = |used: u64, limit_name: &str| match self.limits.get(limit_name) {
            Some(limit) => format!("{used} of {limit}"),
            None => used.to_string(),
        };
        let size_cell = |used: Option<u64>, limit_name: &str| {
            let used = used.map_or("-".to_owned(), |bytes| ByteSize(bytes).to_string());
            match self.limits.get(limit_name) {
                Some(limit) => format!("{used} of {}", ByteSize(*limit as u64)),
                None => used,
            }
        };

        [
            self.kind.escape_debug().to_string(),
            // Names are escaped, because clients choose them and a terminal would obey their control characters.
            self.name.escape_debug().to_string(),
            count_cell(self.requests_per_second, "requestsPerSecond"),
            size_cell(Some(self.bytes_per_second), "bytesPerSecond"),
            count_cell(self.running, "concurrentRequests"),
            count_cell(self.watches, "watches"),
            count_cell(self.leases, "leases"),
            size_cell(self.stored_bytes, "storedBytes"),
            self.delayed.to_string(),
            self.refused.to_string(),
        ]
    }
}

fn to_table(report: &Report) -> String {
    let table = table::format(HEADINGS, report.accounts.iter().map(Row::to_cells));
    let mut text = format!("{}\n{table}", report.endpoint);
    if report.omitted != 0 {
        let _ = writeln!(text, "and {} accounts with fewer requests", report.omitted);
    }
    text
}
