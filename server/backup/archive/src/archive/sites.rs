//! The claims that let only one standby succeed a primary, and only one cluster own an archive.

use std::io;

use bytes::Bytes;
use jiff::{Timestamp, tz::TimeZone};
use object_store::{PutMode, path::Path as ObjectPath};
use proto::cairnpb::Fork;
use serde::{Serialize, de::DeserializeOwned};

use super::{Archive, STALL_TIMEOUT};
use crate::{
    deadline::with_timeout,
    error::{Error, find_cause},
    http::NoConditionalWrites,
    layout::FORMAT_FOLDER,
};

/// The folder beside those of the histories. Its objects are named after clusters, because a cluster can change its
/// history. They hold no keys, and are not encrypted.
const FOLDER: &str = "sites";
/// Maximum number of claims that are read for one cluster ID.
const MAX_CLAIMS: usize = 64;

pub(super) fn site_path(name: &str) -> ObjectPath {
    ObjectPath::from(FORMAT_FOLDER).join(FOLDER).join(name)
}

fn claim_path(cluster_id: &str, earlier_claims: usize) -> ObjectPath {
    site_path(&match earlier_claims {
        0 => format!("{cluster_id}.successor.json"),
        _ => format!("{cluster_id}.successor-{}.json", earlier_claims + 1),
    })
}

fn owner_path(number: usize) -> ObjectPath {
    site_path(&format!("owner-{number}.json"))
}

fn find_successor(claims: Vec<Fork>, ancestors: &[Fork]) -> Option<Fork> {
    let is_new = |claim: &Fork| {
        ancestors
            .iter()
            .all(|ancestor| ancestor.cluster_id != claim.cluster_id)
    };
    claims.into_iter().find(is_new)
}

impl Archive {
    /// The promotions that have claimed the succession of a cluster ID, the oldest first. There can be several, because a
    /// restore can have the ID of its own ancestor.
    ///
    /// # Errors
    /// An error of the store, or a damaged object.
    pub async fn claims(&self, cluster_id: &str) -> Result<Vec<Fork>, Error> {
        let mut claims = Vec::new();
        while claims.len() < MAX_CLAIMS
            && let Some(claim) = self.get_json(&claim_path(cluster_id, claims.len())).await?
        {
            claims.push(claim);
        }
        Ok(claims)
    }

    /// The promotion that has claimed the succession of a cluster, if there is one. `ancestors` have led to that cluster.
    ///
    /// # Errors
    /// An error of the store, or a damaged object.
    pub async fn successor(
        &self,
        cluster_id: &str,
        ancestors: &[Fork],
    ) -> Result<Option<Fork>, Error> {
        Ok(find_successor(self.claims(cluster_id).await?, ancestors))
    }

    /// Tries the write of a claim on another object. Returns whether the store would refuse a second claim.
    ///
    /// # Errors
    /// A claim would fail too.
    pub async fn try_claim(&self) -> Result<bool, Error> {
        // A store without conditional writes makes a version of each try, so the name changes.
        let path_of = |day| site_path(&format!("check-{day}.json"));
        let today = Timestamp::now().to_zoned(TimeZone::UTC).date();
        let (path, content) = (path_of(today), Bytes::from_static(b"{}"));
        if !self.create(&path, content.clone()).await? {
            return Ok(true);
        }
        // A standby needs no right to delete.
        let _ = self
            .delete(today.yesterday().into_iter().map(path_of).collect())
            .await;
        Ok(!self.create(&path, content).await?)
    }

    /// Claims the succession of `fork.source`, unless it is claimed. Returns the first claim that is none of its `ancestors`.
    ///
    /// # Errors
    /// An error of the store. The claim may exist anyway.
    pub async fn claim(&self, fork: &Fork, ancestors: &[Fork]) -> Result<Fork, Error> {
        // A store that ignores the condition would replace an earlier claim, so look first.
        let claims = self.claims(&fork.source).await?;
        let path = claim_path(&fork.source, claims.len());
        if let Some(winner) = find_successor(claims, ancestors) {
            return Ok(winner);
        }
        let content = serde_json::to_vec_pretty(fork).map_err(io::Error::other)?;
        self.create(&path, content.into()).await?;
        self.get_json(&path).await?.ok_or_else(|| Error::Damaged {
            path: path.to_string(),
            problem: "it was written, and does not exist".to_owned(),
        })
    }

    /// The record with this number, from 1, of those that name the owner of the archive.
    ///
    /// # Errors
    /// An error of the store, or a damaged object.
    pub async fn owner_record<T: DeserializeOwned>(
        &self,
        number: usize,
    ) -> Result<Option<T>, Error> {
        self.get_json(&owner_path(number)).await
    }

    /// Writes such a record, unless its number is taken.
    ///
    /// # Errors
    /// An error of the store. The record may exist anyway.
    pub async fn add_owner_record(
        &self,
        number: usize,
        record: &impl Serialize,
    ) -> Result<(), Error> {
        let content = serde_json::to_vec_pretty(record).map_err(io::Error::other)?;
        self.create(&owner_path(number), content.into())
            .await
            .map(drop)
    }

    /// Writes an object unless it exists, as far as the store can tell. Returns whether it was written.
    async fn create(&self, path: &ObjectPath, content: Bytes) -> Result<bool, Error> {
        let put = |mode: PutMode| {
            self.store
                .put_opts(path, content.clone().into(), mode.into())
        };
        let create = async {
            match put(PutMode::Create).await {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
                Err(error) if find_cause::<NoConditionalWrites>(&error).is_some() => {
                    put(PutMode::Overwrite).await.map(|_| true)
                }
                result => result.map(|_| true),
            }
        };
        with_timeout(STALL_TIMEOUT, &format!("write {path}"), create).await
    }
}
