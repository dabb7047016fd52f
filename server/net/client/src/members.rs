//! The members of a cluster, and calls to them with credentials and deadlines.

use std::{error::Error as _, iter::successors, sync::Arc, time::Duration};

use address::Proxies;
use anyhow::{Context, bail, ensure};
use config::{Client, Credentials};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use proto::{
    cairnpb::{UsageRequest, UsageResponse, usage_client::UsageClient},
    etcdserverpb::{
        AuthenticateRequest, MemberListRequest, StatusRequest, StatusResponse,
        auth_client::AuthClient, cluster_client::ClusterClient,
        maintenance_client::MaintenanceClient,
    },
};
use tls::{Pair, Tls};
use tokio::time::{Instant, sleep, timeout};
use tonic::{
    Code, Request, Status,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

use crate::channel::{Dialer, KEEPALIVE_TIMEOUT, MIN_KEEPALIVE_INTERVAL, channel};

/// The error for a login while authentication is disabled.
const AUTH_NOT_ENABLED: &str = "authentication is not enabled";
/// The pause before members that did not answer are asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of a message. An entry can be as large as the members allow a request to be.
pub const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// A member with more unapplied entries than this is used last. etcd refuses writes at the same backlog.
const MAX_BACKLOG: u64 = 5000;

type Token = MetadataValue<Ascii>;

/// A member.
#[derive(Clone)]
pub struct Member {
    /// Its client URL, as it was given.
    pub endpoint: String,
    channel: Channel,
}

/// The configured endpoints. Clones are cheap and share connections.
#[derive(Clone)]
pub struct Members {
    endpoints: Arc<Vec<Member>>,
    /// The members of the last member list, if all of them are to be used.
    discovered: Option<Arc<Mutex<Vec<Member>>>>,
    dialer: Dialer,
    /// Name and password.
    user: Option<(String, String)>,
    token: Arc<Mutex<Option<Token>>>,
    /// The timeout of a call, with the time to connect.
    call_timeout: Duration,
}

impl Members {
    /// # Errors
    /// An endpoint is invalid, or the certificates cannot be read.
    pub fn new(client: &Client) -> anyhow::Result<Self> {
        let tls = Tls::load(
            "members",
            tls::Options {
                client_certificate: client.certificate.as_ref().map(|pair| Pair {
                    certificate: pair.certificate.clone(),
                    key: pair.key.clone(),
                }),
                trusted_ca: client.ca.clone(),
                insecure_skip_verify: client.insecure_skip_verify,
                ..tls::Options::default()
            },
        )?;
        // The archiver runs for longer than a certificate is valid.
        tokio::spawn(Arc::clone(&tls).reload_on_change());
        let dialer = Dialer {
            tls,
            proxies: Proxies::default(),
            timeout: client.dial_timeout,
            keepalive: client.keepalive_time.max(MIN_KEEPALIVE_INTERVAL),
            keepalive_timeout: match client.keepalive_timeout {
                Duration::ZERO => KEEPALIVE_TIMEOUT,
                timeout => timeout,
            },
        };
        let (user, token) = match client.credentials.clone() {
            Some(Credentials::Password { name, password }) => (Some((name, password)), None),
            Some(Credentials::Token(token)) => (None, Some(token.parse()?)),
            None => (None, None),
        };

        let members = client.endpoints.iter().map(|endpoint| {
            Ok(Member {
                endpoint: endpoint.clone(),
                channel: channel(endpoint, client.secure, &dialer)?,
            })
        });
        Ok(Self {
            endpoints: Arc::new(members.collect::<anyhow::Result<_>>()?),
            discovered: None,
            dialer,
            user,
            token: Arc::new(Mutex::new(token)),
            call_timeout: client.dial_timeout + client.command_timeout,
        })
    }

    /// With `all`, the endpoints are only asked for the member list, and the members in it are used.
    pub fn with_discovery(mut self, all: bool) -> Self {
        self.discovered = all.then(Arc::default);
        self
    }

    /// The configured endpoints with their channels, for a client that sends its own requests.
    pub fn channels(&self) -> Vec<(String, Channel)> {
        let pair = |member: &Member| (member.endpoint.clone(), member.channel.clone());
        self.endpoints.iter().map(pair).collect()
    }

    /// The members to use now.
    pub async fn current(&self) -> Vec<Member> {
        let Some(discovered) = &self.discovered else {
            return self.endpoints.to_vec();
        };
        let known = discovered.lock().clone();
        for member in self.endpoints.iter().chain(&known) {
            let Ok(urls) = self.list_voters(member, false).await else {
                continue;
            };
            let connect = |endpoint: String| {
                let existing = known.iter().find(|known| known.endpoint == endpoint);
                existing.cloned().or_else(|| {
                    let channel = channel(&endpoint, false, &self.dialer).ok()?;
                    Some(Member { endpoint, channel })
                })
            };
            let members: Vec<Member> = urls.into_iter().filter_map(connect).collect();
            if !members.is_empty() {
                discovered.lock().clone_from(&members);
                return members;
            }
        }
        self.endpoints.to_vec()
    }

    /// One client URL of each voter.
    pub(crate) async fn list_voters(
        &self,
        member: &Member,
        linearizable: bool,
    ) -> Result<Vec<String>, Status> {
        let request = MemberListRequest { linearizable };
        let list = self.send(member, &request, async |channel, request| {
            ClusterClient::new(channel).member_list(request).await
        });
        let members = list.await?.into_inner().members;
        Ok(members
            .into_iter()
            .filter(|member| !member.is_learner)
            .filter_map(|member| member.client_ur_ls.into_iter().next())
            .collect())
    }

    /// Calls a member, with an auth token if there are credentials. The expired token of a login is replaced once.
    pub(crate) async fn call<T>(
        &self,
        member: &Member,
        call_timeout: Duration,
        call: impl AsyncFn(Channel, Option<Token>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let call_with_timeout = async |token| {
            let result = timeout(call_timeout, call(member.channel.clone(), token)).await;
            result.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
        };

        let cached_token = self.token.lock().clone();
        let Some((name, password)) = &self.user else {
            return call_with_timeout(cached_token).await;
        };
        if cached_token.is_some() {
            match call_with_timeout(cached_token).await {
                Err(status) if status.code() == Code::Unauthenticated => {}
                response => return response,
            }
        }

        let login = AuthenticateRequest {
            name: name.clone(),
            password: password.clone(),
        };
        let mut client = AuthClient::new(member.channel.clone());
        let token = match timeout(self.call_timeout, client.authenticate(login)).await {
            Ok(Ok(response)) => response.into_inner().token.parse().ok(),
            Ok(Err(status)) if status.message().contains(AUTH_NOT_ENABLED) => None,
            Ok(Err(status)) => return Err(status),
            Err(_) => return Err(Status::deadline_exceeded("no answer in time")),
        };
        self.token.lock().clone_from(&token);
        call_with_timeout(token).await
    }

    /// The members that respond, and the errors of the others. Followers come first because they have less load.
    pub(crate) async fn fetch_statuses(&self) -> (Vec<(Member, StatusResponse)>, Vec<String>) {
        let members = self.current().await;
        let statuses = join_all(members.iter().map(|member| self.status(member))).await;
        let mut reachable = Vec::new();
        let mut errors = Vec::new();
        for (member, status) in members.into_iter().zip(statuses) {
            match status {
                Ok(status) => reachable.push((member, status)),
                Err(status) => errors.push(describe_status(&member, &status)),
            }
        }
        reachable
            .sort_by_key(|(_, status)| (may_be_stale(status), member_id(status) == status.leader));
        (reachable, errors)
    }

    async fn status(&self, member: &Member) -> Result<StatusResponse, Status> {
        let status = self.send(member, &StatusRequest {}, async |channel, request| {
            MaintenanceClient::new(channel).status(request).await
        });
        Ok(status.await?.into_inner())
    }

    /// The first member that answers and has a leader, or else any that answers. A request that is then sent to it need
    /// never be sent to a second one, which could apply a write twice.
    ///
    /// # Errors
    /// No member answers within `wait`.
    pub async fn reach(&self, wait: Duration) -> anyhow::Result<&Member> {
        let deadline = Instant::now() + wait;
        loop {
            let mut answers: FuturesUnordered<_> = self
                .endpoints
                .iter()
                .map(|member| async move { (member, self.status(member).await) })
                .collect();
            let mut fallback = None;
            let mut errors = Vec::new();
            while let Some((member, answer)) = answers.next().await {
                match answer {
                    Ok(status) if !may_be_stale(&status) => return Ok(member),
                    Err(status) if is_unanswered(&status) => {
                        errors.push(describe_status(member, &status));
                    }
                    // A user may lack the permission for the status.
                    _ => fallback = fallback.or(Some(member)),
                }
            }

            if let Some(member) = fallback {
                return Ok(member);
            }
            ensure!(
                Instant::now() < deadline,
                "no member answers: {}",
                errors.join("; ")
            );
            sleep(RETRY_DELAY).await;
        }
    }

    /// Sends a request to a member, with the credentials.
    ///
    /// # Errors
    /// That of the call, or of the login.
    pub async fn send<R: Clone, T>(
        &self,
        member: &Member,
        request: &R,
        call: impl AsyncFn(Channel, Request<R>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let with_credentials = async |channel: Channel, token: Option<Token>| {
            call(channel, with_token(token, request.clone())).await
        };
        self.call(member, self.call_timeout, with_credentials).await
    }

    /// What clients use of the member at a configured endpoint.
    pub async fn usage(&self, endpoint: &str) -> anyhow::Result<UsageResponse> {
        let member = self
            .endpoints
            .iter()
            .find(|member| member.endpoint == endpoint)
            .with_context(|| format!("{endpoint} is not among the endpoints"))?;
        let usage = self.send(member, &UsageRequest {}, async |channel, request| {
            UsageClient::new(channel).list(request).await
        });
        match usage.await {
            Ok(usage) => Ok(usage.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => {
                bail!("{endpoint} does not count usage: it is an etcd, a proxy, or an older Cairn")
            }
            Err(status) => bail!("{}", describe_status(member, &status)),
        }
    }

    /// Checks that at least one member responds.
    ///
    /// # Errors
    /// No member responds.
    pub async fn check(&self) -> anyhow::Result<()> {
        let (reachable, errors) = self.fetch_statuses().await;
        ensure!(
            !reachable.is_empty(),
            "no member answers: {}",
            errors.join("; ")
        );
        Ok(())
    }
}

pub(crate) fn member_id(status: &StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.member_id)
}

/// Whether a member may lack entries that others have applied.
pub(crate) fn may_be_stale(status: &StatusResponse) -> bool {
    let backlog = status.raft_index.saturating_sub(status.raft_applied_index);
    status.is_learner || status.leader == 0 || backlog > MAX_BACKLOG
}

/// Whether an error is of the connection, and not an answer of the member.
pub fn is_unanswered(status: &Status) -> bool {
    status.source().is_some() || status.code() == Code::DeadlineExceeded
}

/// The error of a call for users: the endpoint and the first cause.
pub fn describe_status(member: &Member, status: &Status) -> String {
    // The operating system's connection error is the last in the chain.
    let causes = successors(status.source(), |error| (**error).source());
    let cause = causes.last().map(ToString::to_string);
    let reason = match (cause, status.message()) {
        (Some(cause), _) => cause,
        (None, "") => status.code().description().to_owned(),
        (None, message) => message.to_owned(),
    };
    format!("{}: {reason}", member.endpoint)
}

pub(crate) fn with_token<T>(token: Option<Token>, request: T) -> Request<T> {
    let mut request = Request::new(request);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}
