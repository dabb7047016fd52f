//! etcd's snapshot files: writes them from a state, checks them, and restores data directories from them.
//!
//! Owns: the snapshot file, which is a bbolt database with a SHA-256 ([`Snapshot`], [`Status`]); the conversion of rows
//! into such a file ([`plan`], [`write`]); and the restore by the rules of `etcdutl snapshot restore`: new IDs, the
//! members, a log that begins with the snapshot, and a directory that appears atomically.
//!
//! Must never know: flags, sockets, engines, async runtimes, where a snapshot comes from.
//!
//! Start reading in `snapshot.rs` (reads and checks a file) and `database.rs` (writes one), then [`restore_with`] and
//! `target.rs` (creates the data directory). `status.rs` counts and hashes the content of a snapshot.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod compressed;
mod database;
mod error;
mod snapshot;
mod status;
mod target;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

pub use database::{Rows, State, plan, plan_by_size, write, write_with_checksum};
pub use error::Error;
pub use snapshot::{Snapshot, has_intact_sum};
use state::{Applied, Member, Members, NewCluster, ids};
pub use status::Status;
pub use target::{STAGING_DIR, StagingDir, read_snap, write_log, write_snap};
use wal::Metadata;

/// The raft term at which a restored cluster begins.
const TERM: u64 = 1;

/// The new cluster that starts from a snapshot: its members, and which of them this data is for. Give all members the
/// same list and token, or they will not recognize each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialCluster {
    /// The name of the member whose data directory is made.
    pub name: String,
    /// All members.
    pub members: Vec<InitialMember>,
    /// The cluster token, from which IDs are derived together with the peer URLs. With a different token, the new
    /// cluster rejects members of the old one.
    pub token: String,
}

/// A member of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// The member's name.
    pub name: String,
    /// The URLs at which other members reach it.
    pub peer_urls: Vec<String>,
}

/// The directories that a restore creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The data directory. It must not exist or must be empty.
    pub data_dir: PathBuf,
    /// The WAL directory; within the data directory if `None`.
    pub wal_dir: Option<PathBuf>,
}

/// Changes to revisions, as etcdutl's `--bump-revision` and `--mark-compacted` make them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Revisions {
    /// How much to add to the newest revision, so that clients that saw later revisions of the old cluster see no
    /// revision twice.
    pub bump: u64,
    /// Whether history up to the newest revision is compacted, so that watchers of the old cluster
    /// get an error instead of missing events.
    pub mark_compacted: bool,
}

/// The result of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The ID of the member that the data are for.
    pub member_id: u64,
    /// The ID of the new cluster.
    pub cluster_id: u64,
    /// The newest revision; 0 if no key was ever written.
    pub revision: i64,
}

/// Creates a data directory with etcd's database. Both etcd and Cairn can start on it.
///
/// # Errors
/// See [`restore_with`].
pub fn restore_for_etcd(
    snapshot: &Snapshot,
    cluster: &InitialCluster,
    revisions: &Revisions,
    target: &Target,
) -> Result<Restored, Error> {
    restore_with(cluster, revisions, target, |staging, new_cluster| {
        staging.write_database(snapshot, new_cluster)
    })
}

/// Creates a data directory. `write_state` durably puts the state of the new cluster into the member's folder, and
/// returns its revision.
///
/// The directory gets its content with one rename, after everything is durable. After an interruption, call this again:
/// it removes the leftovers of the interrupted call.
///
/// # Errors
/// What is wrong and what to do. The target is unchanged.
pub fn restore_with(
    cluster: &InitialCluster,
    revisions: &Revisions,
    target: &Target,
    write_state: impl FnOnce(&StagingDir<'_>, &NewCluster) -> Result<i64, Error>,
) -> Result<Restored, Error> {
    let (metadata, members) = cluster.validate_and_derive_ids()?;
    target.check()?;
    let new_cluster = NewCluster {
        applied: Applied {
            // The log of any new cluster begins with one conf change for each member.
            index: members.len() as u64,
            term: TERM,
        },
        members,
        bump: revisions.bump,
        mark_compacted: revisions.mark_compacted,
    };

    let staging = StagingDir::begin(target)?;
    let revision = staging.write_and_install(write_state, &new_cluster, metadata)?;
    Ok(Restored {
        member_id: metadata.node_id,
        cluster_id: metadata.cluster_id,
        revision,
    })
}

impl InitialCluster {
    /// Returns the IDs of the cluster and of the member that the data is for, and all members.
    ///
    /// # Errors
    /// The member list is invalid.
    pub fn validate_and_derive_ids(&self) -> Result<(Metadata, Members), Error> {
        let invalid = |problem: String| Err(Error::InitialCluster(problem));

        let mut local_id = None;
        let mut members = Vec::new();
        for InitialMember { name, peer_urls } in &self.members {
            let mut peer_urls = peer_urls.clone();
            peer_urls.sort_unstable();
            peer_urls.dedup();
            if peer_urls.is_empty() {
                return invalid(format!("member {name:?} has no peer URL"));
            }
            let added_at = None; // Only members that join later have a time in their ID.
            let id = ids::member_id(&peer_urls, &self.token, added_at);
            if *name == self.name && local_id.replace(id).is_some() {
                return invalid(format!("two members are called {name:?}"));
            }
            members.push(Member {
                id,
                peer_urls,
                name: name.clone(),
                ..Member::default()
            });
        }

        let Some(local_id) = local_id else {
            let names: Vec<&str> = self.members.iter().map(|member| &member.name[..]).collect();
            return invalid(format!(
                "couldn't find local member {:?} in the initial cluster configuration, which has {}",
                self.name,
                names.join(", ")
            ));
        };

        // No two members may share a URL. The error shows the members as `name=url`, as `--initial-cluster` does.
        let mut flag_entries: Vec<String> = members
            .iter()
            .flat_map(|member| {
                member
                    .peer_urls
                    .iter()
                    .map(|url| format!("{}={url}", member.name))
            })
            .collect();
        flag_entries.sort_unstable();
        let mut urls: Vec<&String> = members
            .iter()
            .flat_map(|member| &member.peer_urls)
            .collect();
        urls.sort_unstable();
        if let Some(duplicate) = urls.windows(2).find(|pair| pair[0] == pair[1]) {
            return invalid(format!(
                "initial cluster {} has duplicate url: give {} to one member only",
                flag_entries.join(","),
                duplicate[0]
            ));
        }
        let ids: Vec<u64> = members.iter().map(|member| member.id).collect();
        let metadata = Metadata {
            node_id: local_id,
            cluster_id: ids::cluster_id(&ids),
        };
        Ok((metadata, members.into_iter().collect()))
    }
}
