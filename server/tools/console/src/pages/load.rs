//! The clients that cause load, beside their limits, and the prefixes that they use.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use futures::future::join_all;
use inspect::{
    CallError, Rate, Span, Traffic,
    text::{escape, number, rate, size},
};
use maud::{Markup, html};
use proto::cairnpb::Account;
use tonic::Code;

use crate::{
    App,
    frame::Page,
    params::Link,
    respond::{Request, Updates, repeat},
    widgets,
};

const SAMPLE_TIME: Duration = Duration::from_secs(2);
const DEPTH: u8 = 2;
const SHOWN_ROWS: usize = 25;

pub(crate) async fn page(Request { app, query, .. }: Request) -> Result<Page> {
    let span = Span::Prefix(query.bytes("prefix"));
    // A user that may not read these keys gets the page that offers its own.
    if let Err(error) = app.state(&span, None).await
        && error
            .downcast_ref()
            .is_some_and(|CallError(status)| status.code() == Code::PermissionDenied)
    {
        return Err(error);
    }
    let waiting = html! { div.card { (widgets::waiting("Counting calls for two seconds…")) } };
    let page = Page::new(
        "Load",
        widgets::live(Link::to_span("/live/load", &span), waiting),
    );
    let actions = html! { a.button href=(Link::to_span("/keys", &span)) { "Keys" } };
    Ok(page
        .with_heading(widgets::breadcrumbs("/load", "Load", &span))
        .with_actions(actions))
}

pub(crate) fn live(request: Request) -> Updates {
    repeat(request, Duration::ZERO, render)
}

async fn render(Request { app, query, .. }: Request) -> Result<Markup> {
    let (members, cluster) = (&app.options.members, &app.options.cluster);
    let traffic =
        Traffic::sample(members, cluster, &query.bytes("prefix"), DEPTH, SAMPLE_TIME).await?;
    let accounts = read_accounts(&app).await;
    Ok(html! {
        @if traffic.rates.is_empty() {
            div.card { (widgets::empty("No calls", html! { "No client has used these keys in the last two seconds." })) }
        } @else {
            @if traffic.knows_clients { (widgets::card("Clients", clients_table(&traffic.rates, &accounts))) }
            (widgets::card("Prefixes", prefixes_table(&traffic)))
        }
        (widgets::notes(&traffic.notes))
    })
}

/// The accounts of the limiter at all endpoints, by name. There are none without a limits file.
async fn read_accounts(app: &App) -> BTreeMap<String, Account> {
    let members = &app.options.members;
    let answers = members
        .configured()
        .iter()
        .map(|member| members.usage(&member.endpoint));
    let mut accounts = BTreeMap::<String, Account>::new();
    let all = join_all(answers)
        .await
        .into_iter()
        .flatten()
        .flat_map(|usage| usage.accounts);
    for account in all.filter(|account| account.kind != "prefix") {
        let sum = accounts.entry(account.name).or_default();
        sum.delayed += account.delayed;
        sum.refused += account.refused;
        sum.limits.extend(account.limits);
    }
    accounts
}

fn clients_table(rates: &[Rate], accounts: &BTreeMap<String, Account>) -> Markup {
    let mut sums = BTreeMap::<&str, Rate>::new();
    for rate in rates {
        *sums.entry(&rate.client).or_default() += rate;
    }
    let mut clients: Vec<_> = sums.into_iter().collect();
    clients.sort_by(|(_, a), (_, b)| b.load().total_cmp(&a.load()));
    let total: f64 = rates.iter().map(Rate::load).sum();

    let rows = html! {
        @for (client, sum) in clients.iter().take(SHOWN_ROWS) {
            tr {
                td { strong { (widgets::name(client.as_bytes())) } }
                (share_cell(sum.load() / total))
                (rate_cells(sum, true))
                td { (limits(accounts.get(*client))) }
            }
        }
    };
    let headings = [
        "Client",
        "Share",
        "#Writes/s",
        "#Bytes in/s",
        "#Reads/s",
        "#Bytes out/s",
        "#Failed/s",
        "Limits at each member",
    ];
    widgets::scrolling(widgets::table(&headings, rows))
}

fn limits(account: Option<&Account>) -> Markup {
    let Some(account) = account.filter(|account| !account.limits.is_empty()) else {
        return html! { span.note { "none" } };
    };
    let limits: BTreeMap<_, _> = account.limits.iter().collect();
    html! {
        @for (name, limit) in limits {
            span.badge {
                (escape(name.as_bytes())) " "
                @if name.to_lowercase().contains("bytes") { (size(*limit as u64)) } @else { (rate(*limit)) }
            } " "
        }
        @if account.delayed > 0 { span.badge.warning { (number(account.delayed)) " delayed" } " " }
        @if account.refused > 0 { span.badge.danger { (number(account.refused)) " refused" } }
    }
}

fn prefixes_table(traffic: &Traffic) -> Markup {
    let total: f64 = traffic.rates.iter().map(Rate::load).sum();
    let rows = html! {
        @for row in traffic.rates.iter().take(SHOWN_ROWS) {
            tr {
                td { @match row.prefix.as_ref().filter(|prefix| !prefix.is_empty()) {
                    Some(prefix) => a href=(Link::to("/load").with("prefix", prefix)) { (widgets::name(prefix)) },
                    None => span.note { (row.prefix_text()) },
                } }
                (share_cell(row.load() / total))
                (rate_cells(row, traffic.knows_clients))
                td {
                    // A client without a name goes by its host, which the address has too.
                    @if !row.address.starts_with(&format!("{}:", row.client)) { (widgets::name(row.client.as_bytes())) " " }
                    span.note { (escape(row.address.as_bytes())) }
                }
            }
        }
    };
    widgets::table(
        &[
            "Prefix",
            "Share",
            "#Writes/s",
            "#Bytes in/s",
            "#Reads/s",
            "#Bytes out/s",
            "#Failed/s",
            "Client",
        ],
        rows,
    )
}

fn share_cell(share: f64) -> Markup {
    html! { td.share { (widgets::bar(share, "info")) (format!("{:.0}%", 100.0 * share)) } }
}

fn rate_cells(row: &Rate, knows_reads: bool) -> Markup {
    html! {
        td.number { (rate(row.writes)) }
        td.number { (size(row.written_bytes as u64)) }
        @for cell in [rate(row.reads), size(row.read_bytes as u64), rate(row.failures)] {
            td.number { @if knows_reads { (cell) } @else { "?" } }
        }
    }
}
