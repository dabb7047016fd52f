//! What a standby needs of its primary's archive beside the backups: a sign of life, the newest log objects, and the
//! claim that lets only one standby succeed.

use std::io;

use futures::TryStreamExt;
use object_store::{PutMode, path::Path as ObjectPath};
use proto::cairnpb::Fork;
use serde::{Deserialize, Serialize};

use super::{Archive, STALL_TIMEOUT, history_folder};
use crate::{
    deadline::with_timeout,
    error::Error,
    layout::{FORMAT_FOLDER, HistoryId, LOG_FOLDER, LogName},
    plan,
};

/// The folder beside those of the histories. Its objects are named after clusters, because a cluster can change its
/// history. They hold no keys, and are not encrypted.
const FOLDER: &str = "sites";
const HEARTBEAT: &str = "heartbeat";
const SUCCESSOR: &str = "successor";
/// Maximum number of names in one result of [`Archive::list_logs_from`].
const MAX_LISTED_LOGS: usize = 1_000_000;

/// Shows a standby that its primary is idle, and not gone. An idle cluster has no new log objects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// At this time, in milliseconds since 1970, the last entry was that at `index`.
    pub time: i64,
    /// The index of that entry.
    pub index: u64,
    /// The promotions that led to the cluster.
    pub forks: Vec<Fork>,
    /// The last hash that was taken.
    pub hash: Option<KeysHash>,
}

/// etcd's hash of the keys up to a revision. It depends on the compacted revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysHash {
    /// The last revision that was hashed.
    pub revision: i64,
    /// The compacted revision at that time.
    pub compact_revision: i64,
    /// The hash.
    pub hash: u32,
}

/// The outcome of an attempt to claim the succession of a cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct Claim {
    /// The first claim, which may be of another standby.
    pub winner: Fork,
    /// Whether the store would have refused a second claim.
    pub is_exclusive: bool,
}

fn object_path(cluster_id: &str, kind: &str) -> ObjectPath {
    let folder = ObjectPath::from(FORMAT_FOLDER).join(FOLDER);
    folder.join(format!("{cluster_id}.{kind}.json"))
}

impl Archive {
    /// Replaces the heartbeat of a cluster.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_heartbeat(&self, cluster_id: &str, beat: &Heartbeat) -> Result<(), Error> {
        self.put_json(&object_path(cluster_id, HEARTBEAT), beat)
            .await
    }

    /// The last heartbeat of a cluster, if it has one.
    ///
    /// # Errors
    /// An error of the store, or a damaged object.
    pub async fn heartbeat(&self, cluster_id: &str) -> Result<Option<Heartbeat>, Error> {
        self.get_json(&object_path(cluster_id, HEARTBEAT)).await
    }

    /// The promotion that has claimed the succession of a cluster, if there is one.
    ///
    /// # Errors
    /// An error of the store, or a damaged object.
    pub async fn successor(&self, cluster_id: &str) -> Result<Option<Fork>, Error> {
        self.get_json(&object_path(cluster_id, SUCCESSOR)).await
    }

    /// Claims the succession of `fork.source`, unless it is claimed.
    ///
    /// # Errors
    /// An error of the store. The claim may exist anyway.
    pub async fn claim(&self, fork: &Fork) -> Result<Claim, Error> {
        let path = object_path(&fork.source, SUCCESSOR);
        let content = serde_json::to_vec_pretty(fork).map_err(io::Error::other)?;
        let create = async || {
            let mode = PutMode::Create.into();
            match self
                .store
                .put_opts(&path, content.clone().into(), mode)
                .await
            {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|_| true),
            }
        };
        let action = format!("write {path}");
        // A store that ignores the condition would replace an earlier claim, so look first.
        if let Some(winner) = self.successor(&fork.source).await? {
            let is_exclusive = true;
            return Ok(Claim {
                winner,
                is_exclusive,
            });
        }
        // Such a store also accepts the second write.
        let is_exclusive = !(with_timeout(STALL_TIMEOUT, &action, create()).await?
            && with_timeout(STALL_TIMEOUT, &action, create()).await?);
        let winner = self.successor(&fork.source).await?;
        let winner = winner.ok_or_else(|| Error::Damaged {
            path: path.to_string(),
            problem: "it was written, and does not exist".to_owned(),
        })?;
        Ok(Claim {
            winner,
            is_exclusive,
        })
    }

    /// The log objects of a history that begin after the entry at `index` or later, sorted.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn list_logs_from(
        &self,
        history: HistoryId,
        index: u64,
    ) -> Result<Vec<LogName>, Error> {
        let folder = history_folder(history).join(LOG_FOLDER);
        let offset = folder.clone().join(format!("{index:020}"));
        let mut objects = self.store.list_with_offset(Some(&folder), &offset);
        let action = format!("list {folder}");
        let mut logs = Vec::new();
        while logs.len() < MAX_LISTED_LOGS
            && let Some(object) = with_timeout(STALL_TIMEOUT, &action, objects.try_next()).await?
        {
            logs.extend(object.location.filename().and_then(LogName::parse));
        }
        plan::sort(&mut logs);
        Ok(logs)
    }
}
