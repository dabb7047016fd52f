//! Whether the source still has the history that was copied. A wiped or restored etcd keeps its cluster ID, and has no
//! other identity, so keys and their revisions must show it.

use mvcc::{Revision, Selection};
use proto::{etcdserverpb::RangeRequest, keys::next_key, mvccpb::KeyValue};
use succession::history::key_descends;

use crate::{Follower, Voter, follower::Interruption, replica::Replica};

/// The number of keys in one read, which has no values.
const PAGE_KEYS: i64 = 10_000;

impl Follower {
    /// Whether the source has made the same change at `revision`, the copy's newest. `None` if that is compacted.
    pub(crate) async fn has_last_change(
        &self,
        voter: &Voter,
        revision: i64,
    ) -> Result<Option<bool>, Interruption> {
        let own = self.replica.with(move |replica| {
            let (view, max_bytes) = (replica.view(), 1);
            let piece = view.history(Revision::start(revision), max_bytes, |_, _: &[u8]| {
                Selection::Event
            })?;
            let Some((_, event)) = piece.events.into_iter().next() else {
                return Ok(None);
            };
            // A key that is missing proves nothing, so a deletion is known by what it has deleted.
            for revision in [revision, view.compact_revision().max(revision - 1)] {
                let request = RangeRequest {
                    key: event.key.clone(),
                    revision,
                    ..RangeRequest::default()
                };
                if let Some(kv) = view.range(&request)?.kvs.pop() {
                    return Ok(Some((request, kv)));
                }
            }
            Ok(None)
        });
        let Some((request, kv)) = own.await? else {
            return Ok(None);
        };
        Ok(voter
            .read(request)
            .await?
            .map(|response| response.kvs == [kv]))
    }

    /// Whether the source's oldest keys are those of the copy at `revision`. If it has no old keys, the copy must have
    /// nothing that was meant to last.
    pub(crate) async fn has_old_keys(
        &self,
        voter: &Voter,
        revision: i64,
    ) -> Result<bool, Interruption> {
        let mut request = first_page();
        loop {
            let page = voter.read(request.clone()).await?.unwrap_or_default();
            if let Some(last) = page.kvs.last() {
                request.key = next_key(&last.key);
            }
            let verdict = self.replica.with(move |replica| {
                match compare_keys(replica, page.kvs, revision)? {
                    None if !page.more => has_only_leased_keys(replica).map(Some),
                    verdict => Ok(verdict),
                }
            });
            if let Some(descends) = verdict.await? {
                return Ok(descends);
            }
        }
    }
}

fn first_page() -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        keys_only: true,
        limit: PAGE_KEYS,
        ..RangeRequest::default()
    }
}

fn compare_keys(
    replica: &Replica,
    later: Vec<KeyValue>,
    revision: i64,
) -> anyhow::Result<Option<bool>> {
    // Not every release reports the lease without the value.
    let without_lease = |kv| KeyValue { lease: 0, ..kv };
    let (view, mut verdict) = (replica.view(), None);
    for kv in later.into_iter().map(without_lease) {
        let request = RangeRequest {
            key: kv.key.clone(),
            keys_only: true,
            ..RangeRequest::default()
        };
        let copied = view.range(&request)?.kvs.pop().map(without_lease);
        verdict = verdict
            .into_iter()
            .chain(key_descends(&kv, copied.as_ref(), revision))
            .min();
    }
    Ok(verdict)
}

fn has_only_leased_keys(replica: &Replica) -> anyhow::Result<bool> {
    let view = replica.view();
    let mut request = first_page();
    loop {
        let page = view.range(&request)?;
        for kv in page.kvs {
            request.key = next_key(&kv.key);
            let whole = RangeRequest {
                key: kv.key,
                ..RangeRequest::default()
            };
            if view.range(&whole)?.kvs.iter().any(|kv| kv.lease == 0) {
                return Ok(false);
            }
        }
        if !page.more {
            return Ok(true);
        }
    }
}
