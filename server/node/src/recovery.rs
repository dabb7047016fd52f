//! Executes a `force-new` bootstrap record: the member continues alone, with revisions that no client has seen.
//!
//! etcd has no entry that raises the revision. So the state changes outside of the log, and the log restarts after
//! that change. Later members, archivers and standbys then need a snapshot, and cannot replay past the change.
//!
//! 1. The plan is written. It names the index that the changed state gets, one after the end of the log.
//! 2. The whole log is applied. The last acknowledged writes are often not yet known to be committed.
//! 3. One write changes the state, and gives it that index.
//! 4. `open.rs` restarts the log there, as it does at any start that finds the state at the planned index.
//!
//! The guard repeats the record after a crash. A state that has reached the planned index is not changed again.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use config::Config;
use datadir::{DataPaths, failure::Damaged, read_identity, read_small_file, write_synced};
use engine::RocksEngine;
use mvcc::Engine;
use state::{Applied, Machine};
use tracing::info;
use wal::{OsVfs, Reader, Wal};

use crate::force_new_cluster::{LocalState, READ_BYTES, members_at};

/// The file with the last plan and the ID of its record. It is in the folder `member`, because it describes that log.
const PLAN_FILE: &str = "cairn-recovery.json";

/// The execution of one record.
pub(crate) struct Recovery {
    record_id: String,
    /// The plan of an attempt that was interrupted.
    plan: Option<Plan>,
}

#[derive(Clone, Copy)]
struct Plan {
    /// The index of the changed state.
    index: u64,
    /// The last entry that was known to be committed. A copy of the cluster may have other entries after it.
    shared_index: u64,
}

impl Recovery {
    /// The recovery that the guard has begun, if any.
    ///
    /// # Errors
    /// A file is unreadable or damaged.
    pub fn find(config: &Config) -> anyhow::Result<Option<Self>> {
        if config.guard.is_none() || !config.force_new_cluster {
            return Ok(None);
        }
        let identity = read_identity(&config.data_dir)?;
        let Some(record_id) = identity.and_then(|identity| identity.forcing) else {
            return Ok(None);
        };
        let path = DataPaths::of(config).folder.join(PLAN_FILE);
        let stored: Option<(String, u64, u64)> = read_small_file(&path)?
            .map(|text| serde_json::from_str(&text))
            .transpose()
            .with_context(|| Damaged(format!("{} is damaged. Delete it", path.display())))?;
        let plan = stored
            .filter(|(stored_id, ..)| *stored_id == record_id)
            .map(|(_, index, shared_index)| Plan {
                index,
                shared_index,
            });
        Ok(Some(Self { record_id, plan }))
    }

    /// The index of the changed state, once it is planned. The log may not have reached it yet.
    pub fn planned_index(&self) -> Option<u64> {
        self.plan.map(|plan| plan.index)
    }

    /// Does the steps 1 to 3, unless they are done. The caller must then open the machine again.
    ///
    /// # Errors
    /// `CannotForce` for a learner or a member without data, and nothing is changed. Otherwise the disk fails.
    pub fn change_state(
        &mut self,
        paths: &DataPaths,
        (engine, mut machine): (&Arc<RocksEngine>, Machine<RocksEngine>),
        wal: &Wal<OsVfs>,
        local: &LocalState<'_>,
    ) -> anyhow::Result<()> {
        let last_index = wal.last_index();
        let plan = match self.plan {
            Some(plan) if local.applied >= plan.index => return Ok(()),
            Some(plan) => plan,
            None => {
                let members = members_at(&wal.reader(), local, last_index)?;
                members.check_can_continue(local.own.id, last_index)?;
                let plan = Plan {
                    index: last_index + 1,
                    shared_index: local.last_committed(),
                };
                let stored = (&self.record_id, plan.index, plan.shared_index);
                write_synced(&paths.folder, PLAN_FILE, &serde_json::to_vec(&stored)?)?;
                *self.plan.insert(plan)
            }
        };

        apply_up_to(&mut machine, &wal.reader(), last_index)?;
        let last_revision = machine.published().view.revision();
        drop(machine);
        let applied = Applied {
            index: plan.index,
            term: local.hard_state.term(),
        };
        state::continue_alone(Arc::clone(engine), &local.own, applied, plan.shared_index)?;
        info!(
            "last-revision" = last_revision,
            index = plan.index,
            "removed all other members, raised the revision and compacted the history"
        );
        Ok(())
    }
}

fn apply_up_to(
    machine: &mut Machine<RocksEngine>,
    log: &Reader<OsVfs>,
    last_index: u64,
) -> anyhow::Result<()> {
    // No client waits for a reply, and no lease expires.
    let response_limit = |_: u64| None;
    while machine.published().applied.index < last_index {
        let next_index = machine.published().applied.index + 1;
        let entries = log
            .read(next_index, last_index + 1, READ_BYTES)
            .context("could not read the log")?;
        anyhow::ensure!(!entries.is_empty(), "the log lacks the entry {next_index}");
        let mut rest = &entries[..];
        while !rest.is_empty() {
            rest = machine
                .apply(rest, Duration::ZERO, &response_limit)?
                .rest_of(rest);
        }
        // This bounds the memory that a long log takes.
        let wait = true;
        machine.engine().flush_all(wait)?;
    }
    Ok(())
}
