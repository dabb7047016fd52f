//! A cache of recently verified tokens, so that a call costs a hash instead of a signature check.

use std::collections::HashMap;

use aws_lc_rs::digest::SHA256;
use parking_lot::Mutex;

use crate::{limits::MAX_CACHED_TOKENS, token::VerifiedToken};

/// The SHA-256 of a token. Tokens themselves are not kept.
pub(crate) type Digest = [u8; 32];

pub(crate) fn digest(token: &str) -> Digest {
    let mut digest = Digest::default();
    digest.copy_from_slice(aws_lc_rs::digest::digest(&SHA256, token.as_bytes()).as_ref());
    digest
}

/// A counter that increases whenever settings or keys change.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Epoch(u64);

#[derive(Default)]
pub(crate) struct Cache(Mutex<Generations>);

/// An approximate LRU. When `young` is full it replaces `old`. A token in use moves back to `young`, so only idle
/// tokens are dropped.
#[derive(Default)]
struct Generations {
    epoch: Epoch,
    young: HashMap<Digest, VerifiedToken>,
    old: HashMap<Digest, VerifiedToken>,
}

impl Generations {
    fn insert_young(&mut self, digest: Digest, verified: VerifiedToken) {
        if self.young.len() >= MAX_CACHED_TOKENS / 2 {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(digest, verified);
    }
}

impl Cache {
    /// Looks up a verified token. The caller must check that it has not expired since.
    pub fn get(&self, digest: &Digest) -> Option<VerifiedToken> {
        let mut cache = self.0.lock();
        if let Some(verified) = cache.young.get(digest) {
            return Some(verified.clone());
        }
        let verified = cache.old.remove(digest)?;
        cache.insert_young(*digest, verified.clone());
        Some(verified)
    }

    /// The current epoch, for [`Cache::insert`]. Call it before loading the settings and keys for a token's check.
    pub fn epoch(&self) -> Epoch {
        self.0.lock().epoch
    }

    /// Caches a token, unless settings or keys have changed since `epoch`: it may have been checked with the old ones.
    pub fn insert(&self, epoch: Epoch, digest: Digest, verified: VerifiedToken) {
        let mut cache = self.0.lock();
        if cache.epoch == epoch {
            cache.insert_young(digest, verified);
        }
    }

    /// Drops all tokens and starts a new epoch. Call it after new settings or keys are published.
    pub fn clear(&self) {
        let mut cache = self.0.lock();
        let Epoch(old_epoch) = cache.epoch;
        *cache = Generations {
            epoch: Epoch(old_epoch + 1),
            ..Generations::default()
        };
    }

    pub fn len(&self) -> usize {
        let cache = self.0.lock();
        cache.young.len() + cache.old.len()
    }
}
