//! Sends requests that are safe to repeat to any member that answers, as one of many users.

use std::{
    collections::VecDeque,
    error::Error as _,
    iter::successors,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use config::Client;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, ConnectError, Request, Status, metadata::MetadataValue, transport::Channel};
use tracing::warn;

use crate::{Login, Member, Members, Token, describe_status, with_token};

/// The delay after all members have failed once.
const ROUND_BACKOFF: Duration = Duration::from_millis(200);

/// The members of a Cairn or etcd cluster, which are tried in turn.
pub struct Failover {
    members: Vec<Member>,
    /// The index of the member that is tried first.
    preferred: AtomicUsize,
    attempt_timeout: Duration,
    retry_period: Duration,
    requires_leader: bool,
}

/// Which members refuse a call, so that another one gets it.
#[derive(Clone, Copy)]
struct Service {
    requires_leader: bool,
    may_redirect: bool,
}

/// A response of the store.
pub struct Reply<T> {
    /// The response.
    pub response: T,
    /// The index of the member that sent it.
    pub member: usize,
    /// Whether an earlier attempt may have been applied too.
    pub may_be_duplicate: bool,
}

impl Failover {
    /// The endpoints that the client flags name. They are connected on first use.
    ///
    /// # Errors
    /// An endpoint is invalid, or the certificates cannot be read.
    pub fn from_settings(settings: &Client) -> anyhow::Result<Self> {
        Ok(Self::new(
            Members::new(settings)?.configured().to_vec(),
            settings.dial_timeout,
            settings.command_timeout,
        ))
    }

    /// A request is retried until each member has been tried and
    /// `command_timeout` has passed.
    pub fn new(members: Vec<Member>, dial_timeout: Duration, command_timeout: Duration) -> Self {
        Self {
            members,
            preferred: AtomicUsize::new(0),
            attempt_timeout: dial_timeout + command_timeout,
            retry_period: command_timeout,
            requires_leader: true,
        }
    }

    /// Lets members without a leader answer too. A superseded cluster may never have one again.
    #[must_use]
    pub fn without_leader(mut self) -> Self {
        self.requires_leader = false;
        self
    }

    /// Makes later requests begin with the member after the one at the index `member`.
    pub fn prefer_next_member(&self, member: usize) {
        let next = (member + 1) % self.members.len();
        // The exchange fails harmlessly if another request has already changed the preferred member.
        let _ = self
            .preferred
            .compare_exchange(member, next, Relaxed, Relaxed);
    }

    /// Checks a password.
    pub async fn log_in(&self, login: &Login) -> Result<(), Status> {
        self.send(None, (), |channel, request| {
            let service = Service {
                requires_leader: self.requires_leader,
                may_redirect: request.metadata().contains_key(proto::REDIRECT),
            };
            fetch_token(login, channel, service)
        })
        .await
        .map(drop)
    }

    /// Sends a request until a member answers it. The request must be safe to apply twice.
    ///
    /// # Errors
    /// The store's refusal, or `Unavailable` with the last error of each member.
    pub async fn send<Q: Clone, T, F: Future<Output = Result<T, Status>>>(
        &self,
        login: Option<&Login>,
        request: Q,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<Reply<T>, Status> {
        let started = Instant::now();
        let mut may_be_duplicate = false;
        loop {
            // One round tries each member once, beginning with the preferred one.
            let mut failures = Vec::new();
            let first = self.preferred.load(Relaxed);
            let in_turn = (first..self.members.len()).chain(0..first);
            let has_choice = self.members.len() > 1;
            let mut attempts: VecDeque<_> = in_turn.map(|member| (member, has_choice)).collect();
            while let Some((member, may_redirect)) = attempts.pop_front() {
                let channel = &self.members[member].channel;
                let service = Service {
                    requires_leader: self.requires_leader,
                    may_redirect,
                };
                let attempt = send_as(login, (channel, service), request.clone(), &rpc);
                let status = match timeout(self.attempt_timeout, attempt).await {
                    Ok(Ok(response)) => {
                        return Ok(Reply {
                            response,
                            member,
                            may_be_duplicate,
                        });
                    }
                    // An unhealthy member is better than none.
                    Ok(Err(status))
                        if may_redirect && status.metadata().contains_key(proto::REDIRECT) =>
                    {
                        attempts.push_back((member, false));
                        self.prefer_next_member(member);
                        continue;
                    }
                    Ok(Err(status)) if !is_transient(&status) => return Err(status),
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded("no answer in time"),
                };

                let mut causes = successors(status.source(), |error| (**error).source());
                // Unless the connection could not even be made, the member may have applied the request.
                may_be_duplicate |= !causes.any(|cause| cause.is::<ConnectError>());
                failures.push(describe_status(&self.members[member], &status));
                self.prefer_next_member(member);
            }

            if started.elapsed() >= self.retry_period {
                let error = failures.join("; ");
                warn!(error, "no member of the store answers");
                return Err(Status::unavailable(format!(
                    "no member of the store answers: {error}"
                )));
            }
            sleep(ROUND_BACKOFF).await;
        }
    }
}

/// Sends a request to one member. A token that is missing or expired is replaced once.
async fn send_as<Q: Clone, T, F: Future<Output = Result<T, Status>>>(
    login: Option<&Login>,
    (channel, service): (&Channel, Service),
    request: Q,
    rpc: &impl Fn(Channel, Request<Q>) -> F,
) -> Result<T, Status> {
    let call = |token| {
        rpc(
            channel.clone(),
            require_service(with_token(token, request.clone()), service),
        )
    };
    match login {
        Some(login) => {
            login
                .call(fetch_token(login, channel.clone(), service), call)
                .await
        }
        None => call(None).await,
    }
}

async fn fetch_token(
    login: &Login,
    channel: Channel,
    service: Service,
) -> Result<Option<Token>, Status> {
    let to_request = |request| require_service(Request::new(request), service);
    login.fetch_token(channel, to_request).await
}

/// Makes a member without a leader refuse the call, or end the watch, instead of staying silent. With
/// `may_redirect`, a member that drains its clients refuses it too.
fn require_service<Q>(mut request: Request<Q>, service: Service) -> Request<Q> {
    let metadata = request.metadata_mut();
    if service.requires_leader {
        metadata.insert(proto::HAS_LEADER, MetadataValue::from_static("true"));
    }
    if service.may_redirect {
        metadata.insert(proto::REDIRECT, MetadataValue::from_static("true"));
    }
    request
}

/// Whether a retry, on another member or later, may succeed. tonic reports broken connections with several codes.
fn is_transient(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Unknown
        | Code::Internal => true,
        _ => ["not leader", "not supported for learner"]
            .iter()
            .any(|text| status.message().contains(text)),
    }
}
