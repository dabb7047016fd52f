//! Rules out the rows that a range with a filter or a sort cannot return, before they are copied and decoded.
//!
//! Each taker of a lock asks for the oldest key of a prefix, or for the newest one before its own. Such a request
//! visits all keys of the prefix, and returns one.

use std::collections::BinaryHeap;

use prost::Message;
use proto::etcdserverpb::{
    RangeRequest,
    range_request::{SortOrder, SortTarget},
};

use crate::{
    error::Error,
    reader::{limit, max_keys_to_read, passes_filters},
};

/// The fields of a KeyValue that filters and sorts use. Decoding them skips key and value.
#[derive(Message)]
struct Numbers {
    #[prost(int64, tag = "2")]
    create_revision: i64,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(int64, tag = "4")]
    version: i64,
}

/// Gets the rows of a range in key order, and admits each one that may still be in the response.
pub(crate) struct Shortlist<'a> {
    request: &'a RangeRequest,
    /// One more than the request's limit, which shows whether there are more keys.
    length: usize,
    /// The ranks of the best rows so far. A lower rank is better.
    best_ranks: BinaryHeap<i64>,
}

impl<'a> Shortlist<'a> {
    /// `None` unless the request has a limit, and must visit all keys nevertheless.
    pub fn of(request: &'a RangeRequest) -> Option<Self> {
        let length = limit(request)?.saturating_add(1);
        max_keys_to_read(request).is_none().then(|| Self {
            request,
            length,
            best_ranks: BinaryHeap::new(),
        })
    }

    /// Whether an encoded KeyValue passes the filters, and fewer than `length` earlier ones come before it.
    pub fn admits(&mut self, encoded: &[u8]) -> Result<bool, Error> {
        let numbers = Numbers::decode(encoded)
            .map_err(|error| Error::Damaged(format!("a row of family cur: {error}")))?;
        if !passes_filters(self.request, numbers.create_revision, numbers.mod_revision) {
            return Ok(false);
        }

        let is_descending = self.request.sort_order() == SortOrder::Descend;
        let number = match self.request.sort_target() {
            SortTarget::Create => numbers.create_revision,
            SortTarget::Mod => numbers.mod_revision,
            SortTarget::Version => numbers.version,
            SortTarget::Key if !is_descending => 0,
            SortTarget::Key | SortTarget::Value => return Ok(true),
        };
        let rank = if is_descending { !number } else { number };

        if self.best_ranks.len() == self.length {
            // Of two rows with the same rank, the earlier one comes first in both directions.
            if self.best_ranks.peek().is_some_and(|worst| rank >= *worst) {
                return Ok(false);
            }
            self.best_ranks.pop();
        }
        self.best_ranks.push(rank);
        Ok(true)
    }
}
