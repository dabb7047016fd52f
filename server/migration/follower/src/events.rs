//! The watch of the source, as batches of whole revisions.

use anyhow::anyhow;
use client::{Member, describe_status};
use cutover::ClusterId;
use futures::FutureExt;
use prost::Message;
use proto::{etcdserverpb::WatchResponse, mvccpb::Event};
use tokio_util::sync::DropGuard;
use tonic::Streaming;

use crate::follower::Interruption;

/// A batch ends at this size, even if more events have arrived.
const BATCH_BYTES: usize = 4 << 20;
/// Maximum memory for the events of one revision: a delete of millions of keys. A larger one needs a new snapshot.
const MAX_REVISION_BYTES: usize = 1 << 30;

/// An open watch.
pub(crate) struct Events {
    responses: Streaming<WatchResponse>,
    /// Ends the stream of requests, without which the member would keep the watch.
    _end_on_drop: DropGuard,
    member: Member,
    cluster_id: ClusterId,
    buffer: Buffer,
}

impl Events {
    pub fn new(
        responses: Streaming<WatchResponse>,
        guard: DropGuard,
        member: Member,
        cluster_id: ClusterId,
    ) -> Self {
        Self {
            responses,
            _end_on_drop: guard,
            member,
            cluster_id,
            buffer: Buffer::default(),
        }
    }

    /// Waits for at least one whole revision, and adds those that have arrived with it. Cancelling loses no event.
    pub async fn next_batch(&mut self) -> Result<Vec<Event>, Interruption> {
        while self.buffer.whole.is_empty() {
            self.receive().await?;
        }
        while self.buffer.whole_bytes < BATCH_BYTES
            && let Some(received) = self.receive().now_or_never()
        {
            received?;
        }
        self.buffer.whole_bytes = 0;
        Ok(std::mem::take(&mut self.buffer.whole))
    }

    async fn receive(&mut self) -> Result<(), Interruption> {
        let endpoint = &self.member.endpoint;
        let response = match self.responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return Err(anyhow!("{endpoint} ended the watch").into()),
            Err(error) => return Err(anyhow!(describe_status(&self.member, &error)).into()),
        };

        if ClusterId(response.header.unwrap_or_default().cluster_id) != self.cluster_id {
            return Err(anyhow!("another cluster now answers at {endpoint}").into());
        }
        if response.compact_revision > 0 {
            return Err(Interruption::Stale(
                "the source has compacted revisions that the copy lacks",
            ));
        }
        if response.canceled {
            return Err(
                anyhow!("{endpoint} canceled the watch: {}", response.cancel_reason).into(),
            );
        }
        self.buffer.add(response.events, response.fragment);
        if self.buffer.partial_bytes > MAX_REVISION_BYTES {
            return Err(Interruption::Stale("one revision has too many events"));
        }
        Ok(())
    }
}

/// Received events. A fragment may end inside a revision, and a chain of fragments may have a thousand revisions.
#[derive(Default)]
struct Buffer {
    whole: Vec<Event>,
    whole_bytes: usize,
    /// The events of the newest revision, while more of them may follow.
    partial: Vec<Event>,
    partial_bytes: usize,
}

impl Buffer {
    fn add(&mut self, events: Vec<Event>, is_fragment: bool) {
        let revision_of = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        // A response without events says nothing about the fragments before it.
        let ends_revision = !is_fragment && !events.is_empty();
        for event in events {
            if self.partial.last().map(revision_of) != Some(revision_of(&event)) {
                self.end_revision();
            }
            self.partial_bytes += size_of::<Event>() + event.encoded_len();
            self.partial.push(event);
        }
        if ends_revision {
            self.end_revision();
        }
    }

    fn end_revision(&mut self) {
        self.whole.append(&mut self.partial);
        self.whole_bytes += std::mem::take(&mut self.partial_bytes);
    }
}

#[cfg(test)]
mod tests {
    use proto::mvccpb::KeyValue;

    use super::*;

    fn events(revisions: &[i64]) -> Vec<Event> {
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue {
                mod_revision,
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        revisions.iter().map(event).collect()
    }

    #[test]
    fn revision_is_whole_only_when_no_fragment_can_continue_it() {
        let mut buffer = Buffer::default();
        // (the revisions of a response, whether it is a fragment, all whole revisions so far)
        for (revisions, is_fragment, whole) in [
            (&[2, 3][..], true, &[2][..]),
            (&[], false, &[2]),
            (&[3], true, &[2]),
            (&[3, 4], true, &[2, 3, 3, 3]),
            (&[4], false, &[2, 3, 3, 3, 4, 4]),
        ] {
            buffer.add(events(revisions), is_fragment);
            assert_eq!(buffer.whole, events(whole));
        }
        assert_eq!(buffer.partial_bytes, 0);
    }
}
