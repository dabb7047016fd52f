//! What is checked before the first write: the cluster, the user's rights, and the room.

use anyhow::{Result, ensure};
use bytes::Bytes;
use proto::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
    keys::next_key,
};

use super::{
    Plan,
    apply::BATCH_STEPS,
    file::{Step, Value},
};
use crate::{
    Room, if_permitted,
    text::{escape, size},
};

/// What a version takes in a database beside its key and value. The quota charges a request twice that.
const VERSION_OVERHEAD: u64 = 128;
/// What `storedBytes` counts beside a key and its value.
const KEY_OVERHEAD: usize = 16;
/// Half of a page of etcd. It rounds each leaf, which has two keys or more, up to whole pages.
const HALF_PAGE_BYTES: u64 = 2048;
/// An undo leaves this part of the free room to other writers.
const RESERVE_DIVISOR: u64 = 10;

/// The writes do not fit into the cluster's quota.
#[derive(Debug, thiserror::Error)]
#[error("the undo needs {}, and may take only {} of the quota. Raise --quota-backend-bytes, or free space. Then disarm any alarm", size(*.needed), size(*.usable))]
pub struct NoRoom {
    needed: u64,
    usable: u64,
}

pub(super) fn database_bytes(step: &Step) -> u64 {
    (step.key.len() + step.value_bytes()) as u64 + VERSION_OVERHEAD
}

impl Plan {
    /// Checks that the remaining writes can be made, and changes nothing. Returns a warning if the room is unknown.
    ///
    /// # Errors
    /// [`super::OtherCluster`] or [`NoRoom`]; a right is missing; a limit would be exceeded; or the cluster fails.
    pub async fn check(&self) -> Result<Option<&'static str>> {
        // A person may take long to decide, and a tunnel or a name may lead elsewhere by then.
        self.origin().check(&self.cluster, &self.span).await?;
        self.check_rights().await?;
        self.check_prefix_limits().await?;
        let warning = "The cluster does not show its quota. Check that it has room for these keys.";
        Ok(self.check_room().await?.is_none().then_some(warning))
    }

    /// Returns the bytes that the undo may take, if they are known.
    pub(super) async fn check_room(&self) -> Result<Option<u64>> {
        let (mut needed, mut slack, mut puts) = (0, 0, 0);
        for batch in self.batches() {
            for entry in batch? {
                let bytes = database_bytes(&entry.step);
                needed += bytes;
                slack += if bytes < HALF_PAGE_BYTES / 2 {
                    bytes / 2
                } else {
                    bytes.min(HALF_PAGE_BYTES)
                };
                puts += usize::from(entry.step.wanted.is_some());
            }
        }
        // A full cluster accepts deletions, and needs them.
        if puts == 0 {
            return Ok(Some(u64::MAX));
        }

        needed += puts.min(BATCH_STEPS) as u64 * VERSION_OVERHEAD;
        let Some(Room { free, has_etcd }) = self.cluster.room().await else {
            return Ok(None);
        };
        needed += if has_etcd { slack } else { 0 };
        let usable = free - free / RESERVE_DIVISOR;
        ensure!(needed <= usable, NoRoom { needed, usable });
        Ok(Some(usable))
    }

    async fn check_prefix_limits(&self) -> Result<()> {
        for (prefix, free) in self.cluster.free_bytes_by_prefix().await {
            if !prefix.starts_with(self.span.name()) && !self.span.name().starts_with(&prefix) {
                continue;
            }
            let (mut added, mut removed) = (0, 0);
            for batch in self.batches() {
                for step in batch?
                    .iter()
                    .map(|entry| &entry.step)
                    .filter(|step| step.key.starts_with(&prefix))
                {
                    let stored =
                        |value: &Value| (step.key.len() + value.bytes.len() + KEY_OVERHEAD) as u64;
                    added += step.wanted.as_ref().map_or(0, stored);
                    removed += step.replaced.as_ref().map_or(0, stored);
                }
            }
            let growth = added.saturating_sub(removed);
            ensure!(
                growth <= free,
                "the undo adds {} to the prefix {}, whose limit storedBytes leaves {}. Raise that limit, or delete keys",
                size(growth),
                escape(&prefix),
                size(free)
            );
        }
        Ok(())
    }

    async fn check_rights(&self) -> Result<()> {
        if self.may_write(self.span.bounds()).await? {
            return Ok(());
        }
        // The roles may still cover all keys that differ.
        for batch in self.batches() {
            let keys: Vec<_> = batch?.into_iter().map(|entry| entry.step.key).collect();
            if let [first, .., last] = &keys[..]
                && self.may_write((first.clone(), next_key(last))).await?
            {
                continue;
            }
            for key in keys {
                ensure!(
                    self.may_write((key.clone(), Bytes::new())).await?,
                    "permission denied: your roles may not write {}. Log in as another user, or choose a longer prefix",
                    escape(&key)
                );
            }
        }
        Ok(())
    }

    /// A member checks the rights for both branches of a transaction. This one never takes the branch that writes.
    async fn may_write(&self, (key, range_end): (Bytes, Bytes)) -> Result<bool> {
        let never = Compare {
            key: key.clone(),
            target: CompareTarget::Version.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::Version(i64::MAX)),
            ..Compare::default()
        };
        let write = Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        });
        let probe = TxnRequest {
            compare: vec![never],
            success: vec![RequestOp {
                request: Some(write),
            }],
            failure: Vec::new(),
        };
        Ok(if_permitted(self.cluster.txn(probe).await)?.is_some())
    }
}
