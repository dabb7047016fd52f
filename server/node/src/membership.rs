//! Membership changes, and the checks before they are proposed, by etcd's rules.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use proto::{
    etcdserverpb::{Member as MemberProto, MemberAddRequest, MemberUpdateRequest},
    raftpb::ConfChange,
};
use state::{
    Error, Member, Members, Reply, ids,
    members::{self, MemberChange},
    validate,
};
use tokio::{sync::oneshot, time::timeout};
use tracing::warn;

use super::{peers, raft::RaftInput, shared::Shared};

/// A learner can be promoted when it has replicated this percentage of the leader's log.
const READY_PERCENT: u64 = 90;

type ChangeResult = Result<Arc<Members>, Error>;

/// Adds a member with the given peer URLs; it publishes its name when it starts. Returns it and the new member list.
pub(crate) async fn add(
    shared: &Shared,
    request: MemberAddRequest,
) -> Result<(MemberProto, Vec<MemberProto>), Error> {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    let seconds = since_epoch.unwrap_or_default().as_secs() as i64;
    // etcd makes the ID of an added member from its URLs and the time, without the token.
    let member = Member {
        id: ids::member_id(&request.peer_ur_ls, "", Some(seconds)),
        peer_urls: request.peer_ur_ls,
        is_learner: request.is_learner,
        ..Member::default()
    };
    let change = members::add(shared.next_id(), &member);
    let members = propose_change(shared, change).await?;
    Ok((member.to_proto(), members.to_proto()))
}

/// Removes a member.
pub(crate) async fn remove(shared: &Shared, id: u64) -> Result<Vec<MemberProto>, Error> {
    let change = members::remove(shared.next_id(), id);
    Ok(propose_change(shared, change).await?.to_proto())
}

/// Changes a member's peer URLs.
pub(crate) async fn update(
    shared: &Shared,
    request: MemberUpdateRequest,
) -> Result<Vec<MemberProto>, Error> {
    let member = Member {
        id: request.id,
        peer_urls: request.peer_ur_ls,
        ..Member::default()
    };
    let change = members::update(shared.next_id(), &member);
    Ok(propose_change(shared, change).await?.to_proto())
}

/// Promotes a learner that has nearly all of the log. A follower forwards the request to the leader, with the caller's
/// token.
pub(crate) async fn promote(
    shared: &Shared,
    id: u64,
    token: Option<&str>,
) -> Result<Vec<MemberProto>, Error> {
    // Leave all checks to the leader, because a follower's member list may be stale.
    if !shared.is_leader() {
        let promoted = peers::forward_promotion_to_leader(shared, id, token).await;
        // An etcd leader reports a refused token as an internal error, which arrives here as `Unhealthy`. The caller
        // would retry that until the request times out.
        if matches!(promoted, Err(Error::Unhealthy))
            && is_oidc_token_and_leader_is_etcd(shared, token).await
        {
            warn!(
                "the leader is an etcd, and accepts no OIDC token for a promotion; transfer leadership to a Cairn member"
            );
            return Err(Error::InvalidAuthToken);
        }
        return promoted;
    }

    let is_learner = {
        let members = &shared.published.load().members;
        members.get(id).map(|member| member.is_learner)
    };
    match is_learner {
        None => return Err(Error::MemberNotFound),
        Some(false) => return Err(Error::MemberNotLearner),
        Some(true) => {}
    }

    let promoted = promote_as_leader(shared, id).await;
    let counters = &shared.counters;
    match &promoted {
        Ok(_) => {
            counters.promotions.fetch_add(1, Ordering::Relaxed);
        }
        Err(error) => counters.count_failed_promotion(*error),
    }
    promoted
}

/// Whether the token is a valid OIDC token while the leader is an etcd, which does not support them.
async fn is_oidc_token_and_leader_is_etcd(shared: &Shared, token: Option<&str>) -> bool {
    let (Some(verifier), Some(token)) = (shared.authenticator.oidc(), token) else {
        return false;
    };
    let (Some(urls), Some(transport)) = (shared.leader_urls(), shared.transport()) else {
        return false;
    };
    if verifier.verify(token).await.is_err() {
        return false;
    }
    let probe = transport.client().probe(&urls).await;
    // Only a Cairn member reports an engine format.
    probe.is_some_and(|probe| probe.engine_format.is_none())
}

async fn promote_as_leader(shared: &Shared, id: u64) -> Result<Vec<MemberProto>, Error> {
    if !is_learner_ready(shared, id).await? {
        return Err(Error::LearnerNotReady);
    }
    let change = members::promote(shared.next_id(), id);
    Ok(propose_change(shared, change).await?.to_proto())
}

/// Whether the learner has replicated [`READY_PERCENT`] of the leader's log.
async fn is_learner_ready(shared: &Shared, id: u64) -> Result<bool, Error> {
    let (sender, status) = oneshot::channel();
    shared.to_raft.send(RaftInput::Status(sender))?;
    let status = status.await.map_err(|_| Error::Stopped)?;
    let match_index_of = |id| {
        status
            .peers
            .iter()
            .find(|peer| peer.id == id)
            .map(|peer| peer.matched)
    };
    Ok(match (match_index_of(status.id), match_index_of(id)) {
        (Some(leader_index), Some(learner_index)) => {
            learner_index * 100 >= leader_index * READY_PERCENT
        }
        _ => false,
    })
}

/// Checks that a change keeps a quorum of running members, as etcd's `--strict-reconfig-check` does. Call it right
/// before proposing: the change may have waited for another one that made it unsafe.
///
/// # Errors
/// The change would break the quorum. `MemberBadUrls` if it cannot be decoded.
pub(crate) fn check_strict_reconfig(shared: &Shared, change: &ConfChange) -> Result<(), Error> {
    let Ok(change) = members::decode(change) else {
        return Err(Error::MemberBadUrls);
    };
    if !shared.settings.strict_reconfig {
        return Ok(());
    }

    // Two conditions must hold after the change: a quorum of voters has started, and a quorum is connected.
    let (is_quorum_started, is_quorum_connected) = {
        let members = &shared.published.load().members;
        match &change {
            // A learner needs no started quorum, but etcd requires the connected quorum for it too.
            MemberChange::Add(member) => (
                member.is_learner || members.may_add_voter(),
                peers::addition_keeps_quorum(shared),
            ),
            // Removing a learner passes both checks. etcd checks an unknown member like a voter.
            MemberChange::Remove(id) => (
                members.get(*id).is_some_and(|member| member.is_learner)
                    || members.may_remove_voter(*id),
                peers::removal_keeps_quorum(shared, *id),
            ),
            // etcd does not check the connections for a promotion, and checks nothing for an update.
            MemberChange::Promote(_) => (members.may_promote(), true),
            MemberChange::Update(_) => (true, true),
        }
    };

    let refusal = if !is_quorum_started {
        Error::MemberNotEnoughStarted
    } else if !is_quorum_connected {
        Error::Unhealthy
    } else {
        return Ok(());
    };
    log_rejected(shared, &change, refusal);
    Err(refusal)
}

/// Logs that a change would break the quorum, in etcd's words, which say "majority" only for an addition.
fn log_rejected(shared: &Shared, change: &MemberChange, refusal: Error) {
    let (verb, id, required_peers) = match change {
        MemberChange::Add(member) => ("add", member.id, "majority"),
        MemberChange::Remove(id) => ("remove", *id, "all"),
        MemberChange::Promote(id) => ("promote", *id, "all"),
        MemberChange::Update(member) => ("update", member.id, "all"),
    };
    let problem = match refusal {
        Error::Unhealthy => format!(
            "local member has not been connected to {required_peers} peers, reconfigure breaks active quorum"
        ),
        _ => "not enough healthy members".to_owned(),
    };
    warn!(
        "local-member-id" = %format_args!("{:x}", shared.settings.member_id),
        "requested-member-id" = %format_args!("{id:x}"),
        error = %refusal,
        "rejecting member {verb} request; {problem}"
    );
}

/// Proposes a change and waits until it is applied.
async fn propose_change(shared: &Shared, change: ConfChange) -> ChangeResult {
    if change.node_id == Some(0) {
        return Err(Error::MemberNotFound);
    }
    if let Err(problem) = validate::admit_conf_change(&change) {
        warn!(
            problem,
            "refusing a membership change that etcd could not decode"
        );
        return Err(Error::MemberBadUrls);
    }

    let request_id = change.id.unwrap_or_default();
    let began = shared.now();
    let request_timeout = shared.settings.request_timeout();
    let waiter = shared.register_waiter(request_id, budget::Client::SERVER);
    let input = RaftInput::ConfChange {
        change,
        deadline: Instant::now() + request_timeout,
    };
    if shared.to_raft.send(input).is_err() {
        return Err(Error::Stopped);
    }

    match timeout(request_timeout, waiter.wait_for_reply()).await {
        Ok(Ok(Reply::Members(members))) => Ok(members),
        // Cannot happen while request IDs are unique. `Stopped` reports to the client that the outcome is unknown.
        Ok(Ok(_)) => Err(Error::Stopped),
        Ok(Err(refused)) => Err(refused),
        Err(_) => Err(shared.timeout_error(began)),
    }
}
