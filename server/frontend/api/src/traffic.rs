//! Counts calls by client and key prefix, for `cairn top`. Calls are counted only while a sample is being taken. At
//! other times a call pays for one atomic load. Under a heavy load only some calls are counted, each for several.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use audit::{Operation, OperationKind};
use bytes::Bytes;
use limiter::Subject;
use parking_lot::Mutex;
use proto::{cairnpb::Flow, keys};

/// Maximum number of samples that are taken at the same time.
pub(crate) const MAX_SAMPLES: usize = 8;
/// Maximum number of flows in a sample. The calls of further flows are added up in one more.
const MAX_FLOWS: usize = 10_000;
/// A longer prefix is cut to this many bytes.
const MAX_PREFIX_BYTES: usize = 256;

/// This many calls after the start of a sample are all counted.
const EXACT_CALLS: u64 = 10_000;
/// Of later calls, one in this many is counted. Counting costs a seventh of the CPU of a small call.
const WEIGHT: u64 = 8;

/// The samples that are being taken.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    is_sampled: AtomicBool,
    /// The calls since the start of the newest sample.
    calls: AtomicU64,
    /// By an ID that is unique among them.
    samples: Mutex<BTreeMap<usize, Sample>>,
}

/// A call that has ended.
pub(crate) struct EndedCall<'a> {
    /// How many calls it stands for.
    pub weight: u64,
    pub client: Subject,
    pub address: Option<SocketAddr>,
    pub operations: &'a [Operation],
    pub is_read: bool,
    pub response_bytes: usize,
    pub has_failed: bool,
}

#[derive(Debug, Default)]
struct Sample {
    prefix: Bytes,
    depth: usize,
    /// For each client, its flows by their prefix.
    clients: HashMap<Subject, ClientFlows>,
    flow_count: usize,
    overflow: Flow,
}

#[derive(Debug, Default)]
struct ClientFlows {
    by_prefix: HashMap<Vec<u8>, Row>,
    /// Calls that name no key, such as the grant of a lease.
    without_key: Row,
}

#[derive(Debug, Default)]
struct Row {
    counts: Flow,
    /// The connection that makes most of the calls, if one does: Boyer and Moore's majority vote.
    address: Option<SocketAddr>,
    lead: u64,
}

/// Ends its sample when it is dropped, so also when the caller disconnects.
pub(crate) struct RunningSample<'a> {
    traffic: &'a Traffic,
    id: usize,
}

impl Traffic {
    /// For how many calls the next one is counted; 0 if it is not counted.
    pub fn next_weight(&self) -> u64 {
        if !self.is_sampled.load(Relaxed) {
            return 0;
        }
        let number = self.calls.fetch_add(1, Relaxed);
        // Multiples of the golden ratio have no period, so a client that alternates between calls is counted fairly.
        let spread = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        match number {
            ..EXACT_CALLS => 1,
            _ if spread < u64::MAX / WEIGHT => WEIGHT,
            _ => 0,
        }
    }

    /// Begins to count the calls below `prefix`, by their next `depth` levels. `None` if too many samples are running.
    pub fn begin(&self, prefix: Bytes, depth: usize) -> Option<RunningSample<'_>> {
        let mut samples = self.samples.lock();
        let id = (0..MAX_SAMPLES).find(|id| !samples.contains_key(id))?;
        let sample = Sample {
            prefix,
            depth,
            ..Sample::default()
        };
        samples.insert(id, sample);
        self.calls.store(0, Relaxed);
        self.is_sampled.store(true, Relaxed);
        Some(RunningSample { traffic: self, id })
    }

    pub fn count(&self, call: &EndedCall<'_>) {
        for sample in self.samples.lock().values_mut() {
            sample.count(call);
        }
    }
}

impl Sample {
    fn count(&mut self, call: &EndedCall<'_>) {
        let weight = call.weight;
        if call.operations.is_empty() && self.prefix.is_empty() {
            let flow = self.flow(call, None);
            flow.reads += weight * u64::from(call.is_read);
            flow.writes += weight * u64::from(!call.is_read);
            flow.failures += weight * u64::from(call.has_failed);
        }

        // The response is not split by operation: all of it counts for the first read.
        let mut response_bytes = weight * call.response_bytes as u64;
        // A comparison counts only if the transaction does nothing else.
        let is_comparison = |operation: &Operation| operation.kind == OperationKind::Compare;
        let only_compares = call.operations.iter().all(is_comparison);
        for operation in call.operations {
            if !operation.key.starts_with(&self.prefix)
                || (is_comparison(operation) && !only_compares)
            {
                continue;
            }
            let folder = keys::folder_at_depth(&operation.key, self.prefix.len(), self.depth);
            let flow = self.flow(call, Some(&folder[..folder.len().min(MAX_PREFIX_BYTES)]));
            flow.failures += weight * u64::from(call.has_failed);
            if operation.is_write() {
                let value_bytes = operation.value.as_ref().map_or(0, Bytes::len);
                flow.writes += weight;
                flow.written_bytes += weight * (operation.key.len() + value_bytes) as u64;
            } else {
                flow.reads += weight;
                flow.read_bytes += std::mem::take(&mut response_bytes);
            }
        }
    }

    /// The counters of the call's client for a prefix. Only a new flow allocates.
    fn flow(&mut self, call: &EndedCall<'_>, prefix: Option<&[u8]>) -> &mut Flow {
        let is_known = self.clients.get(&call.client).is_some_and(|client| {
            prefix.is_none_or(|prefix| client.by_prefix.contains_key(prefix))
        });
        if !is_known && self.flow_count == MAX_FLOWS {
            return &mut self.overflow;
        }

        self.flow_count += usize::from(!is_known);
        let client = self.clients.entry(call.client.clone()).or_default();
        let row = match prefix {
            None => Some(&mut client.without_key),
            Some(prefix) if !is_known => Some(client.by_prefix.entry(prefix.to_vec()).or_default()),
            Some(prefix) => client.by_prefix.get_mut(prefix),
        };
        let Some(row) = row else {
            return &mut self.overflow;
        };

        if row.lead == 0 || row.address == call.address {
            (row.address, row.lead) = (call.address, row.lead + 1);
        } else {
            row.lead -= 1;
        }
        &mut row.counts
    }

    fn into_flows(self) -> Vec<Flow> {
        let mut flows = Vec::new();
        let mut add = |client: &Subject, address: Option<SocketAddr>, prefix, counts: Flow| {
            if counts.reads + counts.writes > 0 {
                flows.push(Flow {
                    client_kind: client.kind().to_owned(),
                    client: client.name(),
                    address: address.map(|found| found.to_string()).unwrap_or_default(),
                    prefix,
                    ..counts
                });
            }
        };
        for (subject, client) in self.clients {
            add(
                &subject,
                client.without_key.address,
                None,
                client.without_key.counts,
            );
            for (prefix, row) in client.by_prefix {
                add(&subject, row.address, Some(prefix.into()), row.counts);
            }
        }
        add(&Subject::Others, None, Some(self.prefix), self.overflow);
        flows
    }
}

impl RunningSample<'_> {
    /// Ends the sample, and returns what it has counted.
    pub fn finish(self) -> Vec<Flow> {
        let sample = self
            .traffic
            .samples
            .lock()
            .get_mut(&self.id)
            .map(std::mem::take);
        sample.unwrap_or_default().into_flows()
    }
}

impl Drop for RunningSample<'_> {
    fn drop(&mut self) {
        let mut samples = self.traffic.samples.lock();
        samples.remove(&self.id);
        self.traffic.is_sampled.store(!samples.is_empty(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn count(traffic: &Traffic, operations: &[(OperationKind, &str)]) {
        count_from(traffic, 1, operations);
    }

    fn count_from(traffic: &Traffic, port: u16, operations: &[(OperationKind, &str)]) {
        let operation = |&(kind, key): &(OperationKind, &str)| Operation {
            kind,
            key: key.to_owned().into(),
            range_end: Bytes::new(),
            value: (kind == OperationKind::Put).then(|| "value".into()),
            lease: 0,
        };
        traffic.count(&EndedCall {
            weight: 1,
            client: Subject::User("ann".into()),
            address: Some(([127, 0, 0, 1], port).into()),
            operations: &operations.iter().map(operation).collect::<Vec<_>>(),
            is_read: false,
            response_bytes: 100,
            has_failed: false,
        });
    }

    #[test]
    fn transaction_counts_for_each_prefix_that_it_uses() {
        use OperationKind::{Compare, Get, Put};
        let traffic = Traffic::default();
        let sample = traffic.begin("/a/".into(), 1).unwrap();
        let operations = [
            (Compare, "/a/x/1"),
            (Put, "/a/x/deep/1"),
            (Get, "/a/y/1"),
            (Get, "/a/y/2"),
            (Put, "/b/1"),
        ];
        count(&traffic, &operations);

        let mut flows = sample.finish();
        flows.sort_by_key(|flow| flow.prefix.clone());
        let counts = flows.iter().map(|flow| {
            let counts = [flow.writes, flow.written_bytes, flow.reads, flow.read_bytes];
            (flow.prefix(), counts)
        });
        let expected = [(&b"/a/x/"[..], [1, 16, 0, 0]), (b"/a/y/", [0, 0, 2, 100])];
        assert_eq!(counts.collect::<Vec<_>>(), expected);
        assert_eq!(traffic.next_weight(), 0);
    }

    #[test]
    fn each_prefix_has_the_address_of_its_busiest_connection() {
        let traffic = Traffic::default();
        let sample = traffic.begin("/".into(), 1).unwrap();
        for (port, key) in [(1, "/a/k"), (1, "/a/k"), (2, "/a/k"), (2, "/b/k")] {
            count_from(&traffic, port, &[(OperationKind::Put, key)]);
        }
        let mut flows = sample.finish();
        flows.sort_by_key(|flow| flow.prefix.clone());
        assert_eq!(
            [&flows[0].address, &flows[1].address],
            ["127.0.0.1:1", "127.0.0.1:2"]
        );
    }

    #[test]
    fn heavy_load_is_estimated_fairly_from_few_calls() {
        let traffic = Traffic::default();
        let _sample = traffic.begin(Bytes::new(), 1);
        // Eight clients take turns, each with 25,000 calls.
        let weights: Vec<u64> = (0..200_000).map(|_| traffic.next_weight()).collect();
        for client in 0..8 {
            let estimate: u64 = weights[client..].iter().step_by(8).sum();
            assert!(estimate.abs_diff(25_000) < 250, "{estimate}");
        }
        assert!(weights.iter().filter(|weight| **weight > 0).count() < 35_000);
    }

    #[test]
    fn flows_and_samples_are_bounded() {
        let traffic = Traffic::default();
        let begin = || traffic.begin(Bytes::new(), 1);
        let sample = begin().unwrap();
        for folder in 0..MAX_FLOWS + 5 {
            count(&traffic, &[(OperationKind::Put, &format!("{folder}/key"))]);
        }
        let others: Vec<_> = std::iter::from_fn(begin).collect();
        assert_eq!(others.len(), MAX_SAMPLES - 1);

        // No call is lost, and the other samples keep running.
        let flows = sample.finish();
        assert_eq!(flows.len(), MAX_FLOWS + 1);
        assert_eq!(flows.last().map(|flow| flow.writes), Some(5));
        assert_eq!(traffic.next_weight(), 1);
        drop(others);
        assert_eq!(traffic.next_weight(), 0);
    }
}
