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
        MemberListRequest, StatusRequest, StatusResponse, cluster_client::ClusterClient,
        maintenance_client::MaintenanceClient,
    },
};
use tls::{Pair, Tls};
use tokio::time::{Instant, sleep, timeout};
use tonic::{
    Code, Request, Status,
    transport::{Channel, Uri},
};

use crate::{
    Login, Token,
    alert::LastAlert,
    channel::{Dialer, KEEPALIVE_TIMEOUT, parse_endpoint, recording_channel},
    with_token,
};

/// The pause before members that did not answer are asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of a gRPC message. It is generous, because a raft entry can be as large as `--max-request-bytes`.
pub const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// A member with more unapplied entries than this is used last. etcd refuses writes at the same backlog.
const MAX_BACKLOG: u64 = 5000;

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let response = timeout(limit, call).await;
    response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
}

/// A member of the cluster, with the channel to it.
#[derive(Clone)]
pub struct Member {
    /// The member's client URL, as it was configured or discovered.
    pub endpoint: String,
    pub(crate) uri: Uri,
    pub(crate) channel: Channel,
    last_alert: LastAlert,
}

impl Member {
    fn new(endpoint: &str, default_to_tls: bool, dialer: &Dialer) -> anyhow::Result<Self> {
        let uri = parse_endpoint(endpoint, default_to_tls)?;
        let last_alert = LastAlert::default();
        Ok(Self {
            endpoint: endpoint.to_owned(),
            channel: recording_channel(uri.clone(), dialer, Arc::clone(&last_alert))?,
            uri,
            last_alert,
        })
    }

    /// Whether connections to the member use TLS.
    pub fn uses_tls(&self) -> bool {
        self.uri.scheme_str() == Some("https")
    }

    /// Whether a server answers a call within `wait`, even with an error. The call has no credentials, because a
    /// member without a quorum answers no login.
    pub async fn is_running(&self, wait: Duration) -> bool {
        let mut client = MaintenanceClient::new(self.channel.clone());
        match timeout(wait, client.status(StatusRequest {})).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) => !is_unanswered(&error),
            Err(_) => false,
        }
    }
}

/// A client for the members of one cluster. Clones are cheap and share connections.
#[derive(Clone)]
pub struct Members {
    configured: Arc<Vec<Member>>,
    /// The members of the last member list. `None` if the list is not used, and calls go only to `configured`.
    discovered: Option<Arc<Mutex<Vec<Member>>>>,
    pub(crate) dialer: Dialer,
    login: Option<Arc<Login>>,
    /// The timeout of a call, including the time to connect.
    pub(crate) call_timeout: Duration,
}

impl Members {
    /// Creates the channels. They connect on first use.
    ///
    /// # Errors
    /// An endpoint is invalid, or the certificates cannot be read.
    pub fn new(settings: &Client) -> anyhow::Result<Self> {
        let tls = Tls::load(
            "members",
            tls::Options {
                client_certificate: settings.certificate.as_ref().map(|pair| Pair {
                    certificate: pair.certificate.clone(),
                    key: pair.key.clone(),
                }),
                trusted_ca: settings.ca.clone(),
                insecure_skip_verify: settings.insecure_skip_verify,
                ..tls::Options::default()
            },
        )?;
        // Reload renewed certificates, because the archiver runs for longer than a certificate is valid.
        tokio::spawn(Arc::clone(&tls).reload_on_change());
        let dialer = Dialer {
            tls,
            proxies: Proxies::default(),
            connect_timeout: settings.dial_timeout,
            keepalive_interval: settings.keepalive_time,
            keepalive_timeout: match settings.keepalive_timeout {
                Duration::ZERO => KEEPALIVE_TIMEOUT,
                timeout => timeout,
            },
        };

        let members = settings
            .endpoints
            .iter()
            .map(|endpoint| Member::new(endpoint, settings.secure, &dialer));
        Ok(Self {
            configured: Arc::new(members.collect::<anyhow::Result<_>>()?),
            discovered: None,
            dialer,
            login: Login::from_settings(settings)?.map(Arc::new),
            call_timeout: settings.dial_timeout + settings.command_timeout,
        })
    }

    /// Like [`Members::new`], and calls `read_settings` again before each login, because a password file may change.
    ///
    /// # Errors
    /// As there, or the first call fails.
    pub fn with_changing_password(
        read_settings: impl Fn() -> anyhow::Result<Client> + Send + Sync + 'static,
    ) -> anyhow::Result<Self> {
        let mut members = Self::new(&read_settings()?)?;
        if let Some(login) = members.login.as_mut().and_then(Arc::get_mut) {
            login.password_source = Some(Box::new(move || {
                match read_settings().ok()?.credentials? {
                    Credentials::Password { password, .. } => Some(password),
                    Credentials::Token(_) => None,
                }
            }));
        }
        Ok(members)
    }

    /// If `enabled`, the configured endpoints are only asked for the member list, and calls go to the listed members.
    pub fn with_discovery(mut self, enabled: bool) -> Self {
        self.discovered = enabled.then(Arc::default);
        self
    }

    /// The members at the configured endpoints.
    pub fn configured(&self) -> &[Member] {
        &self.configured
    }

    /// The member at a URL from a member list, with this client's settings.
    ///
    /// # Errors
    /// The URL is invalid.
    pub fn at(&self, url: &str) -> anyhow::Result<Member> {
        // This has no effect, because listed URLs have a scheme.
        let default_to_tls = false;
        Member::new(url, default_to_tls, &self.dialer)
    }

    /// The same client with another timeout for each call.
    #[must_use]
    pub fn with_call_timeout(&self, call_timeout: Duration) -> Self {
        Self {
            call_timeout,
            ..self.clone()
        }
    }

    /// Whether the last login returned a JWT, which has three parts. `None` without a token.
    pub fn has_jwt(&self) -> Option<bool> {
        let token = self.login.as_ref()?.token()?;
        Some(token.as_bytes().split(|byte| *byte == b'.').count() == 3)
    }

    /// The members to call: the configured endpoints, or with discovery the voters of a fresh member list.
    pub async fn current(&self) -> Vec<Member> {
        let Some(discovered) = &self.discovered else {
            return self.configured.to_vec();
        };
        let known = discovered.lock().clone();
        // Ask the configured endpoints first, then the members of the last list. The first usable list wins.
        for member in self.configured.iter().chain(&known) {
            let linearizable = false;
            let Ok(urls) = self.list_voter_urls(member, linearizable).await else {
                continue;
            };
            let reuse_or_connect = |endpoint: String| {
                let existing = known.iter().find(|known| known.endpoint == endpoint);
                existing.cloned().or_else(|| self.at(&endpoint).ok())
            };
            let members: Vec<Member> = urls.into_iter().filter_map(reuse_or_connect).collect();
            if !members.is_empty() {
                discovered.lock().clone_from(&members);
                return members;
            }
        }
        self.configured.to_vec()
    }

    /// Asks `member` for the member list, and returns the first client URL of each voter.
    ///
    /// # Errors
    /// The call fails.
    pub async fn list_voter_urls(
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

    /// Calls a member, with an auth token if there are credentials. If the token is refused, logs in and retries once.
    pub(crate) async fn call_with_login<T, F: Future<Output = Result<T, Status>>>(
        &self,
        member: &Member,
        call_timeout: Duration,
        call: impl Fn(Channel, Option<Token>) -> F,
    ) -> Result<T, Status> {
        let call = |token| within(call_timeout, call(member.channel.clone(), token));
        match &self.login {
            Some(login) if login.has_password() => {
                let new_token = login.fetch_token(member.channel.clone(), Request::new);
                login.call(within(self.call_timeout, new_token), call).await
            }
            // The member's own error says why it refuses a configured token.
            login => call(login.as_deref().and_then(Login::token)).await,
        }
    }

    /// Returns the members that respond with their statuses, and the errors of the others. Members that are up to date
    /// come first, and among them the followers, because they have less load than the leader.
    pub(crate) async fn fetch_statuses(&self) -> (Vec<(Member, StatusResponse)>, Vec<String>) {
        let members = self.current().await;
        let results = join_all(members.iter().map(|member| self.status(member))).await;
        let mut reachable = Vec::new();
        let mut errors = Vec::new();
        for (member, result) in members.into_iter().zip(results) {
            match result {
                Ok(status) => reachable.push((member, status)),
                Err(error) => errors.push(describe_status(&member, &error)),
            }
        }
        reachable.sort_by_key(|(_, status)| {
            let is_leader = member_id(status) == status.leader;
            (may_be_stale(status), is_leader)
        });
        (reachable, errors)
    }

    /// The status of a member.
    ///
    /// # Errors
    /// The call or the login fails.
    pub async fn status(&self, member: &Member) -> Result<StatusResponse, Status> {
        let response = self.send(member, &StatusRequest {}, async |channel, request| {
            MaintenanceClient::new(channel).status(request).await
        });
        Ok(response.await?.into_inner())
    }

    /// Returns the first member that responds and is up to date, or else any member that responds. Choosing a live
    /// member in advance avoids retrying a request on a second member, which could apply a write twice.
    ///
    /// # Errors
    /// No member answers within `wait`.
    pub async fn reach(&self, wait: Duration) -> anyhow::Result<&Member> {
        let deadline = Instant::now() + wait;
        loop {
            let mut answers: FuturesUnordered<_> = self
                .configured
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
                    // The member is stale, or it refused the call because the user may not read the status. It is
                    // alive.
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
    /// The call or the login fails.
    pub async fn send<R: Clone, T, F: Future<Output = Result<T, Status>>>(
        &self,
        member: &Member,
        request: &R,
        call: impl Fn(Channel, Request<R>) -> F,
    ) -> Result<T, Status> {
        let with_credentials = |channel, token| call(channel, with_token(token, request.clone()));
        self.call_with_login(member, self.call_timeout, with_credentials)
            .await
    }

    /// Fetches the per-client usage counters from the member at `endpoint`, which must be a configured endpoint.
    pub async fn usage(&self, endpoint: &str) -> anyhow::Result<UsageResponse> {
        let member = self
            .configured
            .iter()
            .find(|member| member.endpoint == endpoint)
            .with_context(|| format!("{endpoint} is not among the endpoints"))?;
        let response = self.send(member, &UsageRequest {}, async |channel, request| {
            UsageClient::new(channel).list(request).await
        });
        match response.await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => {
                bail!("{endpoint} does not count usage: it is an etcd or a proxy")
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
    let is_unhealthy = status
        .errors
        .iter()
        .any(|error| contract::health::reason(error).is_some());
    is_unhealthy || status.is_learner || status.leader == 0 || backlog > MAX_BACKLOG
}

/// Whether an error comes from the connection or a timeout, and not from a response of the member.
pub fn is_unanswered(grpc_error: &Status) -> bool {
    // tonic sets a source only for transport errors.
    grpc_error.source().is_some() || grpc_error.code() == Code::DeadlineExceeded
}

/// Formats the error of a call for users: the endpoint and the root cause.
pub fn describe_status(member: &Member, grpc_error: &Status) -> String {
    // The operating system's connection error is the last in the chain.
    let causes = successors(grpc_error.source(), |error| (**error).source());
    let alert = member
        .last_alert
        .lock()
        .clone()
        .filter(|_| is_unanswered(grpc_error));
    let cause = alert.or_else(|| causes.last().map(ToString::to_string));
    let reason = match (cause, grpc_error.message()) {
        (Some(cause), _) => cause,
        (None, "") => grpc_error.code().description().to_owned(),
        (None, message) => message.to_owned(),
    };
    format!("{}: {reason}", member.endpoint)
}
