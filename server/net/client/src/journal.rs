//! Follows the journal of a member: its committed entries, in order.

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
/// How long to wait for a member that is down when the others no longer have an entry.
const GAP_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often the followed member is checked by a linearizable request.
const STALE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An open journal stream.
pub struct JournalStream {
    /// What the member said about itself.
    pub opened: Opened,
    /// The position that the stream follows.
    pub after: Position,
    responses: Streaming<FollowResponse>,
    /// The first response, which may have entries already.
    first: Option<FollowResponse>,
    /// The member that sends it.
    pub endpoint: String,
}

impl JournalStream {
    /// The last moment of the first response, until that is read.
    pub fn opening_moment(&self) -> Option<Moment> {
        self.first.as_ref()?.moments.last().copied()
    }

    /// The next response. No response is lost when this is cancelled.
    pub async fn next(&mut self) -> anyhow::Result<FollowResponse> {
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

/// Why no journal could be opened.
#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    /// The logs of all members begin after the position.
    #[error("the logs of all members begin after the last archived entry")]
    Truncated,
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

/// A failed attempt to open the journal of any member.
struct OpenFailure {
    error: FollowError,
    has_unreachable_members: bool,
}

impl Members {
    /// Opens a member's journal after the position `after`, or after the newest entry with data. The next entry counts
    /// as gone only if no member has it.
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
        let (statuses, mut errors) = self.fetch_statuses().await;
        let mut truncated = 0;
        let mut unsupported = 0;
        for (member, _) in &statuses {
            let status = match self.open_journal_at(member, after).await {
                Ok(journal) => return Ok(journal),
                Err(status) => status,
            };
            match status.code() {
                Code::FailedPrecondition => {
                    return Err(OpenFailure {
                        error: FollowError::OtherHistory,
                        has_unreachable_members: false,
                    });
                }
                Code::OutOfRange => truncated += 1,
                Code::Unimplemented => unsupported += 1,
                _ => errors.push(describe_status(member, &status)),
            }
        }

        let error = match (errors.is_empty(), truncated) {
            (_, 1..) => FollowError::Truncated,
            (true, 0) if unsupported > 0 => FollowError::Unsupported,
            _ => FollowError::Failed(errors.join("; ")),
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
        let opened = self.send(member, &request, async |channel, request| {
            let mut client =
                JournalClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
            let mut responses = client.follow(request).await?.into_inner();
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

    /// Returns when the member at `endpoint` is cut off from the quorum, or no longer applies entries. Its journal then
    /// looks like that of an idle cluster.
    pub async fn wait_until_stale(&self, endpoint: &str) -> anyhow::Error {
        let members = self.current().await;
        let Some(member) = members.iter().find(|member| member.endpoint == endpoint) else {
            sleep(STALE_CHECK_INTERVAL).await;
            return anyhow!("the member is not in the member list");
        };
        loop {
            sleep(STALE_CHECK_INTERVAL).await;
            if let Err(status) = self.list_voters(member, true).await {
                return anyhow!(
                    "the member is not up to date: {}",
                    describe_status(member, &status)
                );
            }
        }
    }
}
