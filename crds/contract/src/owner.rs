//! An archive has one owner. A copy of a cluster's manifest names the same archive, and must not write to it: a rebuild
//! of the original would get the copy's data.
//!
//! The archive has a list of records that only grows, and each number is written once. A cluster with another name than
//! the owner is refused. One with the same name is a rebuild, or a copy in another Kubernetes. It asks, and gets the
//! archive unless the owner objects in time. The objection and the handover compete for the same number.

use serde::{Deserialize, Serialize};

use crate::backup::Writer;

/// The content of `owner-<number>.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The cluster that wrote the record.
    #[serde(flatten)]
    pub writer: Writer,
    /// Whether the writer owns the archive from here on. Otherwise it asks for it.
    pub owns: bool,
}

/// The next step of a cluster that wants to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// It owns the archive.
    Write,
    /// It adds a record that makes it the owner.
    Own,
    /// It owns the archive, and says so again, because another cluster has asked for it.
    Object,
    /// It adds a record that asks for the archive.
    Ask,
    /// It has asked, and becomes the owner if no objection comes in time.
    AwaitObjection,
}

/// A refusal.
#[derive(Clone, Debug)]
pub struct NotOwned {
    /// The namespace and name of the owner.
    pub owner: String,
    /// Its UID.
    pub uid: String,
    /// The value for [`Writer::takes_over`].
    pub token: String,
}

/// What `writer` does next, after these records.
///
/// # Errors
/// The archive belongs to another cluster.
pub fn decide(records: &[Record], writer: &Writer) -> Result<Next, NotOwned> {
    let is_own = |record: &Record| is_same_cluster(&record.writer, writer);

    let Some(position) = records.iter().rposition(|record| record.owns) else {
        return Ok(Next::Own);
    };
    let owner = &records[position].writer;
    let (earlier, later) = records.split_at(position + 1);
    if is_same_cluster(owner, writer) {
        return Ok(if later.is_empty() {
            Next::Write
        } else {
            Next::Object
        });
    }

    // The token names this very record, so an annotation that is left behind or copied has no effect.
    let token = format!(
        "{}-{}",
        owner.uid.get(..8).unwrap_or_default(),
        position + 1
    );
    if writer.takes_over.as_ref() == Some(&token) {
        Ok(Next::Own)
    } else if owner.name != writer.name || earlier.iter().any(is_own) {
        Err(NotOwned {
            owner: owner.name.clone(),
            uid: owner.uid.clone(),
            token,
        })
    } else if later.iter().any(is_own) {
        Ok(Next::AwaitObjection)
    } else {
        Ok(Next::Ask)
    }
}

fn is_same_cluster(one: &Writer, other: &Writer) -> bool {
    one.name == other.name && one.uid == other.uid
}
