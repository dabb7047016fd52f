//! `wait`. The caller keeps the position, so a call that is lost can be repeated on any instance.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};

use super::{Access, Tool};
use crate::{
    batch::Changed,
    call::Call,
    error::{Error, Result, check_range},
    layout::Space,
    limits::{DEFAULT_WAIT_SECONDS, WAIT_SECONDS},
    server::Shared,
    watch,
};

#[derive(Deserialize, JsonSchema)]
pub(super) struct Wait {
    /// The store_revision of your last read, list, find or wait.
    #[schemars(range(min = 0))]
    after_revision: i64,
    /// Wait for this key only. Not together with prefix.
    key: Option<String>,
    /// Wait for all keys that begin with this. Without key and prefix, wait for the whole space.
    prefix: Option<String>,
    /// What to wait for: plain keys, claims, or service instances (SERVICE/ADDRESS).
    #[serde(default)]
    space: Space,
    /// How long to wait if nothing has changed yet.
    #[serde(default = "default_wait")]
    #[schemars(range(min = *WAIT_SECONDS.start(), max = *WAIT_SECONDS.end()))]
    wait_seconds: i64,
}

fn default_wait() -> i64 {
    DEFAULT_WAIT_SECONDS
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Changes {
    /// The oldest changes after after_revision, in order. Empty if the time ran out.
    changes: Vec<Changed>,
    /// Pass it as after_revision to get the next changes.
    store_revision: i64,
}

impl Tool for Wait {
    const NAME: &'static str = "wait";
    const TITLE: &'static str = "Wait for changes";
    const DESCRIPTION: &'static str = "Get the changes after a revision, and wait if there are none yet. \
        Call it again with the returned store_revision: you get each change once and in order. \
        Fails with \"resync\" if the changes are no longer available: then list again.";
    const ACCESS: Access = Access::Reads;

    type Answer = Changes;

    fn slots<'a>(&self, shared: &'a Shared) -> &'a Semaphore {
        &shared.waits
    }

    async fn run(self, call: &Call) -> Result<Changes> {
        let span = match (&self.key, &self.prefix) {
            (Some(_), Some(_)) => return Err(Error::invalid("give key or prefix, not both")),
            (Some(key), None) => call.layout().key(self.space, "key", key)?,
            (None, prefix) => {
                let prefix = prefix.as_deref().unwrap_or_default();
                call.layout().range(self.space, prefix)?
            }
        };

        let after = check_range("after_revision", self.after_revision, 0..=i64::MAX)?;
        let wait = check_range("wait_seconds", self.wait_seconds, WAIT_SECONDS)?;
        let deadline = Instant::now() + Duration::from_secs(wait.unsigned_abs());

        // The store would accept a future revision, and skip all changes before it.
        let (_, current) = call.get(&span.start).await?;
        if after > current {
            return Err(Error::future_revision());
        }

        let changes = watch::next_changes(call, &span, after, deadline);
        let batch = call.interruptible(changes).await?;
        Ok(Changes {
            changes: batch.changes,
            store_revision: batch.revision,
        })
    }
}
