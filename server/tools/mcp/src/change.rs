//! Changes one key in one transaction, at most once: also when a connection breaks, or the caller repeats the call.

use bytes::Bytes;
use proto::{
    etcdserverpb::{Compare, TxnRequest},
    mvccpb::KeyValue,
};
use tracing::info;

use crate::{
    call::{Call, Lease},
    error::{Code, Result},
    record::Record,
    record_lease, txn,
};

/// What happens to the key.
pub(crate) enum Effect {
    Put(Bytes),
    /// A put with a new lease of this many seconds.
    PutLeased(Bytes, i64),
    Delete,
}

/// A conditional change.
pub(crate) struct Change<'a> {
    pub key: &'a Bytes,
    pub effect: Effect,
    /// The effect must make them false, unless it has a new lease. The transaction is then safe to send twice.
    pub conditions: Vec<Compare>,
    /// Another key in the conditions, which is read if they are false.
    pub guard: Option<&'a Bytes>,
    pub record: Option<&'a Record>,
}

/// An applied change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receipt {
    /// The new lease, if the effect has one.
    pub lease: Lease,
    pub revision: i64,
}

/// The state that made the conditions false.
pub(crate) struct Refusal {
    pub current: Option<KeyValue>,
    pub guard: Option<KeyValue>,
    /// Whether the cause may be an earlier attempt of this same change.
    pub is_uncertain: bool,
}

type Outcome = std::result::Result<Receipt, Refusal>;

impl Change<'_> {
    /// Applies the change, or returns the receipt of the call that has applied it.
    pub async fn commit(self, call: &Call) -> Result<Outcome> {
        let outcome = match self.effect {
            Effect::PutLeased(_, ttl_seconds) => self.commit_leased(call, ttl_seconds).await,
            Effect::Put(_) => self.commit_unleased(call).await,
            Effect::Delete => match self.commit_unleased(call).await {
                // A deletion is the way out of a full store, so it goes without its record there.
                Err(error) if error.code == Code::StoreFull && self.record.is_some() => {
                    self.send(call, Lease::default(), None).await
                }
                outcome => outcome,
            },
        };
        self.log(call, &outcome);
        outcome
    }

    async fn commit_unleased(&self, call: &Call) -> Result<Outcome> {
        let record_lease = match self.record {
            Some(_) => Some(record_lease::find_or_grant(call).await?),
            None => None,
        };
        self.send(call, Lease::default(), record_lease).await
    }

    /// The record gets the lease of the key, so the answer is repeated only while it is true.
    async fn commit_leased(&self, call: &Call, ttl_seconds: i64) -> Result<Outcome> {
        // The store's own IDs are consecutive, so handles could be guessed.
        let id = rand::random_range(1..=i64::MAX);
        let outcome = match call.grant(id, ttl_seconds).await {
            Ok(lease) => self.send(call, lease, Some(id)).await,
            Err(error) if error.code == Code::Unavailable => Err(error),
            Err(refused) => return Err(refused),
        };
        match &outcome {
            Ok(Ok(receipt)) if receipt.lease.id == id => {}
            // The change may have been applied, and a repeated call may have its handle by now.
            Err(_) if self.record.is_some() => call.discard_unused_lease(id).await,
            // This also keeps an attempt that is still on its way from being applied later.
            _ => call.discard_lease(id).await,
        }
        outcome
    }

    /// Sends the transaction. Without `record_lease`, it looks for the record and does not write it.
    async fn send(&self, call: &Call, lease: Lease, record_lease: Option<i64>) -> Result<Outcome> {
        let reply = call.txn(self.to_request(lease, record_lease)).await?;
        if reply.response.succeeded {
            let revision = txn::revision_of(reply.response.header.as_ref());
            return Ok(Ok(Receipt { lease, revision }));
        }

        // The failure branch has read the key, the guard and the record, in this order.
        let mut reads = reply
            .response
            .responses
            .into_iter()
            .map(txn::into_key_value);
        let current = reads.next().flatten();
        let guard = self.guard.and_then(|_| reads.next().flatten());
        let recorded = self.record.and_then(|_| reads.next().flatten());

        // A key with the new lease comes from an earlier attempt whose response was lost.
        let is_own = |kv: &&KeyValue| lease.id != 0 && kv.lease == lease.id;
        if let Some(own) = current.as_ref().filter(is_own) {
            let revision = own.mod_revision;
            return Ok(Ok(Receipt { lease, revision }));
        }
        if let Some((record, recorded)) = self.record.zip(recorded) {
            return record.replay(call, self.key, &recorded).await.map(Ok);
        }
        Ok(Err(Refusal {
            current,
            guard,
            is_uncertain: reply.is_repeat && self.record.and(record_lease).is_none(),
        }))
    }

    fn to_request(&self, lease: Lease, record_lease: Option<i64>) -> TxnRequest {
        let mut request = TxnRequest {
            compare: self.conditions.clone(),
            success: vec![match &self.effect {
                Effect::Put(value) | Effect::PutLeased(value, _) => {
                    txn::put(self.key, value.clone(), lease.id)
                }
                Effect::Delete => txn::delete(self.key),
            }],
            failure: vec![txn::get(self.key)],
        };
        if lease.id != 0 {
            request.compare.push(txn::lacks_lease(self.key, lease.id));
        }
        request.failure.extend(self.guard.map(txn::get));
        if let Some(record) = self.record {
            let put = |id| txn::put(&record.key, record.encode(lease), id);
            request.compare.push(txn::has_revision(&record.key, 0));
            request.success.extend(record_lease.map(put));
            request.failure.push(txn::get(&record.key));
        }
        request
    }

    /// Logs the change of a caller that the store does not know. etcd has no audit stream that could name it.
    fn log(&self, call: &Call, outcome: &Result<Outcome>) {
        let Some(user) = call.identity.on_behalf_of.as_deref() else {
            return;
        };
        let key = &*String::from_utf8_lossy(self.key);
        let operation = match self.effect {
            Effect::Put(_) | Effect::PutLeased(..) => "put",
            Effect::Delete => "delete",
        };
        let is_uncertain = match outcome {
            Ok(Ok(Receipt { revision, .. })) => {
                return info!(user, key, operation, revision, "changed a key");
            }
            Ok(Err(refusal)) => refusal.is_uncertain,
            Err(error) => error.code == Code::Unavailable,
        };
        if is_uncertain {
            info!(user, key, operation, "may have changed a key");
        }
    }
}
