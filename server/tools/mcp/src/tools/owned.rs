//! The tool `my_claims`, which recovers the handles of the caller's claims and jobs from their owner records.

use inspect::{Span, State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Access, Tool};
use crate::{
    call::Call,
    entry::json_bytes,
    error::{Error, Result},
    handle::Handle,
    holding::{Lifetime, OwnerRecord},
    layout::Space,
    limits::MAX_ANSWER_BYTES,
};

#[derive(Deserialize, JsonSchema)]
pub(super) struct MyClaims {
    /// Only those that you took under this name.
    holder: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Owned {
    claims: Vec<OwnedClaim>,
    /// Whether you have more than fit into one answer.
    more: bool,
}

#[derive(Serialize, JsonSchema)]
struct OwnedClaim {
    /// "claims", or "jobs" for a job that you have taken.
    space: Space,
    /// The name of a claim, or QUEUE/taken/ID. To see a job, read QUEUE/open/ID in the space "jobs".
    name: String,
    holder: String,
    handle: String,
    token: i64,
    /// The time until it expires without a renewal.
    seconds_left: i64,
    /// The server renews it for this long.
    hold_seconds: i64,
}

impl Tool for MyClaims {
    const NAME: &'static str = "my_claims";
    const TITLE: &'static str = "List your claims";
    const DESCRIPTION: &'static str = "Get the claims and jobs that you hold, with their handles and tokens. \
        Use it if you have forgotten a handle, or do not know whether a call has succeeded.";
    const ACCESS: Access = Access::ChangesLeasedKeys;

    type Answer = Owned;

    async fn run(self, call: &Call) -> Result<Owned> {
        if self.holder.is_none() && call.identity.is_anonymous() {
            return Err(Error::invalid(
                "holder is missing: without a user of your own, only that distinguishes you from other agents",
            ));
        }
        let span = Span::Prefix(OwnerRecord::prefix(call));
        let mut pages = State::at(call.cluster(), &span, None).await?.pages(&span);

        let mut claims = Vec::new();
        let mut answer_bytes = 0;
        while let Some(records) = pages.next().await? {
            for record in records {
                let Some(claim) = self.recover(call, &record.value, record.lease).await? else {
                    continue;
                };
                answer_bytes += json_bytes(&claim);
                if answer_bytes > MAX_ANSWER_BYTES {
                    return Ok(Owned { claims, more: true });
                }
                claims.push(claim);
            }
        }
        Ok(Owned {
            claims,
            more: false,
        })
    }
}

impl MyClaims {
    /// The claim of a record, if it still has the record's lease. A new process takes over its renewal.
    async fn recover(&self, call: &Call, record: &[u8], lease: i64) -> Result<Option<OwnedClaim>> {
        let Ok(OwnerRecord {
            space,
            name,
            hold_seconds,
        }) = serde_json::from_slice(record)
        else {
            return Ok(None);
        };
        let (kv, _) = call.get(&call.key(space, "a name", &name)?.start).await?;
        let Some(kv) = kv.filter(|kv| {
            kv.lease == lease
                && self
                    .holder
                    .as_ref()
                    .is_none_or(|holder| kv.value == *holder)
        }) else {
            return Ok(None);
        };

        let handle = Handle {
            space,
            lease,
            revision: kv.mod_revision,
            name,
        };
        let list_keys = false;
        let remaining = call.inspect_lease(lease, list_keys).await?;
        let lifetime = Lifetime {
            ttl_seconds: remaining.granted_ttl,
            hold_seconds,
        };
        let (hold_seconds, seconds_left) = match call.shared.holds.end_of(lease) {
            // A listing must not prolong a hold, or a model that has forgotten a job could keep it forever.
            Some(end) => (
                end.duration_since(Instant::now()).as_secs().cast_signed(),
                remaining.ttl,
            ),
            // The first renewal in the background could come too late for a lease that is about to expire.
            None if remaining.ttl >= 0 && call.hold(&handle, lifetime) > 0 => {
                (hold_seconds, call.keep_alive(lease).await?)
            }
            None => (0, remaining.ttl),
        };
        Ok((seconds_left >= 0).then(|| OwnedClaim {
            space,
            holder: String::from_utf8_lossy(&kv.value).into_owned(),
            handle: handle.to_string(),
            name: handle.name,
            token: handle.revision,
            seconds_left,
            hold_seconds,
        }))
    }
}
