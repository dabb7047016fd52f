//! Locks, elections and the claims of agents, with their holders, waiters and remaining time. They are found through
//! the leases, so the number of other keys does not matter. A user that may not list those gets a search of its own keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use inspect::{Cluster, Store, if_permitted, value::preview};
use maud::{Markup, html};
use proto::{
    authpb::permission::Type,
    etcdserverpb::{
        AuthRoleGetRequest, AuthUserGetRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
        RangeRequest, auth_client::AuthClient, lease_client::LeaseClient,
    },
    mvccpb::KeyValue,
};

use crate::{
    App,
    frame::{Page, Section},
    params::Link,
    respond::{Request, Updates, repeat},
    widgets,
};

const INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of leases that are looked at.
const MAX_LEASES: usize = 2000;
/// Maximum number of locks and claims that are read of one lease.
const MAX_KEYS_OF_LEASE: usize = 100;
/// Maximum number of keys whose names a search reads.
const MAX_SEARCHED_KEYS: i64 = 20_000;
const CONCURRENT_CALLS: usize = 8;
const SHOWN_ROWS: usize = 200;
const SHOWN_WAITERS: usize = 5;

/// A key with a lease.
struct Held {
    kv: KeyValue,
    seconds_left: i64,
    granted_seconds: i64,
}

pub(crate) async fn page(Request { query, .. }: Request) -> Result<Page> {
    let waiting = html! { div.card { (widgets::waiting("Reading the leases…")) } };
    Ok(Page::new(
        "Locks and claims",
        html! { (widgets::prefix_form(Section::Locks)) (widgets::live(Link::to_span("/live/locks", &query.span()), waiting)) },
    ))
}

pub(crate) fn live(request: Request) -> Updates {
    repeat(request, INTERVAL, render)
}

/// The locks and claims of all leases, and whether some are left out.
async fn read_all_leases(cluster: &Cluster) -> Result<(Vec<Held>, bool)> {
    let list = cluster.call(LeaseLeasesRequest {}, |channel, request| async {
        let mut client =
            LeaseClient::new(channel).max_decoding_message_size(client::MAX_MESSAGE_BYTES);
        client.lease_leases(request).await
    });
    let leases = list.await?.leases;
    let lease_count = leases.len();
    let lookups = stream::iter(leases)
        .take(MAX_LEASES)
        .map(|lease| read_lease(cluster, lease.id, None));
    let keys: Vec<Held> = lookups
        .buffer_unordered(CONCURRENT_CALLS)
        .try_concat()
        .await?;
    let has_full_lease = keys
        .chunk_by(|a, b| a.kv.lease == b.kv.lease)
        .any(|held| held.len() == MAX_KEYS_OF_LEASE);
    Ok((keys, has_full_lease || lease_count > MAX_LEASES))
}

/// The ranges that the roles of the console's user cover.
pub(crate) async fn own_ranges(app: &App) -> Result<BTreeSet<(Bytes, Bytes)>> {
    let cluster = &app.options.cluster;
    let name = app
        .options
        .user
        .clone()
        .context("your user may not list all leases; enter a prefix that your roles cover")?;
    let user = cluster.call(AuthUserGetRequest { name }, |channel, request| async {
        AuthClient::new(channel).user_get(request).await
    });
    let mut ranges = BTreeSet::new();
    for role in user.await?.roles {
        let role = cluster.call(AuthRoleGetRequest { role }, |channel, request| async {
            AuthClient::new(channel).role_get(request).await
        });
        let readable = role
            .await?
            .perm
            .into_iter()
            .filter(|permission| permission.perm_type() != Type::Write);
        ranges.extend(readable.map(|permission| (permission.key, permission.range_end)));
    }
    Ok(ranges)
}

/// Like [`read_all_leases`], by the names of the keys in these ranges.
async fn search(cluster: &Cluster, ranges: BTreeSet<(Bytes, Bytes)>) -> Result<(Vec<Held>, bool)> {
    let (mut candidates, mut is_partial) = (BTreeSet::new(), false);
    for (key, range_end) in ranges {
        let page = cluster
            .range(RangeRequest {
                key,
                range_end,
                limit: MAX_SEARCHED_KEYS,
                keys_only: true,
                ..RangeRequest::default()
            })
            .await?;
        is_partial |= page.more;
        let ends_like_lease = |key: &Bytes| {
            key.rsplit(|byte| *byte == b'/')
                .next()
                .is_some_and(|last| last.iter().all(u8::is_ascii_hexdigit))
        };
        candidates.extend(
            page.kvs
                .into_iter()
                .map(|kv| kv.key)
                .filter(|key| ends_like_lease(key) || is_claim(key)),
        );
    }

    is_partial |= candidates.len() > MAX_LEASES;
    let lookups = stream::iter(candidates)
        .take(MAX_LEASES)
        .map(|key| async move {
            match cluster
                .range(RangeRequest {
                    key,
                    ..RangeRequest::default()
                })
                .await?
                .kvs
                .pop()
            {
                Some(kv) if kv.lease != 0 => read_lease(cluster, kv.lease, Some(kv.key)).await,
                _ => Ok(Vec::new()),
            }
        });
    Ok((
        lookups
            .buffer_unordered(CONCURRENT_CALLS)
            .try_concat()
            .await?,
        is_partial,
    ))
}

async fn render(Request { app, query, .. }: Request) -> Result<Markup> {
    let (cluster, span) = (&app.options.cluster, query.span());
    let (keys, is_partial) = if !span.name().is_empty() {
        search(cluster, [span.bounds()].into()).await?
    } else if let Some(all) = if_permitted(read_all_leases(cluster).await)? {
        all
    } else {
        search(cluster, own_ranges(&app).await?).await?
    };

    let mut queues = BTreeMap::<Bytes, Vec<Held>>::new();
    let mut claims = BTreeMap::new();
    for held in keys {
        match lock_name(&held.kv.key, held.kv.lease) {
            Some(name) => queues.entry(name).or_default().push(held),
            None => _ = claims.insert(held.kv.key.clone(), held),
        }
    }
    // The oldest key of a lock holds it, and the others wait in their order.
    queues
        .values_mut()
        .for_each(|queue| queue.sort_by_key(|held| held.kv.create_revision));

    Ok(html! {
        (widgets::card("Locks and elections", locks_table(&queues)))
        (widgets::card("Claims and jobs of agents", claims_table(&claims)))
        @if !span.name().is_empty() { p.note { "Only below " (widgets::name(span.name())) } }
        @if is_partial { p.notice.warning { "There are too many leases or keys to read, so holders and waiters may be missing. Enter a longer prefix." } }
    })
}

/// etcd's locks and elections use the key `NAME/LEASE`, with the lease in hexadecimal.
fn lock_name(key: &Bytes, lease: i64) -> Option<Bytes> {
    let name = key.strip_suffix(format!("/{lease:x}").as_bytes())?;
    Some(key.slice(..name.len()))
}

/// Whether a key has the layout of `cairn mcp`, under any prefix.
fn is_claim(key: &[u8]) -> bool {
    let key = String::from_utf8_lossy(key);
    !key.contains("requests/owners/")
        && (key.contains("/claims/") || (key.contains("/jobs/") && key.contains("/taken/")))
}

/// The locks and claims of a lease, or only one. To list them, a user must be allowed to read all.
async fn read_lease(cluster: &Cluster, id: i64, only: Option<Bytes>) -> Result<Vec<Held>> {
    let lease = cluster.call(
        LeaseTimeToLiveRequest {
            id,
            keys: only.is_none(),
        },
        |channel, request| async {
            let mut client =
                LeaseClient::new(channel).max_decoding_message_size(client::MAX_MESSAGE_BYTES);
            client.lease_time_to_live(request).await
        },
    );
    let lease = lease.await?;
    let mut found = Vec::new();
    let is_wanted = |key: &Bytes| lock_name(key, id).is_some() || is_claim(key);
    for key in lease
        .keys
        .into_iter()
        .chain(only)
        .filter(is_wanted)
        .take(MAX_KEYS_OF_LEASE)
    {
        let request = RangeRequest {
            key,
            ..RangeRequest::default()
        };
        let kv = cluster
            .range(request)
            .await?
            .kvs
            .pop()
            .filter(|kv| kv.lease == id);
        found.extend(kv.map(|kv| Held {
            kv,
            seconds_left: lease.ttl.max(0),
            granted_seconds: lease.granted_ttl.max(1),
        }));
    }
    Ok(found)
}

fn locks_table(queues: &BTreeMap<Bytes, Vec<Held>>) -> Markup {
    if queues.is_empty() {
        return widgets::empty(
            "No lock is held",
            html! { "Try " code { "cairn lock demo" } " in two terminals." },
        );
    }
    let rows = html! {
        @for (name, queue) in queues.iter().take(SHOWN_ROWS) {
            @let (holder, waiters) = (&queue[0], &queue[1..]);
            tr {
                td { a href=(Link::to("/keys").with("prefix", [name, &b"/"[..]].concat())) { (widgets::name(name)) } }
                td { (holder_name(holder)) }
                (time_left(holder))
                td {
                    @if waiters.is_empty() { span.note { "none" } }
                    @for waiter in waiters.iter().take(SHOWN_WAITERS) { span.badge { (holder_name(waiter)) } " " }
                    @if waiters.len() > SHOWN_WAITERS { span.note { "and " (waiters.len() - SHOWN_WAITERS) " more" } }
                }
            }
        }
    };
    html! { (widgets::table(&["Name", "Holder", "Time left", "Waiters, in order"], rows)) (more_rows(queues.len())) }
}

fn claims_table(claims: &BTreeMap<Bytes, Held>) -> Markup {
    if claims.is_empty() {
        return widgets::empty(
            "No claim is held",
            html! { "Agents take claims and jobs through " code { "cairn mcp" } "." },
        );
    }
    let rows = html! {
        @for (key, claim) in claims.iter().take(SHOWN_ROWS) {
            tr { td { (widgets::key_link(key, 0)) } td { (holder_name(claim)) } (time_left(claim)) td.number { (claim.kv.mod_revision) } }
        }
    };
    html! { (widgets::table(&["Key", "Holder", "Time left", "#Fencing token"], rows)) (more_rows(claims.len())) }
}

fn more_rows(rows: usize) -> Markup {
    html! { @if rows > SHOWN_ROWS { p.note { "… and " (rows - SHOWN_ROWS) " more" } } }
}

/// A plain lock has no value, so only its lease identifies the holder.
fn holder_name(Held { kv, .. }: &Held) -> Markup {
    html! { bdi.name { @if kv.value.is_empty() { (format!("lease {:x}", kv.lease)) } @else { (preview(&kv.key, &kv.value)) } } }
}

fn time_left(held: &Held) -> Markup {
    let share = held.seconds_left as f64 / held.granted_seconds as f64;
    // A client renews its lease at a third of its time, so one that gets lower is probably gone.
    let tone = if share < 1.0 / 3.0 { "warning" } else { "good" };
    html! { td.share { (widgets::bar(share, tone)) (widgets::format_seconds(held.seconds_left)) } }
}
