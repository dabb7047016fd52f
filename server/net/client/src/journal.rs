//! Follows a member's journal: a gRPC stream of its applied raft entries, which Cairn serves and etcd does not.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use proto::cairnpb::{
    FollowRequest, FollowResponse, Moment, Opened, Position, journal_client::JournalClient,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, Streaming};

use crate::{MAX_MESSAGE_BYTES, Member, Members, describe_status};

/// Idle timeout of a journal. Members send a response every second.
const JOURNAL_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// If no reachable member has the next entry, how long to wait for an unreachable member that may still have it.
const GAP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often the followed member is checked by a linearizable request.
const STALE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An open journal stream.
pub struct JournalStream {
    /// How the member described itself and its cluster when it opened the stream.
    pub opened: Opened,
    /// The entry after which the stream begins.
    pub after: Position,
    responses: Streaming<FollowResponse>,
    /// The first response, until `next` returns it. It was read when the stream was opened, and may have entries.
    first_response: Option<FollowResponse>,
    /// The endpoint of the member that sends the stream.
    pub endpoint: String,
}

impl JournalStream {
    /// The member's applied index and clock when the stream was opened. `None` after the first call of `next`.
    pub fn opening_moment(&self) -> Option<Moment> {
        self.first_response.as_ref()?.moments.last().copied()
    }

    /// The next response. No response is lost when this is cancelled.
    pub async fn next(&mut self) -> anyhow::Result<FollowResponse> {
        if let Some(first) = self.first_response.take() {
            return Ok(first);
        }
        match timeout(JOURNAL_IDLE_TIMEOUT, self.responses.message()).await {
            Ok(Ok(response)) => response.context("the member closed the stream"),
            Ok(Err(status)) => bail!("{}", status.message()),
            Err(_) => bail!("the member stopped sending"),
        }
    }
}

/// Why no journal could be opened.
#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    /// Every reachable member has already truncated the next entry from its raft log.
    #[error("the logs of all members begin after the last archived entry")]
    Truncated,
    /// The cluster's raft log does not contain the archive's last entry, so it cannot continue the archive.
    #[error("the cluster has another history than the archive")]
    OtherHistory,
    /// No member serves the journal (the stream of applied entries), because all are etcd members.
    #[error(
        "no member has a journal: these are etcds. Write a base of them with 'cairn backup now'"
    )]
    Unsupported,
    /// The members were unreachable or returned other errors. A later attempt may succeed.
    #[error("{0}")]
    Failed(String),
}

/// A failed attempt to open the journal of any member.
struct OpenFailure {
    error: FollowError,
    has_unreachable_members: bool,
}

impl Members {
    /// Streams the applied entries after the position `after`, or with `None` after the newest entry with data.
    /// If the reachable members have truncated the next entry, one that is down may have it, so this retries once.
    pub async fn open_journal(
        &self,
        after: Option<Position>,
    ) -> Result<JournalStream, FollowError> {
        match self.open_any_journal(after).await {
            Err(OpenFailure {
                error: FollowError::Truncated,
                has_unreachable_members: true,
            }) => sleep(GAP_GRACE_PERIOD).await,
            opened => return opened.map_err(|failure| failure.error),
        }
        self.open_any_journal(after)
            .await
            .map_err(|failure| failure.error)
    }

    /// Opens the journal of the first member that can continue after the position.
    async fn open_any_journal(
        &self,
        after: Option<Position>,
    ) -> Result<JournalStream, OpenFailure> {
        let (reachable, mut errors) = self.fetch_statuses().await;
        let mut truncated_count = 0;
        let mut unsupported_count = 0;
        for (member, _) in &reachable {
            let error = match self.open_journal_at(member, after).await {
                Ok(journal) => return Ok(journal),
                Err(error) => error,
            };
            match error.code() {
                // The member's log has a different entry at `after`, or ends before it.
                Code::FailedPrecondition => {
                    return Err(OpenFailure {
                        error: FollowError::OtherHistory,
                        has_unreachable_members: false,
                    });
                }
                Code::OutOfRange => truncated_count += 1,
                Code::Unimplemented => unsupported_count += 1,
                _ => errors.push(describe_status(member, &error)),
            }
        }

        // Report truncation despite other errors: `open_journal` then waits for the members that failed.
        let error = if truncated_count > 0 {
            FollowError::Truncated
        } else if errors.is_empty() && unsupported_count > 0 {
            FollowError::Unsupported
        } else {
            FollowError::Failed(errors.join("; "))
        };
        Err(OpenFailure {
            error,
            has_unreachable_members: !errors.is_empty(),
        })
    }

    /// Opens the journal of one member.
    pub async fn open_journal_at(
        &self,
        member: &Member,
        after: Option<Position>,
    ) -> Result<JournalStream, Status> {
        let request = FollowRequest { after };
        let first_read = self.send(member, &request, async |channel, request| {
            let mut client =
                JournalClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            let mut responses = client.follow(request).await?.into_inner();
            let first = responses.message().await?;
            Ok((first.unwrap_or_default(), responses))
        });
        let (mut first, responses) = first_read.await?;

        let description = first.opened.take();
        let start = description.as_ref().and_then(|opened| opened.after);
        let (Some(opened), Some(after)) = (description, start) else {
            return Err(Status::unknown("the journal does not say where it begins"));
        };
        Ok(JournalStream {
            opened,
            after,
            responses,
            first_response: Some(first),
            endpoint: member.endpoint.clone(),
        })
    }

    /// Returns when the member at `endpoint` has lost the quorum, or no longer applies entries. This needs a separate
    /// check, because the journal of such a member looks like that of an idle cluster.
    pub async fn wait_until_stale(&self, endpoint: &str) -> anyhow::Error {
        let members = self.current().await;
        let Some(member) = members.iter().find(|member| member.endpoint == endpoint) else {
            // Pause first, so that a caller that reconnects at once does not spin.
            sleep(STALE_CHECK_INTERVAL).await;
            return anyhow!("the member is not in the member list");
        };
        loop {
            sleep(STALE_CHECK_INTERVAL).await;
            // Any linearizable request serves as the check: it succeeds only on a member that is up to date.
            let linearizable = true;
            if let Err(status) = self.list_voter_urls(member, linearizable).await {
                return anyhow!(
                    "the member is not up to date: {}",
                    describe_status(member, &status)
                );
            }
        }
    }
}
