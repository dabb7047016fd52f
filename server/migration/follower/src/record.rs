//! The file that marks a data directory as a follower's, and holds its vote.

use std::collections::BTreeMap;

use anyhow::Context;
use cutover::{Clusters, Vote};
use datadir::{DataPaths, failure::Damaged, read_small_file, write_synced};
use serde::{Deserialize, Serialize};

/// The file's name, in the folder `member`. It stays after the promotion.
const RECORD_FILE: &str = "cairn-migration.json";

/// What a follower must remember after a crash. It is written before the first data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub clusters: Clusters,
    /// The peer URLs of the new cluster's members, by name.
    pub members: BTreeMap<String, Vec<String>>,
    pub vote: Vote,
    /// How long the source may stay fenced in the attempt of `vote`.
    pub max_pause_millis: u64,
    /// As in the status.
    #[serde(default)]
    pub source_urls: Vec<String>,
    /// A raft index that the source has reached.
    #[serde(default)]
    pub source_index: u64,
}

impl Record {
    pub fn read(paths: &DataPaths) -> anyhow::Result<Option<Self>> {
        let path = paths.folder.join(RECORD_FILE);
        let Some(text) = read_small_file(&path)? else {
            return Ok(None);
        };
        let record = serde_json::from_str(&text);
        let advice = "Before a cut-over, delete the data directory. After it, delete this file and remove --cairn-follow";
        record.with_context(|| Damaged(format!("{} is damaged. {advice}", path.display())))
    }

    pub fn write(&self, paths: &DataPaths) -> anyhow::Result<()> {
        write_synced(&paths.folder, RECORD_FILE, &serde_json::to_vec(self)?)
    }
}
