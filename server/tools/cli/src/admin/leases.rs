//! `cairn lease`, and the renewals behind `lock` and `elect`.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, anyhow};
use base64::{Engine, prelude::BASE64_STANDARD};
use client::Failover;
use futures::stream;
use inspect::Cluster;
use process::command::{BAD_CONNECTION, CommandError};
use proto::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::{Response, Status};

use super::{
    Result, Session, bad_arguments,
    output::{field, json_list, json_text, lines, print, quote},
};
use crate::{inspect::connect_with, keys::output::Format};

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A lease is renewed after this part of its time.
const RENEWAL_DIVISOR: u32 = 3;
/// A member that is silent for this part of the time is left for the next one.
const ATTEMPT_DIVISOR: u32 = 4;

pub(super) async fn run(session: &Session<'_>) -> Result {
    match (session.command.name, &session.command.words[..]) {
        ("grant", [seconds]) => {
            let ttl = seconds.parse().or_else(|_| {
                bad_arguments(format!("bad TTL {seconds:?}: give a number of seconds"))
            })?;
            let pb::LeaseGrantResponse {
                header,
                id,
                ttl,
                error,
            } = session
                .write(
                    pb::LeaseGrantRequest { ttl, id: 0 },
                    rpc!(LeaseClient, lease_grant),
                )
                .await?;
            let json = format!(r#""ID":{id},"TTL":{ttl},"Error":{}"#, json_text(&error));
            show(
                session,
                header,
                &format!("lease {id:016x} granted with TTL({ttl}s)\n"),
                &(id_field(session, id) + &field("TTL", ttl)),
                &json,
            )
        }
        ("revoke", [id]) => {
            let id = parse_id(id)?;
            let response = session.write(
                pb::LeaseRevokeRequest { id },
                rpc!(LeaseClient, lease_revoke),
            );
            session.show(&response.await?, &format!("lease {id:016x} revoked\n"), "")
        }
        ("list", []) => {
            let list = session
                .read(pb::LeaseLeasesRequest {}, rpc!(LeaseClient, lease_leases))
                .await
                .map_err(as_bad_connection)?;
            let ids = || list.leases.iter().map(|lease| lease.id);
            let text = format!(
                "found {} leases\n{}",
                list.leases.len(),
                lines(ids().map(|id| format!("{id:016x}")))
            );
            let json = format!(
                r#""leases":{}"#,
                json_list(ids().map(|id| format!(r#"{{"id":{id}}}"#)))
            );
            show(
                session,
                list.header,
                &text,
                &String::from_iter(ids().map(|id| id_field(session, id))),
                &json,
            )
        }
        ("timetolive", [id]) => time_to_live(session, parse_id(id)?).await,
        ("keep-alive", [id]) => keep_alive(session, parse_id(id)?)
            .await
            .map_err(as_bad_connection),
        _ => session.refuse_arguments(),
    }
}

fn parse_id(text: &str) -> Result<i64> {
    i64::from_str_radix(text, 16)
        .or_else(|_| bad_arguments(format!("bad lease ID {text:?}: give it in hexadecimal")))
}

/// etcdctl has this exit code for each failure of these commands.
fn as_bad_connection(error: CommandError) -> CommandError {
    CommandError {
        code: BAD_CONNECTION,
        ..error
    }
}

fn id_field(session: &Session<'_>, id: i64) -> String {
    field(
        "ID",
        if session.command.hex {
            format!("{id:016x}")
        } else {
            id.to_string()
        },
    )
}

/// The JSON of a lease has the header's fields beside its own.
fn show(
    session: &Session<'_>,
    header: Option<pb::ResponseHeader>,
    simple: &str,
    fields: &str,
    json: &str,
) -> Result {
    if session.printer.format != Format::Json {
        return session.show(&pb::LeaseRevokeResponse { header }, simple, fields);
    }
    match session
        .json(&header.unwrap_or_default())?
        .trim_matches(['{', '}'])
    {
        "" => print(&format!("{{{json}}}\n")),
        header => print(&format!("{{{header},{json}}}\n")),
    }
}

async fn time_to_live(session: &Session<'_>, id: i64) -> Result {
    let request = pb::LeaseTimeToLiveRequest {
        id,
        keys: session.command.is_on("keys"),
    };
    let response = session.read(request, rpc!(LeaseClient, lease_time_to_live));
    let pb::LeaseTimeToLiveResponse {
        header,
        ttl,
        granted_ttl,
        keys,
        ..
    } = response.await.map_err(as_bad_connection)?;

    let times = format!("granted with TTL({granted_ttl}s), remaining({ttl}s)");
    let state = match (granted_ttl, ttl) {
        (0, -1) => "already expired".to_owned(),
        _ if request.keys => format!(
            "{times}, attached keys([{}])",
            String::from_utf8_lossy(&keys.join(&b' '))
        ),
        _ => times,
    };
    let mut fields = id_field(session, id) + &field("TTL", ttl) + &field("GrantedTTL", granted_ttl);
    fields.extend(keys.iter().map(|key| field("Key", quote(key))));
    let keys = if keys.is_empty() {
        "null".to_owned()
    } else {
        json_list(
            keys.iter()
                .map(|key| json_text(&BASE64_STANDARD.encode(key))),
        )
    };
    let json = format!(r#""id":{id},"ttl":{ttl},"granted-ttl":{granted_ttl},"keys":{keys}"#);
    show(
        session,
        header,
        &format!("lease {id:016x} {state}\n"),
        &fields,
        &json,
    )
}

async fn keep_alive(session: &Session<'_>, id: i64) -> Result {
    let report = |pb::LeaseKeepAliveResponse { header, ttl, .. }| {
        show(
            session,
            header,
            &format!("lease {id:016x} keepalived with TTL({ttl})\n"),
            &(id_field(session, id) + &field("TTL", ttl)),
            &format!(r#""ID":{id},"TTL":{ttl}"#),
        )
    };
    let cluster = connect_with(&session.command.client)?;
    if session.command.is_on("once") {
        let (response, _) = renew(&cluster, id).await?;
        return report(
            Some(response)
                .filter(|response| response.ttl > 0)
                .context("etcdserver: requested lease not found")?,
        );
    }

    keep_renewing(
        session,
        &cluster,
        renew(&cluster, id).await?,
        Duration::ZERO,
        report,
    )
    .await?;
    if session.printer.format == Format::Simple {
        print(&format!("lease {id:016x} expired or revoked.\n"))?;
    }
    Ok(())
}

/// The answer to a renewal, and when that was sent. The lease lasts at least its TTL from then.
type Renewal = (pb::LeaseKeepAliveResponse, Instant);

pub(super) async fn renew(cluster: &Cluster, id: i64) -> anyhow::Result<Renewal> {
    cluster
        .call(pb::LeaseKeepAliveRequest { id }, |channel, request| async {
            let sent = Instant::now();
            let mut responses = LeaseClient::new(channel)
                .lease_keep_alive(request.map(|request| stream::iter([request])))
                .await?;
            let response = responses.get_mut().message().await?;
            Ok(Response::new((
                response.ok_or_else(|| Status::unavailable("the member closed the stream"))?,
                sent,
            )))
        })
        .await
}

/// Returns when the lease has ended, and fails `margin` before it may end.
pub(super) async fn keep_renewing(
    session: &Session<'_>,
    cluster: &Cluster,
    (mut response, mut sent): Renewal,
    margin: Duration,
    report: impl Fn(pb::LeaseKeepAliveResponse) -> Result,
) -> Result {
    let (id, ttl) = (
        response.id,
        Duration::from_secs(response.ttl.unsigned_abs()),
    );
    let members = Failover::new(
        session.members.configured().to_vec(),
        Duration::ZERO,
        ttl / ATTEMPT_DIVISOR,
    );
    let cluster = Cluster {
        members: Arc::new(members),
        ..cluster.clone()
    };
    while response.ttl > 0 {
        report(response)?;
        sleep_until(sent + ttl / RENEWAL_DIVISOR).await;

        let mut failure = anyhow!("no answer in time");
        let attempts = async {
            loop {
                match renew(&cluster, id).await {
                    Ok(renewal) => return renewal,
                    Err(error) => failure = error,
                }
                sleep(RETRY_DELAY).await;
            }
        };
        let renewal = timeout_at(sent + ttl - margin, attempts).await;
        (response, sent) = renewal
            .map_err(|_| failure.context(format!("lease {id:016x} could not be renewed")))?;
    }
    Ok(())
}
