//! `cairn member`, `move-leader` and `alarm`.

use client::describe_status;
use futures::future::join_all;
use process::command::{BAD_FEATURE, CommandError, FAILED};
use proto::etcdserverpb::{
    self as pb, alarm_request::AlarmAction, cluster_client::ClusterClient,
    maintenance_client::MaintenanceClient,
};

use super::{
    Result, Session, bad_arguments,
    output::{field, lines, quote},
};

pub(super) async fn run(session: &Session<'_>) -> Result {
    match (session.command.name, &session.command.words[..]) {
        ("list", []) => list(session).await,
        ("add", [name]) => add(session, name).await,
        ("remove", [id]) => {
            let id = parse_id(id)?;
            let response = session
                .write(
                    pb::MemberRemoveRequest { id },
                    rpc!(ClusterClient, member_remove),
                )
                .await?;
            session.show(
                &response,
                &describe(id, "removed from", response.header),
                "",
            )
        }
        ("update", [id]) => {
            let (id, peer_ur_ls) = (parse_id(id)?, peer_urls(session)?);
            let response = session
                .write(
                    pb::MemberUpdateRequest { id, peer_ur_ls },
                    rpc!(ClusterClient, member_update),
                )
                .await?;
            session.show(&response, &describe(id, "updated in", response.header), "")
        }
        ("promote", [id]) => {
            let id = parse_id(id)?;
            let response = session
                .write(
                    pb::MemberPromoteRequest { id },
                    rpc!(ClusterClient, member_promote),
                )
                .await?;
            session.show(&response, &describe(id, "promoted in", response.header), "")
        }
        _ => session.refuse_arguments(),
    }
}

fn parse_id(text: &str) -> Result<u64> {
    u64::from_str_radix(text, 16).or_else(|_| {
        bad_arguments(format!(
            "bad member ID {text:?}: give it in hexadecimal, as 'cairn member list' prints it"
        ))
    })
}

fn peer_urls(session: &Session<'_>) -> Result<Vec<String>> {
    match session.command.text("peer-urls") {
        "" => bad_arguments("member peer urls not provided: give --peer-urls"),
        urls => Ok(urls.split(',').map(str::to_owned).collect()),
    }
}

fn describe(id: u64, change: &str, header: Option<pb::ResponseHeader>) -> String {
    format!(
        "Member {id:16x} {change} cluster {:16x}\n",
        header.unwrap_or_default().cluster_id
    )
}

async fn add(session: &Session<'_>, name: &str) -> Result {
    let is_learner = session.command.is_on("learner");
    let request = pb::MemberAddRequest {
        peer_ur_ls: peer_urls(session)?,
        is_learner,
    };
    let response = session
        .write(request, rpc!(ClusterClient, member_add))
        .await?;

    let id = response.member.as_ref().map_or(0, |member| member.id);
    let cluster = response.members.iter().flat_map(|member| {
        let name = if member.id == id { name } else { &member.name };
        member
            .peer_ur_ls
            .iter()
            .map(move |url| format!("{name}={url}"))
    });
    let settings = [
        ("NAME", name),
        ("INITIAL_CLUSTER", &Vec::from_iter(cluster).join(",")),
        (
            "INITIAL_ADVERTISE_PEER_URLS",
            session.command.text("peer-urls"),
        ),
        ("INITIAL_CLUSTER_STATE", "existing"),
    ];
    let change = if is_learner {
        "added as learner to"
    } else {
        "added to"
    };
    let text = describe(id, change, response.header)
        + "\n"
        + &lines(settings.map(|(name, value)| format!("ETCD_{name}={}", quote(value))));
    session.show(&response, &text, "")
}

async fn list(session: &Session<'_>) -> Result {
    let linearizable = match session.command.text("consistency") {
        "l" => true,
        "s" => false,
        other => {
            return Err(CommandError::new(
                BAD_FEATURE,
                format!("unknown consistency flag {other:?}: give l or s"),
            ));
        }
    };
    let response = session
        .read(
            pb::MemberListRequest { linearizable },
            rpc!(ClusterClient, member_list),
        )
        .await?;

    let (mut rows, mut fields) = (Vec::new(), String::new());
    for pb::Member {
        id,
        name,
        peer_ur_ls,
        client_ur_ls,
        is_learner,
    } in &response.members
    {
        let state = if name.is_empty() {
            "unstarted"
        } else {
            "started"
        };
        rows.push(vec![
            format!("{id:x}"),
            state.to_owned(),
            name.clone(),
            peer_ur_ls.join(","),
            client_ur_ls.join(","),
            is_learner.to_string(),
        ]);
        fields.extend([
            field("ID", session.member_id(*id)),
            field("Name", quote(name)),
        ]);
        fields.extend(peer_ur_ls.iter().map(|url| field("PeerURL", quote(url))));
        fields.extend(
            client_ur_ls
                .iter()
                .map(|url| field("ClientURL", quote(url))),
        );
        fields += &(field("IsLearner", is_learner) + "\n");
    }
    session.show(
        &response,
        &session.rows("ID,STATUS,NAME,PEER ADDRS,CLIENT ADDRS,IS LEARNER", &rows),
        &fields,
    )
}

pub(super) async fn move_leader(session: &Session<'_>, id: &str) -> Result {
    let (target_id, members) = (parse_id(id)?, &session.members);
    let statuses = join_all(
        members
            .configured()
            .iter()
            .map(|member| members.status(member)),
    )
    .await;
    let mut failure = None;
    for (member, status) in members.configured().iter().zip(statuses) {
        let to_error = |status| CommandError::new(FAILED, describe_status(member, &status));
        match status {
            Ok(pb::StatusResponse {
                leader,
                header: Some(header),
                ..
            }) if leader == header.member_id => {
                let response = members
                    .send(
                        member,
                        &pb::MoveLeaderRequest { target_id },
                        rpc!(MaintenanceClient, move_leader),
                    )
                    .await
                    .map_err(to_error)?;
                return session.show(
                    response.get_ref(),
                    &format!("Leadership transferred from {leader:x} to {target_id:x}\n"),
                    "",
                );
            }
            Ok(_) => {}
            Err(status) => failure = Some(to_error(status)),
        }
    }
    failure.map_or_else(
        || bad_arguments("no leader endpoint given: put all members into --endpoints"),
        Err,
    )
}

pub(super) async fn run_alarm(session: &Session<'_>) -> Result {
    let mut response = session
        .read(pb::AlarmRequest::default(), rpc!(MaintenanceClient, alarm))
        .await?;
    if session.command.name == "disarm" {
        for alarm in &response.alarms {
            if let Some(fence) = succession::Fence::of_alarm(alarm.alarm, alarm.member_id) {
                let message = format!(
                    "no alarm was disarmed, because another cluster may accept writes: {}",
                    fence.describe()
                );
                return Err(CommandError::new(FAILED, message));
            }
        }
        for pb::AlarmMember { member_id, alarm } in std::mem::take(&mut response).alarms {
            let request = pb::AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id,
                alarm,
            };
            response.alarms.extend(
                session
                    .write(request, rpc!(MaintenanceClient, alarm))
                    .await?
                    .alarms,
            );
        }
    }

    let alarms = response
        .alarms
        .iter()
        .map(|alarm| (alarm.member_id, state::alarm_name(alarm.alarm)));
    let simple = lines(
        alarms
            .clone()
            .map(|(id, name)| format!("memberID:{id} alarm:{name}")),
    );
    let fields =
        lines(alarms.map(|(id, name)| {
            field("MemberID", session.member_id(id)) + &field("AlarmType", name)
        }));
    session.show(&response, &simple, &fields)
}
