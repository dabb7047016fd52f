//! Hashes the part of the world's state that affects the future.

use std::{
    fmt::{self, Debug, Write},
    hash::{Hash, Hasher},
};

use crate::model::world::World;

/// Feeds a value's formatted output to a hasher.
struct HashWriter<'a, H>(&'a mut H);

impl<H: Hasher> Write for HashWriter<'_, H> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.write(text.as_bytes());
        Ok(())
    }
}

impl Hash for World {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            store,
            tick,
            disks,
            processes,
            ca_ledger,
            clusters,
            nodes,
            archive,
            lagging_learners,
            defragmenting,
            client_schemes,
            connected_clients,
            needs_4gi_memory,
            unpullable_image,
            failing_disks,
            unstartable,
            unattachable,
            refuses_request,
            scale_down_lag_ticks,
            scaled_down_at,
            hash_job,
            with_short_log,
            with_uncommitted_entries,
            failing_transferees,
            discarded,
            is_auth_enabled,
            accepts_split_brain,
            bootstraps,
            next_id,
            // Caches and random keys.
            recorded_ca_versions: _,
            certificate_cache: _,
            // A fault is injected only once, and the rest is history.
            fault: _,
            calls: _,
            writes: _,
            used_permissions: _,
            killed: _,
            violations: _,
            log: _,
        } = self;

        store.hash(state);
        let fields: [&dyn Debug; 26] = [
            tick,
            disks,
            processes,
            ca_ledger,
            clusters,
            nodes,
            archive,
            lagging_learners,
            defragmenting,
            client_schemes,
            connected_clients,
            needs_4gi_memory,
            unpullable_image,
            failing_disks,
            unstartable,
            unattachable,
            refuses_request,
            scale_down_lag_ticks,
            scaled_down_at,
            hash_job,
            with_short_log,
            with_uncommitted_entries,
            failing_transferees,
            discarded,
            &(is_auth_enabled, accepts_split_brain, bootstraps),
            next_id,
        ];
        write!(HashWriter(state), "{fields:?}").unwrap();
    }
}

impl World {
    /// Whether the fault, if there is one, has been injected.
    pub fn has_injected_fault(&self) -> bool {
        self.fault.is_none_or(|fault| {
            if fault.counts_only_writes {
                self.writes >= fault.call_number
            } else {
                self.calls >= fault.call_number
            }
        })
    }
}
