//! Hashes all state of the world that the rest of a run depends on, so that `KnownStates` can recognize equal states.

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
        // Without `..`, a new field of `World` does not compile until it is either hashed or ignored here.
        let Self {
            store,
            tick,
            disks,
            processes,
            ca_history,
            clusters,
            nodes,
            archive,
            sites,
            source,
            lagging_learners,
            defragmenting,
            client_schemes,
            connected_clients,
            needs_4gi_memory,
            unpullable_image_prefix,
            failing_disks,
            unstartable_members,
            slow_members,
            unattachable_pvcs,
            refusal_predicate,
            refused_permissions,
            full_volumes,
            operator_upgrade,
            truth,
            scale_down_lag_ticks,
            scaled_down_at,
            hash_job,
            short_log_members,
            members_with_uncommitted_entries,
            failing_transferees,
            discarded,
            is_auth_enabled,
            accepts_split_brain,
            bootstraps,
            last_id,
            // Caches and random keys do not affect what happens next.
            recorded_ca_versions: _,
            certificate_cache: _,
            // Hashes are only compared once a run's single fault is over. The other fields only record the past.
            fault: _,
            calls: _,
            writes: _,
            used_permissions: _,
            kill_signal: _,
            violations: _,
            log: _,
        } = self;

        store.hash(state);
        // Not all of these types implement `Hash`, so their debug output is hashed.
        let fields: [&dyn Debug; 35] = [
            tick,
            disks,
            processes,
            ca_history,
            clusters,
            nodes,
            archive,
            sites,
            source,
            lagging_learners,
            defragmenting,
            client_schemes,
            connected_clients,
            needs_4gi_memory,
            unpullable_image_prefix,
            failing_disks,
            unstartable_members,
            slow_members,
            unattachable_pvcs,
            refusal_predicate,
            refused_permissions,
            full_volumes,
            operator_upgrade,
            truth,
            scale_down_lag_ticks,
            scaled_down_at,
            hash_job,
            short_log_members,
            members_with_uncommitted_entries,
            failing_transferees,
            discarded,
            is_auth_enabled,
            accepts_split_brain,
            bootstraps,
            last_id,
        ];
        write!(HashWriter(state), "{fields:?}").unwrap();
    }
}

impl World {
    /// Whether the run's fault has been injected. Also true for a run without a fault.
    pub fn has_no_pending_fault(&self) -> bool {
        self.fault.is_none_or(|fault| {
            if fault.counts_only_writes {
                self.writes >= fault.call_number
            } else {
                self.calls >= fault.call_number
            }
        })
    }
}
