//! The record of a member's role, and of a change of it that is not complete.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::Context;
use config::Config;
use cutover::{Clusters, Vote};
use proto::cairnpb::{FirstMember, Fork, History};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use succession::fork::first_revision;

use crate::{
    DataPaths, create_private_folder, failure::Damaged, has_data, read_small_file, sync_folder,
    write_synced,
};

/// The file with a role in a pair of sites. It is beside the folder `member`, because some changes remove that. Such
/// a folder that is kept has a copy.
const SITE_FILE: &str = "cairn-site.json";
/// The file of a migration. It is in the folder `member`, because a vote must not outlive the copy.
const MIGRATION_FILE: &str = "cairn-migration.json";

/// A member's role. A member that has always been a primary has no record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Record {
    /// It copies an etcd, or has replaced that once it has a log. Each other role comes after this one.
    #[serde(skip)]
    Migration(Migration),
    /// It is a standby.
    Standby(Following),
    /// It was promoted with its data.
    Promoted,
    /// It was promoted without data, and gets that from the other members of this fork.
    Joined(Fork),
    /// It belongs to a primary that this fork has replaced.
    Superseded(Fork),

    /// Its data becomes that of a member of this fork.
    Promoting(Fork),
    /// Its data is removed, and it joins a fork.
    Joining {
        /// That fork.
        fork: Fork,
        /// Whether the data is only renamed, because it has writes that the fork lacks.
        keep_data: bool,
    },
    /// Its data becomes that of a standby of this fork. The members are those of its own site.
    Demoting(Fork, Vec<FirstMember>),
    /// Its superseded data becomes that of a standby, which follows nothing and waits for its promotion.
    Returning(Following),
    /// Its data is removed, and it becomes an empty standby.
    Clearing {
        /// Whether the data is only renamed.
        keep_data: bool,
        /// The members of its own site.
        members: Vec<FirstMember>,
    },
    /// Its data is removed, and the copy that it has loaded beside that takes its place.
    Swapping {
        /// Whether the data is only renamed.
        keep_data: bool,
        /// What it knows about the new copy.
        following: Following,
    },
    /// It has no copy, and goes back to the folders whose names end with this, and to their role. Only stored records
    /// have it.
    Resuming(String),
}

/// What the follower of an etcd must remember after a crash. It is written before the first data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Migration {
    /// The source, and the cluster that replaces it.
    pub clusters: Clusters,
    /// The peer URLs of the new cluster's members, by name.
    pub members: BTreeMap<String, Vec<String>>,
    /// Its part in the newest attempt to cut over.
    pub vote: Vote,
    /// How long the source may stay fenced in that attempt.
    pub max_pause_millis: u64,
    /// Client URLs of the source's members, as of that attempt.
    #[serde(default)]
    pub source_urls: Vec<String>,
    /// A raft index that the source has reached.
    #[serde(default)]
    pub source_index: u64,
}

impl Migration {
    /// The migration that has brought the member's data, also if it has another role by now.
    ///
    /// # Errors
    /// Its file is unreadable or damaged.
    pub fn read(config: &Config) -> anyhow::Result<Option<Self>> {
        let advice = "Before a cut-over, delete the data directory. After it, delete this file and remove --cairn-follow";
        read_file(&DataPaths::of(config).folder, MIGRATION_FILE, advice)
    }
}

/// What a standby knows beside its engine and its log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Following {
    /// The ID of the cluster that it follows. It is written before the first entry.
    pub source: String,
    /// The shortest lease of that cluster, in seconds.
    pub min_lease_ttl: i64,
    /// Index, term and checksum of the entry after which the log was last begun.
    pub log_start: Option<(u64, u64, u32)>,
    /// The members of its site when it was demoted. If empty, `--initial-cluster` names them.
    pub members: Vec<FirstMember>,
    /// The first attempt to promote that has stopped it at a token and was not given up, with that token.
    pub stopped_by: Option<(u64, String)>,
    /// Whether any attempt has stopped it. A member that has lost its disk since then may have served as a primary.
    pub was_stopped: bool,
    /// Whether the cluster has shown another log than the copy's. After a truncation, that could pass for a gap.
    pub has_diverged: bool,
    /// The identity of the copy if its state has none: the naming entry is delayed, or left no trace in a stored state.
    pub histories: Vec<History>,
    /// A revision far above the copy's that was seen at the other site, or 0.
    pub used_revision: i64,
    /// A promotion that is known to have replaced the cluster, or to have claimed that.
    pub successor: Option<Fork>,
    /// Whether it has begun with the data of its own former cluster.
    pub has_returned: bool,
}

impl Following {
    /// Whether an attempt has stopped it at this token, and was not given up.
    pub fn is_stopped_at(&self, token: &str) -> bool {
        self.stopped_by
            .as_ref()
            .is_some_and(|(_, own)| own == token)
    }
}

impl Record {
    /// The record of a new standby.
    pub fn new_standby() -> Self {
        Self::Standby(Following::default())
    }

    /// The record of a superseded member that is to replace its own successor.
    pub fn returning(successor: &Fork, members: Vec<FirstMember>, seen_revision: i64) -> Self {
        Self::Returning(Following {
            source: successor.cluster_id.clone(),
            members,
            has_diverged: true,
            has_returned: true,
            used_revision: first_revision(successor).max(seen_revision),
            ..Following::default()
        })
    }

    /// Reads the record of a data directory.
    ///
    /// # Errors
    /// It is unreadable or damaged.
    pub fn read(config: &Config) -> anyhow::Result<Option<Self>> {
        let advice =
            "It says whether this member is a standby. Replace the member with an empty one";
        match read_file(&config.data_dir, SITE_FILE, advice)? {
            None => Ok(Migration::read(config)?.map(Self::Migration)),
            record => Ok(record),
        }
    }

    /// Replaces the record durably.
    ///
    /// # Errors
    /// The disk fails.
    pub fn write(&self, config: &Config) -> anyhow::Result<()> {
        if let Self::Migration(migration) = self {
            let folder = DataPaths::of(config).folder;
            return write_synced(&folder, MIGRATION_FILE, &serde_json::to_vec(migration)?);
        }
        if let Self::Clearing {
            keep_data: true, ..
        }
        | Self::Joining {
            keep_data: true, ..
        }
        | Self::Swapping {
            keep_data: true, ..
        } = self
            && let Some(kept @ (Self::Standby(_) | Self::Superseded(_))) = Self::read(config)?
        {
            let folder = DataPaths::of(config).folder;
            write_synced(&folder, SITE_FILE, &serde_json::to_vec(&kept)?)?;
        }
        create_private_folder(&config.data_dir)?;
        write_synced(&config.data_dir, SITE_FILE, &serde_json::to_vec(self)?)
    }
}

/// Makes the record that of the folder `member`. A person may have deleted that, or have put a kept one in its place.
///
/// # Errors
/// The record is damaged, or the disk fails.
pub fn match_record_to_data(config: &Config) -> anyhow::Result<()> {
    let folder = DataPaths::of(config).folder;
    let [path, kept] = [&config.data_dir, &folder].map(|folder| folder.join(SITE_FILE));
    // A link to a disk that is not mounted is no deleted folder.
    let is_deleted = !folder.exists() && !folder.is_symlink();
    let changed = match Record::read(config)? {
        Some(Record::Clearing { .. } | Record::Joining { .. } | Record::Swapping { .. }) => {
            return Ok(());
        }
        _ if kept.exists() => fs::rename(&kept, &path).and_then(|()| sync_folder(&folder)),
        // The member would otherwise bootstrap an empty primary, whatever its flags and the other site say.
        Some(Record::Promoted | Record::Joined(_) | Record::Superseded(_))
            if is_deleted && !has_data(config)? =>
        {
            fs::remove_file(&path)
        }
        _ => return Ok(()),
    };
    changed
        .and_then(|()| sync_folder(&config.data_dir))
        .with_context(|| format!("could not change {}", path.display()))
}

fn read_file<T: DeserializeOwned>(
    folder: &Path,
    name: &str,
    advice: &str,
) -> anyhow::Result<Option<T>> {
    // The start of the node reports a data directory that is no directory.
    if !folder.is_dir() {
        return Ok(None);
    }
    let path = folder.join(name);
    let Some(text) = read_small_file(&path)? else {
        return Ok(None);
    };
    serde_json::from_str(&text)
        .with_context(|| Damaged(format!("{} is damaged. {advice}", path.display())))
}
