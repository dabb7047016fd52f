//! The counts that reads of the distant past have found.
//!
//! Each page of a list reports how many keys are left. That takes all creations and deletions since its revision, or
//! the history of all those keys. But a past count never changes, so the next page subtracts only the keys in between.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;

use crate::reader::KeyRange;

/// Maximum number of counts. A list needs only that of its previous page.
const MAX_COUNTS: usize = if cfg!(test) { 8 } else { 64 };
/// The count of a range is not kept if its bounds are longer than this together.
const MAX_BOUNDS_BYTES: usize = 4096;

/// How many keys a range had at a revision.
#[derive(Clone, Debug)]
pub(crate) struct PastCount {
    pub lower: Vec<u8>,
    upper: Option<Vec<u8>>,
    revision: i64,
    pub count: u64,
}

/// The last counts of a store, the oldest first. All its views share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PastCounts(Arc<Mutex<VecDeque<PastCount>>>);

impl PastCounts {
    /// The count at `revision` of the smallest known range that includes `keys` and has the same end.
    pub fn smallest_around(&self, keys: KeyRange<'_>, revision: i64) -> Option<PastCount> {
        let counts = self.0.lock();
        let around = counts.iter().filter(|known| {
            known.revision == revision
                && known.upper.as_deref() == keys.upper
                && &known.lower[..] <= keys.lower
        });
        around.max_by_key(|known| &known.lower).cloned()
    }

    pub fn record(&self, keys: KeyRange<'_>, revision: i64, count: u64) {
        if keys.lower.len() + keys.upper.map_or(0, <[u8]>::len) > MAX_BOUNDS_BYTES {
            return;
        }
        let mut counts = self.0.lock();
        if counts.len() == MAX_COUNTS {
            counts.pop_front();
        }
        counts.push_back(PastCount {
            lower: keys.lower.to_vec(),
            upper: keys.upper.map(<[u8]>::to_vec),
            revision,
            count,
        });
    }
}
