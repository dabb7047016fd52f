//! Hashes the part of the world's state that affects the future.

use std::{
    fmt::{self, Debug, Write},
    hash::{Hash, Hasher},
};

use super::World;

/// Feeds a value's formatted output to a hasher.
struct Shown<'a, H>(&'a mut H);

impl<H: Hasher> Write for Shown<'_, H> {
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
            lives,
            books,
            clusters,
            nodes,
            archive,
            slow,
            defragmenting,
            clients,
            connected,
            hungry,
            gone_image,
            bad_disks,
            frozen,
            detached,
            refuses,
            set_lag,
            stopped,
            summing,
            behind,
            fuller,
            unfit,
            given_up,
            authenticates,
            splits,
            founded,
            next_id,
            // Caches and random keys.
            booked: _,
            mints: _,
            // A fault is injected only once, and the rest is history.
            fault: _,
            calls: _,
            changes: _,
            used: _,
            killed: _,
            broken: _,
            log: _,
        } = self;
        store.hash(state);
        let all: [&dyn Debug; 26] = [
            tick,
            disks,
            lives,
            books,
            clusters,
            nodes,
            archive,
            slow,
            defragmenting,
            clients,
            connected,
            hungry,
            gone_image,
            bad_disks,
            frozen,
            detached,
            refuses,
            set_lag,
            stopped,
            summing,
            behind,
            fuller,
            unfit,
            given_up,
            &(authenticates, splits, founded),
            next_id,
        ];
        write!(Shown(state), "{all:?}").unwrap();
    }
}

impl World {
    /// Whether the fault, if there is one, has been injected.
    pub fn has_met_fault(&self) -> bool {
        self.fault.is_none_or(|fault| {
            if fault.changes {
                self.changes >= fault.at
            } else {
                self.calls >= fault.at
            }
        })
    }
}
