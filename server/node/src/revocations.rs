//! The revocations of leases that are in this leader's log, and not applied here yet. A follower may apply one first, and
//! show the keys as deleted. The lease must not be renewed after that.

use parking_lot::Mutex;
use prost::Message;
use proto::{etcdserverpb::InternalRaftRequest, raftpb::Entry};
use rustc_hash::FxHashMap;

/// The first byte of an encoded revocation: field 9, with a length. Cairn and etcd encode fields in the order of their
/// numbers, so no other request has to be decoded.
const REVOKE_TAG: u8 = (9 << 3) | 2;

/// The log index of the last revocation, by lease.
#[derive(Default)]
pub(crate) struct Revocations(Mutex<FxHashMap<i64, u64>>);

impl Revocations {
    pub fn record(&self, entries: &[Entry]) {
        for entry in entries {
            if entry.data().first() == Some(&REVOKE_TAG)
                && let Ok(request) = InternalRaftRequest::decode(entry.data())
                && let Some(revoke) = request.lease_revoke
            {
                self.0.lock().insert(revoke.id, entry.index());
            }
        }
    }

    pub fn forget_until(&self, applied_index: u64) {
        self.0.lock().retain(|_, index| *index > applied_index);
    }

    pub fn contains(&self, lease: i64) -> bool {
        self.0.lock().contains_key(&lease)
    }
}
