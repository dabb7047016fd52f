//! The members of a cluster, as a backup reaches them.

use std::{error::Error as _, iter::successors, sync::Arc, time::Duration};

use address::{Dial, Url, request_uri, server_name};
use anyhow::{Context, anyhow, bail, ensure};
use aws_lc_rs::digest;
use config::Client;
use futures::future::join_all;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use parking_lot::Mutex;
use proto::{
    cairnpb::{FollowRequest, FollowResponse, Opened, Position, journal_client::JournalClient},
    etcdserverpb::{
        AuthenticateRequest, MemberListRequest, SnapshotRequest, SnapshotResponse, StatusRequest,
        StatusResponse, auth_client::AuthClient, cluster_client::ClusterClient,
        maintenance_client::MaintenanceClient,
    },
};
use tls::{Pair, ServerName, Tls};
use tokio::time::{sleep, timeout};
use tonic::{
    Code, Request, Status, Streaming,
    metadata::{Ascii, MetadataValue},
    transport::{Channel, Endpoint, Uri},
};
use tower::{Service, service_fn};

/// After so long without a frame a member is asked whether it lives. gRPC's servers cut off clients that ask more often.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// What members say to a login when nobody needs one.
const NO_AUTH: &str = "authentication is not enabled";
/// The longest message: a request of a client can be as long as the members allow.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// Bytes of the SHA-256 at the end of a snapshot.
const SUM_BYTES: usize = 32;
/// How long a member may send nothing of a snapshot.
const SILENCE: Duration = Duration::from_secs(60);
/// How long a member may take to begin a snapshot: it reads its whole state first.
const SNAPSHOT: Duration = Duration::from_secs(300);

/// Members send something on a journal each second. One that is silent for so long is left.
const JOURNAL_SILENCE: Duration = Duration::from_secs(10);
/// How long a member that is down is waited for when the others no longer have an entry.
const GAP_PATIENCE: Duration = Duration::from_secs(10);
/// How often the followed member is checked by a linearizable request.
const STALE_CHECK: Duration = Duration::from_secs(5);
/// A member with more committed entries to apply is used last. etcd refuses writes from here on.
const MAX_BACKLOG: u64 = 5000;

type Token = MetadataValue<Ascii>;

/// A member.
#[derive(Clone)]
pub(super) struct Member {
    pub endpoint: String,
    channel: Channel,
}

/// All members that were named. Clones are cheap and share connections.
#[derive(Clone)]
pub(crate) struct Members {
    endpoints: Arc<Vec<Member>>,
    /// The members of the last member list, if all of them are to be used.
    discovered: Option<Arc<Mutex<Vec<Member>>>>,
    tls: Arc<Tls>,
    dial_timeout: Duration,
    user: Option<(String, String)>,
    token: Arc<Mutex<Option<Token>>>,
    limit: Duration,
}

/// A journal that is open.
pub(crate) struct Following {
    pub opened: Opened,
    pub after: Position,
    responses: Streaming<FollowResponse>,
    /// The first response, which may have entries already.
    first: Option<FollowResponse>,
    pub endpoint: String,
}

impl Following {
    /// The next response. No response is lost when this is cancelled.
    pub(super) async fn next(&mut self) -> anyhow::Result<FollowResponse> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        match timeout(JOURNAL_SILENCE, self.responses.message()).await {
            Ok(Ok(response)) => response.context("the member ended it"),
            Ok(Err(status)) => bail!("{}", status.message()),
            Err(_) => bail!("the member is silent"),
        }
    }
}

/// Why no member opens its journal.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unopened {
    /// The logs of all members begin behind the position.
    #[error("the logs of all members begin behind the last entry that is archived")]
    Gone,
    /// The cluster has other entries.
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
    /// An endpoint that names no member, or certificates that cannot be read.
    pub fn new(client: &Client) -> anyhow::Result<Self> {
        let secure =
            client.certificate.is_some() || client.ca.is_some() || client.insecure_skip_verify;
        let tls = Tls::load(
            "members",
            tls::Options {
                client_certificate: client.certificate.as_ref().map(|pair| Pair {
                    certificate: pair.certificate.clone(),
                    key: pair.key.clone(),
                }),
                trusted_ca: client.ca.clone(),
                self_made: client.insecure_skip_verify,
                ..tls::Options::default()
            },
        )?;
        // The archiver runs for longer than a certificate is valid.
        tokio::spawn(Arc::clone(&tls).follow());
        let members = client.endpoints.iter().map(|endpoint| {
            let channel = channel(endpoint, secure, &tls, client.dial_timeout);
            Ok(Member {
                endpoint: endpoint.clone(),
                channel: channel?,
            })
        });
        Ok(Self {
            endpoints: Arc::new(members.collect::<anyhow::Result<_>>()?),
            discovered: None,
            tls,
            dial_timeout: client.dial_timeout,
            user: client.user.clone(),
            token: Arc::default(),
            limit: client.dial_timeout + client.command_timeout,
        })
    }

    /// With `all`, the endpoints are only asked for the member list, and the members in it are used.
    pub(super) fn discovering(mut self, all: bool) -> Self {
        self.discovered = all.then(Arc::default);
        self
    }

    /// The members to use now.
    async fn current(&self) -> Vec<Member> {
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
                    let channel = channel(&endpoint, false, &self.tls, self.dial_timeout).ok()?;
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
        let list = self.ask(member, self.limit, async |channel, token| {
            ClusterClient::new(channel)
                .member_list(with(token, MemberListRequest { linearizable }))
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

    /// Asks a member something, with a token if the user has one. A token that has ended is replaced once.
    async fn ask<T>(
        &self,
        member: &Member,
        limit: Duration,
        ask: impl AsyncFn(Channel, Option<Token>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let limited = async |token| {
            let asked = timeout(limit, ask(member.channel.clone(), token)).await;
            asked.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
        };
        let Some((name, password)) = &self.user else {
            return limited(None).await;
        };
        let known = self.token.lock().clone();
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

    /// Opens the journal of a member, behind `after` or behind the newest entry. Only when no member has the next entry
    /// it counts as gone.
    pub(super) async fn follow(&self, after: Option<Position>) -> Result<Following, Unopened> {
        match self.follow_any(after).await {
            Err((Unopened::Gone, true)) => sleep(GAP_PATIENCE).await,
            followed => return followed.map_err(|(error, _)| error),
        }
        self.follow_any(after).await.map_err(|(error, _)| error)
    }

    /// An error comes with whether some members did not answer.
    async fn follow_any(&self, after: Option<Position>) -> Result<Following, (Unopened, bool)> {
        let (found, mut failed) = self.statuses().await;
        let (mut gone, mut unsupported) = (0, 0);
        for (member, _) in &found {
            let opened = self.ask(member, self.limit, async |channel, token| {
                let mut client =
                    JournalClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
                let responses = client.follow(with(token, FollowRequest { after })).await?;
                let mut responses = responses.into_inner();
                let first = responses.message().await?;
                Ok((first.unwrap_or_default(), responses))
            });
            let status = match opened.await {
                Ok((mut first, responses)) => {
                    let opened = first.opened.take();
                    match opened.and_then(|opened| Some((opened.after?, opened))) {
                        Some((after, opened)) => {
                            return Ok(Following {
                                opened,
                                after,
                                responses,
                                first: Some(first),
                                endpoint: member.endpoint.clone(),
                            });
                        }
                        None => Status::unknown("the journal does not say where it begins"),
                    }
                }
                Err(status) => status,
            };
            match status.code() {
                Code::FailedPrecondition => return Err((Unopened::OtherHistory, false)),
                Code::OutOfRange => gone += 1,
                Code::Unimplemented => unsupported += 1,
                _ => failed.push(said(member, &status)),
            }
        }
        let error = match (failed.is_empty(), gone) {
            (_, 1..) => Unopened::Gone,
            (true, 0) if unsupported > 0 => Unopened::Unsupported,
            _ => Unopened::Failed(failed.join("; ")),
        };
        Err((error, !failed.is_empty()))
    }

    /// The members that answer, and why the others do not. Followers come first: they have less to do.
    async fn statuses(&self) -> (Vec<(Member, StatusResponse)>, Vec<String>) {
        let members = self.current().await;
        let statuses = join_all(members.iter().map(|member| self.status(member))).await;
        let (mut found, mut failed) = (Vec::new(), Vec::new());
        for (member, status) in members.into_iter().zip(statuses) {
            match status {
                Ok(status) => found.push((member, status)),
                Err(status) => failed.push(said(&member, &status)),
            }
        }
        found.sort_by_key(|(_, status)| (is_unfit(status), member_id(status) == status.leader));
        (found, failed)
    }

    async fn status(&self, member: &Member) -> Result<StatusResponse, Status> {
        let status = self.ask(member, self.limit, async |channel, token| {
            MaintenanceClient::new(channel)
                .status(with(token, StatusRequest {}))
                .await
        });
        Ok(status.await?.into_inner())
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
                return anyhow!("the member is not up to date: {}", said(member, &status));
            }
        }
    }

    /// Looks whether a member answers.
    ///
    /// # Errors
    /// None does.
    pub async fn check(&self) -> anyhow::Result<()> {
        let (found, failed) = self.statuses().await;
        ensure!(
            !found.is_empty(),
            "no member answers: {}",
            failed.join("; ")
        );
        Ok(())
    }

    /// Opens a snapshot, of a follower if there is one: it has less to do.
    ///
    /// # Errors
    /// No member sends one.
    pub async fn snapshot(&self) -> anyhow::Result<(StatusResponse, Streaming<SnapshotResponse>)> {
        let (found, failed) = self.statuses().await;
        self.open_snapshot(found, failed).await
    }

    /// The same with all writes that were acknowledged so far. It avoids the member with the ID `previous`: a verification
    /// then compares two members.
    pub(super) async fn current_snapshot(
        &self,
        previous: Option<&str>,
    ) -> anyhow::Result<(StatusResponse, Streaming<SnapshotResponse>)> {
        let (mut found, failed) = self.statuses().await;
        found.sort_by_key(|(_, status)| {
            (
                is_unfit(status),
                previous == Some(&format!("{:x}", member_id(status))),
            )
        });
        if let Some((member, _)) = found.first() {
            // Without a quorum this fails, and what the member has is the best that there is.
            let _ = self.list_voters(member, true).await;
        }
        self.open_snapshot(found, failed).await
    }

    async fn open_snapshot(
        &self,
        found: Vec<(Member, StatusResponse)>,
        mut failed: Vec<String>,
    ) -> anyhow::Result<(StatusResponse, Streaming<SnapshotResponse>)> {
        for (member, status) in found {
            let member = &member;
            let opened = self.ask(member, SNAPSHOT, async |channel, token| {
                let request = with(token, SnapshotRequest {});
                MaintenanceClient::new(channel).snapshot(request).await
            });
            match opened.await {
                Ok(blobs) => return Ok((status, blobs.into_inner())),
                Err(status) => failed.push(said(member, &status)),
            }
        }
        bail!("no member sends a snapshot: {}", failed.join("; "))
    }
}

/// Gives `take` each part of a snapshot, and compares the whole with its SHA-256.
///
/// # Errors
/// The member's, and those of `take`.
pub(crate) async fn receive(
    parts: &mut Streaming<SnapshotResponse>,
    mut take: impl FnMut(&SnapshotResponse) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut sum = digest::Context::new(&digest::SHA256);
    // The last bytes so far: at the end they are the checksum.
    let mut tail: Vec<u8> = Vec::new();
    loop {
        let part = timeout(SILENCE, parts.message()).await;
        let part = part.context("the member stopped sending its snapshot")?;
        let part = match part {
            Ok(Some(part)) => part,
            Ok(None) => break,
            Err(status) => bail!("the snapshot broke off: {}", status.message()),
        };
        // 32 KiB into the page cache: shorter than handing them to another thread.
        take(&part)?;
        tail.extend_from_slice(&part.blob);
        let before = tail.len().saturating_sub(SUM_BYTES);
        sum.update(&tail[..before]);
        tail.drain(..before);
    }
    ensure!(
        tail == sum.finish().as_ref(),
        "the snapshot came damaged: its checksum does not fit"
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

fn said(member: &Member, status: &Status) -> String {
    // What the system says of a connection is at the end.
    let causes = successors(status.source(), |error| (**error).source());
    let cause = causes.last().map(ToString::to_string);
    let reason = match (cause, status.message()) {
        (Some(cause), _) => cause,
        (None, "") => status.code().description().to_owned(),
        (None, message) => message.to_owned(),
    };
    format!("{}: {reason}", member.endpoint)
}

fn with<T>(token: Option<Token>, request: T) -> Request<T> {
    let mut request = Request::new(request);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

/// A connection that is made when it is needed, and again when it breaks.
fn channel(
    endpoint: &str,
    secure: bool,
    tls: &Arc<Tls>,
    limit: Duration,
) -> anyhow::Result<Channel> {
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
    let plain = address::Connector::new(Dial {
        timeout: limit,
        local: None,
        write_timeout: None,
    });
    let (tls, place) = (Arc::clone(tls), uri.clone());
    let connect = move |_: Uri| {
        let (mut plain, tls, uri) = (plain.clone(), Arc::clone(&tls), place.clone());
        async move {
            if uri.scheme_str() == Some("http") {
                // It needs no CAs, and the machine may have none.
                return Ok(MaybeHttpsStream::Http(plain.call(uri).await?));
            }
            let mut config = (*tls.client_config()?).clone();
            config.alpn_protocols = vec![b"h2".to_vec()];
            let name = |uri: &Uri| ServerName::try_from(server_name(uri));
            let mut connector = HttpsConnector::new(plain, Arc::new(config), false, Arc::new(name));
            match timeout(limit, tls::explained(connector.call(uri))).await {
                Ok(connected) => connected,
                Err(_) => Err("the connection took too long".into()),
            }
        }
    };
    // The connection is made above, so the library is not to look at the scheme.
    let authority = uri.authority().with_context(unusable)?;
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))?
        .origin(uri)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT);
    Ok(endpoint.connect_with_connector_lazy(service_fn(connect)))
}
