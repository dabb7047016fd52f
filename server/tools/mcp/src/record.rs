//! Idempotency records. A record is written in the same transaction as its change, so the record's create revision is
//! the revision of the change.

use bytes::Bytes;
use proto::{etcdserverpb::TxnRequest, mvccpb::KeyValue};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    call::{Call, Lease},
    change::AppliedChange,
    error::{Code, Error, Result, check_range},
    limits::IDEMPOTENCY_KEY_SIZE_RANGE,
    record_lease, txn,
};

/// The idempotency record of one call. It may not exist in the store yet.
pub(crate) struct IdempotencyRecord {
    pub key: Bytes,
    /// The SHA-256 of the tool's name and arguments.
    call_digest: String,
    /// The answer, if it does not follow from the arguments and the revision.
    pub answer: Option<serde_json::Value>,
}

/// The stored value of a record. Together with the arguments and the revision, it is enough to rebuild the answer.
#[derive(Deserialize)]
struct StoredRecord {
    /// The SHA-256 of the tool's name and arguments.
    call: String,
    lease: i64,
    ttl_seconds: i64,
    answer: Option<serde_json::Value>,
}

impl IdempotencyRecord {
    /// The record for a call, if it has an idempotency key.
    pub fn new(
        call: &Call,
        tool: &str,
        idempotency_key: Option<&str>,
        arguments: &impl Serialize,
    ) -> Result<Option<Self>> {
        Self::for_principal(
            call,
            &call.identity.principal,
            tool,
            idempotency_key,
            arguments,
        )
    }

    /// Like [`IdempotencyRecord::new`], but only callers with this `principal` can repeat the call.
    pub fn for_principal(
        call: &Call,
        principal: &str,
        tool: &str,
        idempotency_key: Option<&str>,
        arguments: &impl Serialize,
    ) -> Result<Option<Self>> {
        let Some(key) = idempotency_key else {
            return Ok(None);
        };
        let argument_name = "the length of idempotency_key";
        check_range(argument_name, key.len(), IDEMPOTENCY_KEY_SIZE_RANGE)?;
        let digest = |value: serde_json::Value| hex::encode(Sha256::digest(value.to_string()));
        let id = digest(json!([principal, key]));
        Ok(Some(Self {
            key: call.layout().record_key(&id),
            call_digest: digest(json!([tool, arguments])),
            answer: None,
        }))
    }

    /// The value to store, which is read back as a `StoredRecord`.
    pub fn encode(&self, lease: Lease) -> Bytes {
        let mut value =
            json!({"call": self.call_digest, "lease": lease.id, "ttl_seconds": lease.ttl_seconds});
        if let Some(answer) = &self.answer {
            value["answer"] = answer.clone();
        }
        value.to_string().into()
    }

    /// Writes the record of a call that has succeeded without a change.
    pub async fn save(&self, call: &Call) -> Result<()> {
        let request = TxnRequest {
            compare: vec![txn::has_revision(&self.key, 0)],
            success: vec![txn::put(
                &self.key,
                self.encode(Lease::default()),
                record_lease::find_or_grant(call).await?,
            )],
            failure: Vec::new(),
        };
        call.txn(request).await.map(drop)
    }

    /// The answer of the first call.
    pub async fn stored_answer<T: DeserializeOwned>(&self, call: &Call) -> Result<T> {
        let (stored, _) = call.get(&self.key).await?;
        let answer = stored.and_then(|kv| {
            serde_json::from_slice::<StoredRecord>(&kv.value)
                .ok()?
                .answer
        });
        serde_json::from_value(answer.unwrap_or_default()).map_err(|_| {
            Error::new(
                Code::OutcomeUnknown,
                "this call succeeded earlier, and the record of its answer has just expired",
                "Do not repeat it. Call list to see its result.",
            )
        })
    }

    /// Rebuilds the receipt of the earlier call that wrote `record` and changed `key`. Renews the key's lease, if any.
    ///
    /// # Errors
    /// The record belongs to a call with other arguments, or its claim or registration has ended.
    pub async fn replay(
        &self,
        call: &Call,
        key: &Bytes,
        record: &KeyValue,
    ) -> Result<AppliedChange> {
        let stored = serde_json::from_slice::<StoredRecord>(&record.value).ok();
        let stored = stored
            .filter(|stored| stored.call == self.call_digest)
            .ok_or_else(|| {
                Error::new(
                    Code::IdempotencyKeyReused,
                    "this idempotency_key belongs to a call with another tool or other arguments",
                    "Use a new idempotency_key for each new change.",
                )
            })?;
        let receipt = AppliedChange {
            lease: Lease {
                id: stored.lease,
                ttl_seconds: stored.ttl_seconds,
            },
            revision: record.create_revision,
        };
        if stored.lease == 0 {
            return Ok(receipt);
        }

        // Check that the key is still held, and rewrite the record to raise its mod revision. If the first call was
        // cancelled, its cleanup sees the new revision and leaves the claim to this caller.
        let confirmation = TxnRequest {
            compare: vec![
                txn::has_revision(key, receipt.revision),
                txn::has_lease(key, stored.lease),
            ],
            success: vec![txn::put(&self.key, record.value.clone(), record.lease)],
            failure: Vec::new(),
        };
        // Renew the lease, because the answer promises the full time to live.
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
