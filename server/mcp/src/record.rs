//! Idempotency records. A record is written in the transaction of its change, so its mod revision is the change's.

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    call::{Call, Lease},
    change::Receipt,
    error::{Code, Error, Result, check_range},
    limits::IDEMPOTENCY_KEY_BYTES,
};

/// The record of one call, whether it exists yet or not.
pub(crate) struct Record {
    pub key: Bytes,
    /// The SHA-256 of the tool's name and arguments.
    call: String,
}

/// The value of a record. With the arguments and the revision, it determines the answer.
#[derive(Deserialize)]
struct Stored {
    call: String,
    lease: i64,
    ttl_seconds: i64,
}

impl Record {
    /// The record for a call, if it has an idempotency key.
    pub fn of(
        call: &Call,
        tool: &str,
        idempotency_key: Option<&str>,
        arguments: &impl Serialize,
    ) -> Result<Option<Self>> {
        let Some(key) = idempotency_key else {
            return Ok(None);
        };
        let length = "the length of idempotency_key";
        check_range(length, key.len(), IDEMPOTENCY_KEY_BYTES)?;
        let digest = |value: serde_json::Value| hex::encode(Sha256::digest(value.to_string()));
        let id = digest(json!([call.identity.scope, key]));
        Ok(Some(Self {
            key: call.layout().record(&id),
            call: digest(json!([tool, arguments])),
        }))
    }

    pub fn encode(&self, lease: Lease) -> Bytes {
        let value = json!({"call": self.call, "lease": lease.id, "ttl_seconds": lease.ttl_seconds});
        value.to_string().into()
    }

    /// The receipt of the earlier call that wrote `found`.
    pub fn replay(&self, found: &KeyValue) -> Result<Receipt> {
        match serde_json::from_slice::<Stored>(&found.value) {
            Ok(stored) if stored.call == self.call => Ok(Receipt {
                lease: Lease {
                    id: stored.lease,
                    ttl_seconds: stored.ttl_seconds,
                },
                revision: found.mod_revision,
            }),
            _ => Err(Error::new(
                Code::IdempotencyKeyReused,
                "this idempotency_key belongs to a call with another tool or other arguments",
                "Use a new idempotency_key for each new change.",
            )),
        }
    }
}
