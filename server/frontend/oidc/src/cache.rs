//! The tokens that were verified lately, so that a call pays for a hash and not for a signature.

use std::collections::HashMap;

use aws_lc_rs::digest::SHA256;
use parking_lot::Mutex;

use crate::{limits::MAX_CACHED_TOKENS, token::Verified};

/// The SHA-256 of a token. Tokens themselves are not kept.
pub(crate) type Digest = [u8; 32];

pub(crate) fn digest(token: &str) -> Digest {
    let mut digest = Digest::default();
    digest.copy_from_slice(aws_lc_rs::digest::digest(&SHA256, token.as_bytes()).as_ref());
    digest
}

/// Counts the changes of settings and keys.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Epoch(u64);

#[derive(Default)]
pub(crate) struct Cache(Mutex<Generations>);

/// When `young` is full it replaces `old`. A token in use moves to `young` again, so only idle ones are dropped.
#[derive(Default)]
struct Generations {
    epoch: Epoch,
    young: HashMap<Digest, Verified>,
    old: HashMap<Digest, Verified>,
}

impl Generations {
    fn insert(&mut self, digest: Digest, verified: Verified) {
        if self.young.len() >= MAX_CACHED_TOKENS / 2 {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(digest, verified);
    }
}

impl Cache {
    /// A verified token, which may have expired since.
    pub fn get(&self, digest: &Digest) -> Option<Verified> {
        let mut cache = self.0.lock();
        if let Some(verified) = cache.young.get(digest) {
            return Some(verified.clone());
        }
        let verified = cache.old.remove(digest)?;
        cache.insert(*digest, verified.clone());
        Some(verified)
    }

    /// Read it before the settings and keys that a token is checked with.
    pub fn epoch(&self) -> Epoch {
        self.0.lock().epoch
    }

    /// Does nothing if settings or keys have changed since `epoch`: the token may have been checked with the old ones.
    pub fn insert(&self, epoch: Epoch, digest: Digest, verified: Verified) {
        let mut cache = self.0.lock();
        if cache.epoch == epoch {
            cache.insert(digest, verified);
        }
    }

    /// Call it after new settings or keys are published.
    pub fn clear(&self) {
        let mut cache = self.0.lock();
        *cache = Generations {
            epoch: Epoch(cache.epoch.0 + 1),
            ..Generations::default()
        };
    }

    pub fn len(&self) -> usize {
        let cache = self.0.lock();
        cache.young.len() + cache.old.len()
    }
}
