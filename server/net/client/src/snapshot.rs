//! Downloads a snapshot from the member that suits best.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use aws_lc_rs::digest;
use jiff::Timestamp;
use proto::etcdserverpb::{
    SnapshotRequest, SnapshotResponse, StatusResponse, maintenance_client::MaintenanceClient,
};
use tokio::time::timeout;
use tonic::Streaming;

use crate::{
    Member, Members, describe_status,
    members::{may_be_stale, member_id, with_token},
};

/// Bytes of the SHA-256 at the end of a snapshot.
const CHECKSUM_BYTES: usize = 32;
/// Idle timeout of a snapshot download.
const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the start of a snapshot. The member reads its whole state first.
const SNAPSHOT_START_TIMEOUT: Duration = Duration::from_secs(300);

/// An open snapshot stream for a base.
pub struct CurrentSnapshot {
    /// The status of the member that sends it.
    pub status: StatusResponse,
    /// Its chunks.
    pub blobs: Streaming<SnapshotResponse>,
    /// A time before which all acknowledged writes are in it. `None`: its member has no quorum.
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

    /// Opens a snapshot with all writes acknowledged so far. It avoids the member with the ID `previous`, so that a
    /// verification compares two members.
    pub async fn current_snapshot(
        &self,
        previous: Option<&str>,
    ) -> anyhow::Result<CurrentSnapshot> {
        let (mut candidates, errors) = self.fetch_statuses().await;
        candidates.sort_by_key(|(_, status)| {
            (
                may_be_stale(status),
                previous == Some(&format!("{:x}", member_id(status))),
            )
        });

        // A linearizable request confirms that the member has all acknowledged writes.
        for (member, status) in candidates.iter().filter(|(_, status)| status.leader != 0) {
            let confirmed = Some(Timestamp::now().as_millisecond());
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
        candidates.sort_by_key(|(_, status)| std::cmp::Reverse(status.raft_applied_index));
        let (status, blobs) = self.open_snapshot(candidates, errors).await?;
        Ok(CurrentSnapshot {
            status,
            blobs,
            confirmed: None,
        })
    }

    async fn open_snapshot(
        &self,
        candidates: Vec<(Member, StatusResponse)>,
        mut errors: Vec<String>,
    ) -> anyhow::Result<(StatusResponse, Streaming<SnapshotResponse>)> {
        for (member, status) in candidates {
            let member = &member;
            let opened = self.call(member, SNAPSHOT_START_TIMEOUT, async |channel, token| {
                let request = with_token(token, SnapshotRequest {});
                MaintenanceClient::new(channel).snapshot(request).await
            });
            match opened.await {
                Ok(blobs) => return Ok((status, blobs.into_inner())),
                Err(status) => errors.push(describe_status(member, &status)),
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
    // The last bytes so far: at the end they are the checksum.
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

        // Writing 32 KiB to the page cache is faster than passing them to another thread.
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
