//! Changes one key in one transaction, at most once: also when a connection breaks, or the caller repeats the call.

use bytes::Bytes;
use proto::{
    etcdserverpb::{Compare, TxnRequest},
    mvccpb::KeyValue,
};

use crate::{
    call::{Call, Lease},
    error::Result,
    limits::RECORD_TTL_SECONDS,
    record::Record,
    txn,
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

impl Change<'_> {
    /// Applies the change, or returns the receipt of the call that has applied it.
    pub async fn commit(self, call: &Call) -> Result<std::result::Result<Receipt, Refusal>> {
        let lease = match self.effect {
            Effect::PutLeased(_, ttl_seconds) => call.grant(ttl_seconds).await?,
            Effect::Put(_) | Effect::Delete => Lease::default(),
        };
        let record_lease = match self.record {
            Some(_) => call.grant(RECORD_TTL_SECONDS).await?.id,
            None => 0,
        };
        let reply = call.txn(self.to_request(lease, record_lease)).await?;
        if reply.response.succeeded {
            let revision = txn::revision_of(reply.response.header.as_ref());
            return Ok(Ok(Receipt { lease, revision }));
        }
        let mut found = reply.response.responses.into_iter().map(txn::found);
        let current = found.next().flatten();
        let guard = self.guard.and_then(|_| found.next().flatten());
        let recorded = self.record.and_then(|_| found.next().flatten());

        // A key with one of the new leases comes from an earlier attempt whose response was lost.
        let own = [(&current, lease.id), (&recorded, record_lease)];
        for (found, id) in own {
            if let Some(found) = found.as_ref().filter(|found| id != 0 && found.lease == id) {
                let revision = found.mod_revision;
                return Ok(Ok(Receipt { lease, revision }));
            }
        }
        // This also keeps an attempt that is still on its way from being applied later.
        for id in [lease.id, record_lease] {
            if id != 0 {
                call.revoke(id).await;
            }
        }
        if let Some((record, recorded)) = self.record.zip(recorded) {
            return record.replay(&recorded).map(Ok);
        }
        Ok(Err(Refusal {
            current,
            guard,
            is_uncertain: reply.is_repeat && self.record.is_none(),
        }))
    }

    fn to_request(&self, lease: Lease, record_lease: i64) -> TxnRequest {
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
            let put = txn::put(&record.key, record.encode(lease), record_lease);
            request.compare.push(txn::has_revision(&record.key, 0));
            request.success.push(put);
            request.failure.push(txn::get(&record.key));
        }
        request
    }
}
