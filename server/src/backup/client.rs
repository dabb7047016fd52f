//! The client that backups and other commands use to reach the members of a cluster.

use std::{error::Error as _, iter::successors, sync::Arc, time::Duration};

use address::{Dial, Proxies, Url, request_uri, server_name};
use anyhow::{Context, anyhow, bail, ensure};
use aws_lc_rs::digest;
use config::{Client, Credentials};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use parking_lot::Mutex;
use proto::{
    cairnpb::{
        FollowRequest, FollowResponse, Moment, Opened, Position, UsageRequest, UsageResponse,
        journal_client::JournalClient, usage_client::UsageClient,
    },
    etcdserverpb::{
        AuthenticateRequest, MemberListRequest, SnapshotRequest, SnapshotResponse, StatusRequest,
        StatusResponse, auth_client::AuthClient, cluster_client::ClusterClient,
        maintenance_client::MaintenanceClient,
    },
};
use tls::{Pair, ServerName, Tls};
use tokio::time::{Instant, sleep, timeout};
use tonic::{
    Code, Request, Status, Streaming,
    metadata::{Ascii, MetadataValue},
    transport::{Channel, Endpoint, Uri},
};
use tower::{Service, service_fn};

/// The minimum keepalive interval. gRPC servers disconnect clients that ping more often.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The error for a login while authentication is disabled.
const NO_AUTH: &str = "authentication is not enabled";
/// The pause before members that did not answer are asked again.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of a message. An entry can be as large as the members allow a request to be.
pub(crate) const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// Bytes of the SHA-256 at the end of a snapshot.
const SUM_BYTES: usize = 32;
/// Idle timeout of a snapshot download.
const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the start of a snapshot. The member reads its whole state first.
const SNAPSHOT_START_TIMEOUT: Duration = Duration::from_secs(300);

/// Idle timeout of a journal. Members send a response every second.
const JOURNAL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a member that is down when the others no longer have an entry.
const GAP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often the followed member is checked by a linearizable request.
const STALE_CHECK: Duration = Duration::from_secs(5);
/// A member with more unapplied entries than this is used last. etcd refuses writes at the same backlog.
const MAX_BACKLOG: u64 = 5000;

type Token = MetadataValue<Ascii>;

/// A member.
#[derive(Clone)]
pub(crate) struct Member {
    pub endpoint: String,
    channel: Channel,
}

/// The configured endpoints. Clones are cheap and share connections.
#[derive(Clone)]
pub(crate) struct Members {
    endpoints: Arc<Vec<Member>>,
    /// The members of the last member list, if all of them are to be used.
    discovered: Option<Arc<Mutex<Vec<Member>>>>,
    dialer: Dialer,
    user: Option<(String, String)>,
    token: Arc<Mutex<Option<Token>>>,
    limit: Duration,
}

/// An open journal stream.
pub(crate) struct JournalStream {
    pub opened: Opened,
    pub after: Position,
    responses: Streaming<FollowResponse>,
    /// The first response, which may have entries already.
    first: Option<FollowResponse>,
    pub endpoint: String,
}

impl JournalStream {
    /// The last moment of the first response, until that is read.
    pub(super) fn opening_moment(&self) -> Option<Moment> {
        self.first.as_ref()?.moments.last().copied()
    }

    /// The next response. No response is lost when this is cancelled.
    pub(super) async fn next(&mut self) -> anyhow::Result<FollowResponse> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        match timeout(JOURNAL_IDLE_TIMEOUT, self.responses.message()).await {
            Ok(Ok(response)) => response.context("the member closed the stream"),
            Ok(Err(status)) => bail!("{}", status.message()),
            Err(_) => bail!("the member stopped sending"),
        }
    }
}

/// An open snapshot stream for a base.
pub(super) struct CurrentSnapshot {
    pub status: StatusResponse,
    pub blobs: Streaming<SnapshotResponse>,
    /// A time before which all acknowledged writes are in it. `None`: its member has no quorum.
    pub confirmed: Option<i64>,
}

/// Why no journal could be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FollowError {
    /// The logs of all members begin after the position.
    #[error("the logs of all members begin after the last archived entry")]
    Gone,
    /// The cluster has different entries than the archive.
    #[error("the cluster has another history than the archive")]
    OtherHistory,
    /// No member has a journal.
    #[error(
        "no member has a journal: these are etcds. Write a base of them with 'cairn backup now'"
    )]
    Unsupported,
    /// A later attempt may succeed.
    #[error("{0}")]
    Failed(String),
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
            keepalive: client.keepalive_time.max(KEEPALIVE),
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
            let channel = channel(endpoint, client.secure, &dialer);
            Ok(Member {
                endpoint: endpoint.clone(),
                channel: channel?,
            })
        });
        Ok(Self {
            endpoints: Arc::new(members.collect::<anyhow::Result<_>>()?),
            discovered: None,
            dialer,
            user,
            token: Arc::new(Mutex::new(token)),
            limit: client.dial_timeout + client.command_timeout,
        })
    }

    /// With `all`, the endpoints are only asked for the member list, and the members in it are used.
    pub(super) fn with_discovery(mut self, all: bool) -> Self {
        self.discovered = all.then(Arc::default);
        self
    }

    /// The configured endpoints with their channels, for a client that sends its own requests.
    pub fn channels(&self) -> Vec<(String, Channel)> {
        let pair = |member: &Member| (member.endpoint.clone(), member.channel.clone());
        self.endpoints.iter().map(pair).collect()
    }

    /// The members to use now.
    pub(super) async fn current(&self) -> Vec<Member> {
        let Some(discovered) = &self.discovered else {
            return self.endpoints.to_vec();
        };
        let known = discovered.lock().clone();
        for member in self.endpoints.iter().chain(&known) {
            let Ok(urls) = self.list_voters(member, false).await else {
                continue;
            };
            let connect = |endpoint: String| {
                let same = known.iter().find(|known| known.endpoint == endpoint);
                same.cloned().or_else(|| {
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
    async fn list_voters(
        &self,
        member: &Member,
        linearizable: bool,
    ) -> Result<Vec<String>, Status> {
        let list = self.call(member, self.limit, async |channel, token| {
            ClusterClient::new(channel)
                .member_list(with_token(token, MemberListRequest { linearizable }))
                .await
        });
        let voters = list
            .await?
            .into_inner()
            .members
            .into_iter()
            .filter(|member| !member.is_learner);
        Ok(voters
            .filter_map(|member| member.client_ur_ls.into_iter().next())
            .collect())
    }

    /// Calls a member, with an auth token if there are credentials. The expired token of a login is replaced once.
    async fn call<T>(
        &self,
        member: &Member,
        limit: Duration,
        call: impl AsyncFn(Channel, Option<Token>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let limited = async |token| {
            let asked = timeout(limit, call(member.channel.clone(), token)).await;
            asked.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
        };
        let known = self.token.lock().clone();
        let Some((name, password)) = &self.user else {
            return limited(known).await;
        };
        if known.is_some() {
            match limited(known).await {
                Err(status) if status.code() == Code::Unauthenticated => {}
                answer => return answer,
            }
        }
        let login = AuthenticateRequest {
            name: name.clone(),
            password: password.clone(),
        };
        let mut client = AuthClient::new(member.channel.clone());
        let token = match timeout(self.limit, client.authenticate(login)).await {
            Ok(Ok(answer)) => answer.into_inner().token.parse().ok(),
            Ok(Err(status)) if status.message().contains(NO_AUTH) => None,
            Ok(Err(status)) => return Err(status),
            Err(_) => return Err(Status::deadline_exceeded("no answer in time")),
        };
        self.token.lock().clone_from(&token);
        limited(token).await
    }

    /// Opens a member's journal after the position `after`, or after the newest entry with data. The next entry counts
    /// as gone only if no member has it.
    pub(super) async fn open_journal(
        &self,
        after: Option<Position>,
    ) -> Result<JournalStream, FollowError> {
        match self.follow_any(after).await {
            Err((FollowError::Gone, true)) => sleep(GAP_GRACE_PERIOD).await,
            followed => return followed.map_err(|(error, _)| error),
        }
        self.follow_any(after).await.map_err(|(error, _)| error)
    }

    /// The flag in the error is true if some members did not respond.
    async fn follow_any(
        &self,
        after: Option<Position>,
    ) -> Result<JournalStream, (FollowError, bool)> {
        let (found, mut failed) = self.fetch_statuses().await;
        let (mut gone, mut unsupported) = (0, 0);
        for (member, _) in &found {
            let status = match self.open_journal_at(member, after).await {
                Ok(following) => return Ok(following),
                Err(status) => status,
            };
            match status.code() {
                Code::FailedPrecondition => return Err((FollowError::OtherHistory, false)),
                Code::OutOfRange => gone += 1,
                Code::Unimplemented => unsupported += 1,
                _ => failed.push(describe_error(member, &status)),
            }
        }
        let error = match (failed.is_empty(), gone) {
            (_, 1..) => FollowError::Gone,
            (true, 0) if unsupported > 0 => FollowError::Unsupported,
            _ => FollowError::Failed(failed.join("; ")),
        };
        Err((error, !failed.is_empty()))
    }

    /// Opens the journal of one member.
    pub(super) async fn open_journal_at(
        &self,
        member: &Member,
        after: Option<Position>,
    ) -> Result<JournalStream, Status> {
        let opened = self.call(member, self.limit, async |channel, token| {
            let mut client =
                JournalClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            let responses = client
                .follow(with_token(token, FollowRequest { after }))
                .await?;
            let mut responses = responses.into_inner();
            let first = responses.message().await?;
            Ok((first.unwrap_or_default(), responses))
        });
        let (mut first, responses) = opened.await?;
        let opened = first.opened.take();
        let Some((after, opened)) = opened.and_then(|opened| Some((opened.after?, opened))) else {
            return Err(Status::unknown("the journal does not say where it begins"));
        };
        Ok(JournalStream {
            opened,
            after,
            responses,
            first: Some(first),
            endpoint: member.endpoint.clone(),
        })
    }

    /// The members that respond, and the errors of the others. Followers come first because they have less load.
    async fn fetch_statuses(&self) -> (Vec<(Member, StatusResponse)>, Vec<String>) {
        let members = self.current().await;
        let statuses = join_all(members.iter().map(|member| self.status(member))).await;
        let (mut found, mut failed) = (Vec::new(), Vec::new());
        for (member, status) in members.into_iter().zip(statuses) {
            match status {
                Ok(status) => found.push((member, status)),
                Err(status) => failed.push(describe_error(&member, &status)),
            }
        }
        found.sort_by_key(|(_, status)| (is_unfit(status), member_id(status) == status.leader));
        (found, failed)
    }

    async fn status(&self, member: &Member) -> Result<StatusResponse, Status> {
        let status = self.call(member, self.limit, async |channel, token| {
            MaintenanceClient::new(channel)
                .status(with_token(token, StatusRequest {}))
                .await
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
            let (mut answering, mut failed) = (None, Vec::new());
            while let Some((member, answer)) = answers.next().await {
                match answer {
                    Ok(status) if !is_unfit(&status) => return Ok(member),
                    Err(status) if is_unanswered(&status) => {
                        failed.push(describe_error(member, &status));
                    }
                    // A user may lack the permission for the status.
                    _ => answering = answering.or(Some(member)),
                }
            }

            if let Some(member) = answering {
                return Ok(member);
            }
            ensure!(
                Instant::now() < deadline,
                "no member answers: {}",
                failed.join("; ")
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
        self.call(member, self.limit, with_credentials).await
    }

    /// What clients use of the member at a configured endpoint.
    pub async fn usage(&self, endpoint: &str) -> anyhow::Result<UsageResponse> {
        let member = self.endpoints.iter().find(|of| of.endpoint == endpoint);
        let member = member.with_context(|| format!("{endpoint} is not among the endpoints"))?;
        let usage = self.call(member, self.limit, async |channel, token| {
            UsageClient::new(channel)
                .list(with_token(token, UsageRequest {}))
                .await
        });
        match usage.await {
            Ok(usage) => Ok(usage.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => {
                bail!("{endpoint} does not count usage: it is an etcd, a proxy, or an older Cairn")
            }
            Err(status) => bail!("{}", describe_error(member, &status)),
        }
    }

    /// Returns when the member at `endpoint` is cut off from the quorum, or no longer applies entries. Its journal then
    /// looks like that of an idle cluster.
    pub(super) async fn wait_until_stale(&self, endpoint: &str) -> anyhow::Error {
        let members = self.current().await;
        let Some(member) = members.iter().find(|member| member.endpoint == endpoint) else {
            sleep(STALE_CHECK).await;
            return anyhow!("the member is not in the member list");
        };
        loop {
            sleep(STALE_CHECK).await;
            if let Err(status) = self.list_voters(member, true).await {
                return anyhow!(
                    "the member is not up to date: {}",
                    describe_error(member, &status)
                );
            }
        }
    }

    /// Checks that at least one member responds.
    ///
    /// # Errors
    /// No member responds.
    pub async fn check(&self) -> anyhow::Result<()> {
        let (found, failed) = self.fetch_statuses().await;
        ensure!(
            !found.is_empty(),
            "no member answers: {}",
            failed.join("; ")
        );
        Ok(())
    }

    /// Opens a snapshot stream. Prefers a follower because it has less load.
    ///
    /// # Errors
    /// No member sends a snapshot.
    pub async fn snapshot(&self) -> anyhow::Result<(StatusResponse, Streaming<SnapshotResponse>)> {
        let (found, failed) = self.fetch_statuses().await;
        self.open_snapshot(found, failed).await
    }

    /// Opens a snapshot with all writes acknowledged so far. It avoids the member with the ID `previous`, so that a
    /// verification compares two members.
    pub(super) async fn current_snapshot(
        &self,
        previous: Option<&str>,
    ) -> anyhow::Result<CurrentSnapshot> {
        let (mut found, failed) = self.fetch_statuses().await;
        found.sort_by_key(|(_, status)| {
            (
                is_unfit(status),
                previous == Some(&format!("{:x}", member_id(status))),
            )
        });
        for (member, status) in found.iter().filter(|(_, status)| status.leader != 0) {
            let confirmed = Some(super::now());
            let only = vec![(member.clone(), status.clone())];
            if self.list_voters(member, true).await.is_ok()
                && let Ok((status, blobs)) = self.open_snapshot(only, Vec::new()).await
            {
                return Ok(CurrentSnapshot {
                    status,
                    blobs,
                    confirmed,
                });
            }
        }
        // Without a quorum, the member with the most entries has the best state.
        found.sort_by_key(|(_, status)| std::cmp::Reverse(status.raft_applied_index));
        let (status, blobs) = self.open_snapshot(found, failed).await?;
        Ok(CurrentSnapshot {
            status,
            blobs,
            confirmed: None,
        })
    }

    async fn open_snapshot(
        &self,
        found: Vec<(Member, StatusResponse)>,
        mut failed: Vec<String>,
    ) -> anyhow::Result<(StatusResponse, Streaming<SnapshotResponse>)> {
        for (member, status) in found {
            let member = &member;
            let opened = self.call(member, SNAPSHOT_START_TIMEOUT, async |channel, token| {
                let request = with_token(token, SnapshotRequest {});
                MaintenanceClient::new(channel).snapshot(request).await
            });
            match opened.await {
                Ok(blobs) => return Ok((status, blobs.into_inner())),
                Err(status) => failed.push(describe_error(member, &status)),
            }
        }
        bail!("no member sends a snapshot: {}", failed.join("; "))
    }
}

/// Passes each chunk of a snapshot to `take`, and verifies the SHA-256 at the end.
///
/// # Errors
/// The download fails, the checksum differs, or `take` fails.
pub(crate) async fn receive(
    parts: &mut Streaming<SnapshotResponse>,
    mut take: impl FnMut(&SnapshotResponse) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut sum = digest::Context::new(&digest::SHA256);
    // The last bytes so far: at the end they are the checksum.
    let mut tail: Vec<u8> = Vec::new();
    loop {
        let part = timeout(SNAPSHOT_IDLE_TIMEOUT, parts.message()).await;
        let part = part.context("the member stopped sending its snapshot")?;
        let part = match part {
            Ok(Some(part)) => part,
            Ok(None) => break,
            Err(status) => bail!("the snapshot broke off: {}", status.message()),
        };
        // Writing 32 KiB to the page cache is faster than passing them to another thread.
        take(&part)?;
        tail.extend_from_slice(&part.blob);
        let before = tail.len().saturating_sub(SUM_BYTES);
        sum.update(&tail[..before]);
        tail.drain(..before);
    }
    ensure!(
        tail == sum.finish().as_ref(),
        "the snapshot is damaged: its checksum does not match"
    );
    Ok(())
}

fn member_id(status: &StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.member_id)
}

/// Whether a member may lack entries that others have applied.
fn is_unfit(status: &StatusResponse) -> bool {
    let backlog = status.raft_index.saturating_sub(status.raft_applied_index);
    status.is_learner || status.leader == 0 || backlog > MAX_BACKLOG
}

/// Whether an error is of the connection, and not an answer of the member.
pub(crate) fn is_unanswered(status: &Status) -> bool {
    status.source().is_some() || status.code() == Code::DeadlineExceeded
}

pub(crate) fn describe_error(member: &Member, status: &Status) -> String {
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

fn with_token<T>(token: Option<Token>, request: T) -> Request<T> {
    let mut request = Request::new(request);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

/// The settings of connections.
#[derive(Clone)]
struct Dialer {
    tls: Arc<Tls>,
    proxies: Proxies,
    timeout: Duration,
    keepalive: Duration,
    keepalive_timeout: Duration,
}

/// A channel to an OTLP collector. Unlike members, a collector may be behind a proxy.
pub(crate) fn collector_channel(
    url: &Url,
    tls: &Arc<Tls>,
    timeout: Duration,
) -> anyhow::Result<Channel> {
    let dialer = Dialer {
        tls: Arc::clone(tls),
        proxies: Proxies::from_environment().for_grpc(),
        timeout,
        keepalive: KEEPALIVE,
        keepalive_timeout: KEEPALIVE_TIMEOUT,
    };
    channel(url.as_str(), false, &dialer)
}

/// A channel that connects on first use, and reconnects after a failure.
fn channel(endpoint: &str, secure: bool, dialer: &Dialer) -> anyhow::Result<Channel> {
    let unusable = || {
        anyhow!(
            "the endpoint {endpoint:?} names no member: give host:port, with http:// or https:// in front or nothing"
        )
    };
    let url = match (endpoint.contains("://"), secure) {
        (true, _) => Url::parse(endpoint),
        (false, true) => Url::parse(&format!("https://{endpoint}")),
        (false, false) => Url::parse(&format!("http://{endpoint}")),
    };
    let url = url.ok().filter(|url| {
        let has_port = url.port().is_some() && url.host_str().is_some();
        has_port && matches!(url.scheme(), "http" | "https")
    });
    let uri = url.and_then(|url| request_uri(&url, "/").ok());
    let uri = uri.with_context(unusable)?;
    let limit = dialer.timeout;
    let plain = address::Connector::new(Dial {
        timeout: limit,
        local: None,
        write_timeout: None,
    });
    let plain = plain.with_proxies(dialer.proxies.clone());
    let (tls, place) = (Arc::clone(&dialer.tls), uri.clone());
    let connect = move |_: Uri| {
        let (mut plain, tls, uri) = (plain.clone(), Arc::clone(&tls), place.clone());
        async move {
            if uri.scheme_str() == Some("http") {
                // Plain HTTP needs no CA bundle, and the machine may have none.
                return Ok(MaybeHttpsStream::Http(plain.call(uri).await?));
            }
            let mut config = (*tls.client_config()?).clone();
            config.alpn_protocols = vec![b"h2".to_vec()];
            let name = |uri: &Uri| ServerName::try_from(server_name(uri));
            let mut connector = HttpsConnector::new(plain, Arc::new(config), false, Arc::new(name));
            match timeout(limit, tls::with_go_errors(connector.call(uri))).await {
                Ok(connected) => connected,
                Err(_) => Err("the connection took too long".into()),
            }
        }
    };
    // The connector above handles TLS, so the library must not act on the scheme.
    let authority = uri.authority().with_context(unusable)?;
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))?
        .origin(uri)
        .http2_keep_alive_interval(dialer.keepalive)
        .keep_alive_timeout(dialer.keepalive_timeout);
    Ok(endpoint.connect_with_connector_lazy(service_fn(connect)))
}
