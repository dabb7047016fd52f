//! Rewrites a snapshot so that a given etcd release starts on it.

use mvcc::Family;

use crate::{
    BucketSink, Version,
    machine::{CLUSTER_VERSION_KEY, DOWNGRADE_KEY, STORAGE_VERSION_KEY},
    version::STORAGE_VERSION_SINCE,
};

/// A sink that passes rows on with the versions of `release`, and without alarms. All releases since 3.4 store keys,
/// leases and users alike, but refuse a database that names a later release.
pub struct ForRelease<'a, K> {
    sink: &'a mut K,
    release: Version,
    bucket: String,
}

impl<'a, K> ForRelease<'a, K> {
    /// A sink that writes to `sink`.
    pub fn new(sink: &'a mut K, release: Version) -> Self {
        Self {
            sink,
            release: release.release(),
            bucket: String::new(),
        }
    }
}

impl<K: BucketSink> BucketSink for ForRelease<'_, K> {
    type Error = K::Error;

    fn begin_bucket(&mut self, name: &str) -> Result<(), K::Error> {
        name.clone_into(&mut self.bucket);
        self.sink.begin_bucket(name)
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), K::Error> {
        let is_in = |family: Family| self.bucket == family.name();
        let is_storage_version = is_in(Family::Meta) && key == STORAGE_VERSION_KEY;
        if is_in(Family::Alarm)
            || (is_in(Family::Cluster) && key == DOWNGRADE_KEY)
            || (is_storage_version && self.release < STORAGE_VERSION_SINCE)
        {
            Ok(())
        } else if is_storage_version || (is_in(Family::Cluster) && key == CLUSTER_VERSION_KEY) {
            self.sink.add_row(key, self.release.to_string().as_bytes())
        } else {
            self.sink.add_row(key, value)
        }
    }
}
