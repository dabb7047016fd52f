//! The sign of life that a primary leaves in its archive. In a versioned bucket each write is a version, and stores limit
//! those of one object. So the heartbeat moves to a new object every hour, and when a write is refused.

use std::{cmp::Reverse, time::Duration};

use futures::{StreamExt, TryStreamExt};
use object_store::path::Path as ObjectPath;
use proto::cairnpb::{Fork, History};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Archive, STALL_TIMEOUT, sites::site_path};
use crate::{deadline::with_timeout, error::Error};

/// Maximum number of writes of one object.
const MAX_VERSIONS: u32 = 720;
/// A reader looks for another object when its own has not changed for this long.
const OVERDUE_AFTER: Duration = Duration::from_secs(6);
/// Names sort from new to old, so one page has the newest, also in a bucket that refuses deletions.
const MAX_LISTED: usize = 1000;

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
    /// The revision at that time.
    pub revision: i64,
    /// The history of the cluster, after its ancestors.
    pub lineage: Vec<History>,
    /// Whether the cluster has stopped its writes for a successor.
    pub is_fenced: bool,
    /// The name of its site.
    pub site: String,
    /// The cluster that it finds accepting writes at the other site, or empty.
    pub rival: String,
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

/// The object that a reader or writer has used last.
#[derive(Debug, Default)]
pub struct HeartbeatObject {
    cluster_id: String,
    path: Option<ObjectPath>,
    versions: u32,
    /// The time in the last heartbeat that was read, and when that was new.
    last_read: Option<(i64, Instant)>,
}

fn folder(cluster_id: &str) -> ObjectPath {
    site_path(&format!("{cluster_id}.heartbeats"))
}

impl HeartbeatObject {
    fn switch_to(&mut self, cluster_id: &str) {
        if self.cluster_id != cluster_id {
            *self = Self {
                cluster_id: cluster_id.to_owned(),
                ..Self::default()
            };
        }
    }
}

impl Archive {
    /// Replaces the heartbeat of a cluster.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_heartbeat(
        &self,
        cluster_id: &str,
        beat: &Heartbeat,
        object: &mut HeartbeatObject,
    ) -> Result<(), Error> {
        object.switch_to(cluster_id);
        match &object.path {
            Some(path)
                if object.versions < MAX_VERSIONS && self.put_json(path, beat).await.is_ok() => {}
            _ => {
                let earlier = self.list_heartbeats(cluster_id).await?;
                let path =
                    folder(cluster_id).join(format!("{}.json", i64::MAX.abs_diff(beat.time)));
                self.put_json(&path, beat).await?;
                // A bucket may refuse deletions, and readers do not need them.
                let _ = self
                    .delete(earlier.into_iter().filter(|other| *other != path).collect())
                    .await;
                (object.path, object.versions) = (Some(path), 0);
            }
        }
        object.versions += 1;
        Ok(())
    }

    /// The last heartbeat of a cluster, if it has one. That takes one request while `object` keeps changing.
    ///
    /// # Errors
    /// An error of the store, or a damaged object.
    pub async fn heartbeat(
        &self,
        cluster_id: &str,
        object: &mut HeartbeatObject,
    ) -> Result<Option<Heartbeat>, Error> {
        object.switch_to(cluster_id);
        if let Some(path) = &object.path
            && let Some(beat) = self.get_json::<Heartbeat>(path).await?
        {
            let unchanged = object.last_read.filter(|(time, _)| *time == beat.time);
            let (_, since) = object
                .last_read
                .insert(unchanged.unwrap_or((beat.time, Instant::now())));
            if since.elapsed() < OVERDUE_AFTER {
                return Ok(Some(beat));
            }
        }

        let Some(path) = self.list_heartbeats(cluster_id).await?.into_iter().next() else {
            return Ok(None);
        };
        let beat = self.get_json::<Heartbeat>(&path).await?;
        if let Some(beat) = &beat {
            (object.path, object.last_read) = (Some(path), Some((beat.time, Instant::now())));
        }
        Ok(beat)
    }

    /// The object that was written last comes first. With two archivers, that need not be the one that was created last.
    async fn list_heartbeats(&self, cluster_id: &str) -> Result<Vec<ObjectPath>, Error> {
        let folder = folder(cluster_id);
        let objects = self
            .store
            .list(Some(&folder))
            .take(MAX_LISTED)
            .try_collect();
        let mut objects: Vec<_> =
            with_timeout(STALL_TIMEOUT, &format!("list {folder}"), objects).await?;
        objects.sort_by_key(|object| Reverse(object.last_modified));
        Ok(objects.into_iter().map(|object| object.location).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Location, Variables};

    #[tokio::test(start_paused = true)]
    async fn reader_follows_the_heartbeat_to_each_new_object() {
        let folder = tempfile::tempdir().unwrap();
        let (location, create) = (Location::Folder(folder.path().to_owned()), true);
        let archive = Archive::open(&location, &Variables::new(), create)
            .await
            .unwrap();
        let beat = |time| Heartbeat {
            time,
            ..Heartbeat::default()
        };
        let (mut writer, mut reader) = Default::default();
        assert_eq!(archive.heartbeat("a", &mut reader).await.unwrap(), None);

        let mut paths = Vec::new();
        for time in 2..8 {
            tokio::time::advance(OVERDUE_AFTER).await;
            archive
                .put_heartbeat("a", &beat(time), &mut writer)
                .await
                .unwrap();
            assert_eq!(
                archive.heartbeat("a", &mut reader).await.unwrap(),
                Some(beat(time))
            );
            paths.extend(archive.list_heartbeats("a").await.unwrap());
            writer.versions += MAX_VERSIONS / 2;
        }
        paths.dedup();
        assert_eq!(paths.len(), 3);
    }
}
