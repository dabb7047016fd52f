//! Chooses a member, and downloads its snapshot.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use aws_lc_rs::digest;
use jiff::Timestamp;
use proto::etcdserverpb::{
    SnapshotRequest, SnapshotResponse, StatusResponse, maintenance_client::MaintenanceClient,
};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::{
    Member, Members, describe_status,
    members::{may_be_stale, member_id},
    with_token,
};

/// Bytes of the SHA-256 at the end of a snapshot.
const CHECKSUM_BYTES: usize = 32;
/// Idle timeout of a snapshot download.
const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the start of a snapshot. The member reads its whole state first.
const SNAPSHOT_START_TIMEOUT: Duration = Duration::from_secs(300);

/// An open snapshot stream, from which a full backup is made.
pub struct CurrentSnapshot {
    /// The status of the member that sends the snapshot.
    pub status: StatusResponse,
    /// The chunks of the snapshot.
    pub blobs: Streaming<SnapshotResponse>,
    /// The snapshot has all writes that were acknowledged before this time, in milliseconds since 1970. `None` if the
    /// member has no quorum to confirm that.
    pub confirmed: Option<i64>,
}

impl Members {
    /// Opens a snapshot stream. Prefers a follower because it has less load.
    ///
    /// # Errors
    /// No member sends a snapshot.
    pub async fn snapshot(&self) -> anyhow::Result<(StatusResponse, Streaming<SnapshotResponse>)> {
        let (candidates, errors) = self.fetch_statuses().await;
        self.open_snapshot(candidates, errors).await
    }

    /// Opens a snapshot with all writes acknowledged so far. Avoids the member with the hexadecimal ID
    /// `previous_sender`, so that consecutive backups come from different members, and verification can compare them.
    pub async fn current_snapshot(
        &self,
        previous_sender: Option<&str>,
    ) -> anyhow::Result<CurrentSnapshot> {
        let (mut candidates, errors) = self.fetch_statuses().await;
        candidates.sort_by_key(|(_, status)| {
            let sent_previous = previous_sender == Some(&format!("{:x}", member_id(status)));
            (may_be_stale(status), sent_previous)
        });

        // Any linearizable request confirms that the member has all writes that were acknowledged before it began.
        for (member, status) in candidates.iter().filter(|(_, status)| status.leader != 0) {
            let started_at_millis = Timestamp::now().as_millisecond();
            let this_member = vec![(member.clone(), status.clone())];
            let earlier_errors = Vec::new();
            let linearizable = true;
            if self.list_voter_urls(member, linearizable).await.is_ok()
                && let Ok((status, blobs)) = self.open_snapshot(this_member, earlier_errors).await
            {
                return Ok(CurrentSnapshot {
                    status,
                    blobs,
                    confirmed: Some(started_at_millis),
                });
            }
        }

        // Without a quorum, no member can confirm that it is current. Prefer the one that has applied the most entries.
        candidates.sort_by_key(|(_, status)| std::cmp::Reverse(status.raft_applied_index));
        let (status, blobs) = self.open_snapshot(candidates, errors).await?;
        Ok(CurrentSnapshot {
            status,
            blobs,
            confirmed: None,
        })
    }

    /// Opens the snapshot stream of one member.
    ///
    /// # Errors
    /// The call or the login fails.
    pub async fn snapshot_of(
        &self,
        member: &Member,
    ) -> Result<Streaming<SnapshotResponse>, Status> {
        let opened =
            self.call_with_login(member, SNAPSHOT_START_TIMEOUT, async |channel, token| {
                let request = with_token(token, SnapshotRequest {});
                MaintenanceClient::new(channel).snapshot(request).await
            });
        Ok(opened.await?.into_inner())
    }

    /// Opens the snapshot of the first candidate that sends one. If none does, the error also lists the earlier
    /// `errors`.
    async fn open_snapshot(
        &self,
        candidates: Vec<(Member, StatusResponse)>,
        mut errors: Vec<String>,
    ) -> anyhow::Result<(StatusResponse, Streaming<SnapshotResponse>)> {
        for (member, status) in candidates {
            match self.snapshot_of(&member).await {
                Ok(blobs) => return Ok((status, blobs)),
                Err(error) => errors.push(describe_status(&member, &error)),
            }
        }
        bail!("no member sends a snapshot: {}", errors.join("; "))
    }
}

/// Passes each chunk of a snapshot to `consume`, and verifies the SHA-256 at the end.
///
/// # Errors
/// The download fails, the checksum differs, or `consume` fails.
pub async fn receive(
    chunks: &mut Streaming<SnapshotResponse>,
    mut consume: impl FnMut(&SnapshotResponse) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut hasher = digest::Context::new(&digest::SHA256);
    // The last 32 bytes received so far. They are not hashed yet, because at the end of the stream they are the
    // checksum.
    let mut tail: Vec<u8> = Vec::new();
    loop {
        let chunk = timeout(SNAPSHOT_IDLE_TIMEOUT, chunks.message())
            .await
            .context("the member stopped sending its snapshot")?;
        let chunk = match chunk {
            Ok(Some(chunk)) => chunk,
            Ok(None) => break,
            Err(status) => bail!("the snapshot broke off: {}", status.message()),
        };

        // `consume` may block briefly: writing a 32 KiB chunk to the page cache is faster than passing it to a thread.
        consume(&chunk)?;
        tail.extend_from_slice(&chunk.blob);
        let data_bytes = tail.len().saturating_sub(CHECKSUM_BYTES);
        hasher.update(&tail[..data_bytes]);
        tail.drain(..data_bytes);
    }

    ensure!(
        tail == hasher.finish().as_ref(),
        "the snapshot is damaged: its checksum does not match"
    );
    Ok(())
}
