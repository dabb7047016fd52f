//! `cairn endpoint`, `defrag` and `compaction`. One endpoint that fails does not stop the others.

use std::time::Instant;

use anyhow::{Context, anyhow};
use client::{Member, Members, describe_status};
use futures::future::join_all;
use inspect::text::escape;
use proto::etcdserverpb::{
    self as pb, cluster_client::ClusterClient, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use tonic::{Code, Status};

use super::{
    Result, Session,
    output::{field, json_list, json_text, lines, print, quote},
};
use crate::{keys::output::Format, snapshot::status::format_size};

const STATUS_HEADINGS: &str = "ENDPOINT,ID,VERSION,STORAGE VERSION,DB SIZE,IN USE,PERCENTAGE NOT IN USE,QUOTA,IS LEADER,\
    IS LEARNER,RAFT TERM,RAFT INDEX,RAFT APPLIED INDEX,ERRORS,DOWNGRADE TARGET VERSION,DOWNGRADE ENABLED";

/// What the endpoints have answered, in each format.
#[derive(Default)]
struct Report {
    rows: Vec<Vec<String>>,
    fields: Vec<String>,
    json: Vec<String>,
    failures: usize,
}

impl Report {
    fn print(&self, session: &Session<'_>, headings: &str) -> Result {
        print(&match session.printer.format {
            Format::Json if self.json.is_empty() => lines(["null"]),
            Format::Json => lines([json_list(self.json.clone())]),
            Format::Fields => lines(&self.fields),
            _ => session.rows(headings, &self.rows),
        })?;
        self.end()
    }

    fn fail(&mut self, action: &str, member: &Member, status: &Status) {
        eprintln!(
            "Failed to {action} {}",
            escape(describe_status(member, status).as_bytes())
        );
        self.failures += 1;
    }

    fn end(&self) -> Result {
        match self.failures {
            0 => Ok(()),
            failures => Err(anyhow!("{failures} of the endpoints failed").into()),
        }
    }
}

async fn find_endpoints(session: &Session<'_>) -> Result<Vec<Member>> {
    if !session.command.is_on("cluster") {
        return Ok(session.members.configured().to_vec());
    }
    // Not linearizable: people ask for the status of all members when the quorum is lost.
    let list = session
        .read(
            pb::MemberListRequest::default(),
            rpc!(ClusterClient, member_list),
        )
        .await?;
    let urls = list.members.iter().flat_map(|member| &member.client_ur_ls);
    let members = urls
        .map(|url| session.members.at(url))
        .collect::<anyhow::Result<Vec<_>>>()?;
    Ok(Some(members)
        .filter(|members| !members.is_empty())
        .context("the member list has no client URL: give --endpoints without --cluster")?)
}

pub(super) async fn status(session: &Session<'_>) -> Result {
    let endpoints = find_endpoints(session).await?;
    let answers = join_all(
        endpoints
            .iter()
            .map(|member| session.members.status(member)),
    )
    .await;
    let mut report = Report::default();
    for (member, answer) in endpoints.iter().zip(answers) {
        let Ok(status) =
            answer.inspect_err(|error| report.fail("get the status of endpoint", member, error))
        else {
            continue;
        };
        let (endpoint, id) = (
            &member.endpoint,
            status.header.unwrap_or_default().member_id,
        );
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        report.json.push(format!(
            r#"{{"Endpoint":{},"Status":{}}}"#,
            json_text(endpoint),
            session.json(&status)?
        ));
        let fields = [
            session.header_fields(&status)?,
            field("Version", quote(&status.version)),
            field("StorageVersion", quote(&status.storage_version)),
            field("DBSize", status.db_size),
            field("DBSizeInUse", status.db_size_in_use),
            field("DBSizeQuota", status.db_size_quota),
            field("Leader", status.leader),
            field("IsLearner", status.is_learner),
            field("RaftIndex", status.raft_index),
            field("RaftAppliedIndex", status.raft_applied_index),
            field("Errors", format!("[{}]", status.errors.join(" "))),
            field("Endpoint", quote(endpoint)),
            field("DowngradeTargetVersion", quote(&downgrade.target_version)),
            field("DowngradeEnabled", downgrade.enabled),
        ];
        report.fields.push(fields.concat());
        report.rows.push(vec![
            endpoint.clone(),
            format!("{id:x}"),
            status.version,
            status.storage_version,
            format_size(status.db_size as u64),
            format_size(status.db_size_in_use as u64),
            format!(
                "{}%",
                100 - status.db_size_in_use * 100 / status.db_size.max(1)
            ),
            format_size(status.db_size_quota as u64),
            (status.leader == id).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ]);
    }
    report.print(session, STATUS_HEADINGS)
}

pub(super) async fn hash(session: &Session<'_>) -> Result {
    let request = pb::HashKvRequest {
        revision: session.command.integer("rev"),
    };
    let mut report = Report::default();
    for member in &find_endpoints(session).await? {
        let answer = session
            .members
            .send(member, &request, rpc!(MaintenanceClient, hash_kv))
            .await;
        if let Ok(answer) =
            answer.inspect_err(|error| report.fail("get the hash of endpoint", member, error))
        {
            let (endpoint, found) = (&member.endpoint, answer.into_inner());
            report.json.push(format!(
                r#"{{"Endpoint":{},"HashKV":{}}}"#,
                json_text(endpoint),
                session.json(&found)?
            ));
            report.fields.push(
                [
                    session.header_fields(&found)?,
                    field("Endpoint", quote(endpoint)),
                    field("Hash", found.hash),
                    field("HashRevision", found.hash_revision),
                ]
                .concat(),
            );
            report.rows.push(vec![
                endpoint.clone(),
                found.hash.to_string(),
                found.hash_revision.to_string(),
            ]);
        }
    }
    report.print(session, "ENDPOINT,HASH,HASH REVISION")
}

/// Returns the time of a linearizable read, and what is wrong; empty if nothing is.
async fn check_health(members: &Members, member: &Member) -> (String, String) {
    let began = Instant::now();
    let request = pb::RangeRequest {
        key: "health".into(),
        ..pb::RangeRequest::default()
    };
    let read = members.send(member, &request, rpc!(KvClient, range)).await;
    let took = format!("{:?}", began.elapsed());

    // A member checks the permission only after the quorum has answered.
    let alarms = match read {
        Err(status) if status.code() != Code::PermissionDenied => Err(status),
        _ => {
            members
                .send(
                    member,
                    &pb::AlarmRequest::default(),
                    rpc!(MaintenanceClient, alarm),
                )
                .await
        }
    };
    let problem = match alarms.map(|response| response.into_inner().alarms) {
        Ok(alarms) if alarms.is_empty() => String::new(),
        Ok(alarms) => alarms
            .iter()
            .fold("Active Alarm(s): ".to_owned(), |text, alarm| {
                format!("{text}{} ", state::alarm_name(alarm.alarm))
            }),
        Err(status) => describe_status(member, &status),
    };
    (took, problem)
}

pub(super) async fn health(session: &Session<'_>) -> Result {
    let endpoints = find_endpoints(session).await?;
    let answers = join_all(
        endpoints
            .iter()
            .map(|member| check_health(&session.members, member)),
    )
    .await;
    let mut report = Report::default();
    for (Member { endpoint, .. }, (took, problem)) in endpoints.iter().zip(&answers) {
        let is_healthy = problem.is_empty();
        let error = if is_healthy {
            String::new()
        } else {
            format!(r#","error":{}"#, json_text(problem))
        };
        report.json.push(format!(
            r#"{{"endpoint":{},"health":{is_healthy},"took":"{took}"{error}}}"#,
            json_text(endpoint)
        ));
        report.fields.push(
            [
                field("Endpoint", quote(endpoint)),
                field("Health", is_healthy),
                field("Took", took),
                field("Error", problem),
            ]
            .concat(),
        );
        match session.command.write_out.as_str() {
            "simple" if is_healthy => print(&format!(
                "{endpoint} is healthy: successfully committed proposal: took = {took}\n"
            ))?,
            "simple" => eprintln!(
                "{}",
                escape(
                    format!("{endpoint} is unhealthy: failed to commit proposal: {problem}")
                        .as_bytes()
                )
            ),
            _ => report.rows.push(vec![
                endpoint.clone(),
                is_healthy.to_string(),
                took.clone(),
                problem.trim().to_owned(),
            ]),
        }
    }

    report.print(session, "ENDPOINT,HEALTH,TOOK,ERROR")?;
    if answers.iter().any(|(_, problem)| !problem.is_empty()) {
        return Err(anyhow!("unhealthy cluster").into());
    }
    Ok(())
}

pub(super) async fn defragment(session: &Session<'_>) -> Result {
    let mut report = Report::default();
    for member in &find_endpoints(session).await? {
        let began = Instant::now();
        match session
            .members
            .send(
                member,
                &pb::DefragmentRequest {},
                rpc!(MaintenanceClient, defragment),
            )
            .await
        {
            Ok(_) => print(&format!(
                "Finished defragmenting etcd member[{}]. took {:?}\n",
                member.endpoint,
                began.elapsed()
            ))?,
            // An etcd serves nothing while it defragments, so the next one could cost the quorum.
            Err(status) if status.code() == Code::DeadlineExceeded => {
                return Err(anyhow!("{} may still be defragmenting, so no further member was asked. Raise --command-timeout", member.endpoint).into());
            }
            Err(status) => report.fail("defragment etcd member", member, &status),
        }
    }
    report.end()
}

pub(super) async fn compact(session: &Session<'_>, revision: &str) -> Result {
    let revision = revision.parse().ok().with_context(|| {
        format!("{revision:?} is no revision: 'cairn endpoint status -w fields' prints the newest")
    })?;
    let physical = session.command.is_on("physical");
    session
        .write(
            pb::CompactionRequest { revision, physical },
            rpc!(KvClient, compact),
        )
        .await?;
    print(&format!("compacted revision {revision}\n"))
}
