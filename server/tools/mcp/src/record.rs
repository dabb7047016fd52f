//! Idempotency records. A record is written in the transaction of its change, so its create revision is the change's.

use bytes::Bytes;
use proto::{etcdserverpb::TxnRequest, mvccpb::KeyValue};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    call::{Call, Lease},
    change::Receipt,
    error::{Code, Error, Result, check_range},
    limits::IDEMPOTENCY_KEY_BYTES,
    txn,
};

/// The record of one call, whether it exists yet or not.
pub(crate) struct Record {
    pub key: Bytes,
    /// The SHA-256 of the tool's name and arguments.
    call: String,
}

/// The value of a record. With the arguments and the revision, it determines the answer.
#[derive(Deserialize)]
struct StoredRecord {
    call: String,
    lease: i64,
    ttl_seconds: i64,
}

impl Record {
    /// The record for a call, if it has an idempotency key.
    pub fn new(
        call: &Call,
        tool: &str,
        idempotency_key: Option<&str>,
        arguments: &impl Serialize,
    ) -> Result<Option<Self>> {
        Self::in_scope(call, &call.identity.scope, tool, idempotency_key, arguments)
    }

    /// The record for a call that only callers with this scope can repeat.
    pub fn in_scope(
        call: &Call,
        scope: &str,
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
        let id = digest(json!([scope, key]));
        Ok(Some(Self {
            key: call.layout().record(&id),
            call: digest(json!([tool, arguments])),
        }))
    }

    pub fn encode(&self, lease: Lease) -> Bytes {
        let value = json!({"call": self.call, "lease": lease.id, "ttl_seconds": lease.ttl_seconds});
        value.to_string().into()
    }

    /// The receipt of the earlier call that wrote `record` and changed `key`.
    ///
    /// # Errors
    /// The record is of another call, or its claim or registration has ended.
    pub async fn replay(&self, call: &Call, key: &Bytes, record: &KeyValue) -> Result<Receipt> {
        let stored = serde_json::from_slice::<StoredRecord>(&record.value).ok();
        let stored = stored
            .filter(|stored| stored.call == self.call)
            .ok_or_else(|| {
                Error::new(
                    Code::IdempotencyKeyReused,
                    "this idempotency_key belongs to a call with another tool or other arguments",
                    "Use a new idempotency_key for each new change.",
                )
            })?;
        let receipt = Receipt {
            lease: Lease {
                id: stored.lease,
                ttl_seconds: stored.ttl_seconds,
            },
            revision: record.create_revision,
        };
        if stored.lease == 0 {
            return Ok(receipt);
        }

        // The put shows a cancelled first call that its handle has an owner now.
        let confirmation = TxnRequest {
            compare: vec![
                txn::has_revision(key, receipt.revision),
                txn::has_lease(key, stored.lease),
            ],
            success: vec![txn::put(&self.key, record.value.clone(), record.lease)],
            failure: Vec::new(),
        };
        // The answer promises the whole time to live.
        if call.txn(confirmation).await?.response.succeeded
            && call.keep_alive(stored.lease).await? > 0
        {
            return Ok(receipt);
        }
        Err(Error::new(
            Code::Lost,
            "the call with this idempotency_key succeeded earlier, but its claim or registration has ended",
            "Stop the work that needs it. Call claim or register with a new idempotency_key.",
        ))
    }
}
