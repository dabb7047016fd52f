//! The file with a member's role, and with a change of it that is not complete.

use std::path::Path;

use anyhow::Context;
use datadir::{create_private_folder, failure::Damaged, read_small_file, write_synced};
use proto::cairnpb::{FirstMember, Fork, History};
use serde::{Deserialize, Serialize};
use succession::fork::first_revision;

/// The file's name. It is beside the folder `member`, because some changes remove that.
const RECORD_FILE: &str = "cairn-site.json";

/// A member's role. A member that has always been a primary has no record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Record {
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
}

/// What a standby knows beside its engine and its log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Following {
    /// The ID of the cluster that it follows. It is written before the first entry.
    pub(crate) source: String,
    /// The shortest lease of that cluster, in seconds.
    pub(crate) min_lease_ttl: i64,
    /// Index, term and checksum of the entry after which the log was last begun.
    pub(crate) log_start: Option<(u64, u64, u32)>,
    /// The members of its site when it was demoted. If empty, `--initial-cluster` names them.
    pub(crate) members: Vec<FirstMember>,
    /// The first attempt to promote that has stopped it at a token and was not given up, with that token.
    pub(crate) stopped_by: Option<(u64, String)>,
    /// Whether any attempt has stopped it. A member that has lost its disk since then may have served as a primary.
    pub(crate) was_stopped: bool,
    /// Whether the cluster has shown another log than the copy's. After a truncation, that could pass for a gap.
    pub(crate) has_diverged: bool,
    /// The identity of the copy if its state has none, because an earlier release has applied the naming entry.
    pub(crate) histories: Vec<History>,
    /// A revision far above the copy's that was seen at the other site, or 0.
    pub(crate) used_revision: i64,
    /// A promotion that is known to have replaced the cluster, or to have claimed that.
    pub(crate) successor: Option<Fork>,
}

impl Following {
    pub(crate) fn is_stopped_at(&self, token: &str) -> bool {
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
            used_revision: first_revision(successor).max(seen_revision),
            ..Following::default()
        })
    }

    /// Reads the record of a data directory.
    ///
    /// # Errors
    /// It is unreadable or damaged.
    pub fn read(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = data_dir.join(RECORD_FILE);
        // The start of the node reports a data directory that is no directory.
        if !data_dir.is_dir() {
            return Ok(None);
        }
        let Some(text) = read_small_file(&path)? else {
            return Ok(None);
        };
        let advice =
            "It says whether this member is a standby. Replace the member with an empty one";
        serde_json::from_str(&text)
            .with_context(|| Damaged(format!("{} is damaged. {advice}", path.display())))
    }

    /// Replaces the record durably.
    ///
    /// # Errors
    /// The disk fails.
    pub fn write(&self, data_dir: &Path) -> anyhow::Result<()> {
        create_private_folder(data_dir)?;
        write_synced(data_dir, RECORD_FILE, &serde_json::to_vec(self)?)
    }
}
