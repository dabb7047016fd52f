//! Live rates by client and prefix. Cairn's members count them on request. Of an etcd, a watch shows only the writes.

use std::{collections::BTreeMap, ops::AddAssign, time::Duration};

use anyhow::{Result, bail};
use bytes::Bytes;
use client::{Member, Members, describe_status};
use futures::{TryStreamExt, future::join_all};
use proto::{
    cairnpb::{Flow, SampleRequest, SampleResponse, usage_client::UsageClient},
    keys,
};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::{Cluster, Span, store::bytes_of, text::escape};

/// A member has this long to answer after its sample has ended.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of prefixes that a watch counts. Further ones count for the watched prefix.
const MAX_WATCHED_PREFIXES: usize = 10_000;

/// What one client does below one prefix, per second.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rate {
    /// The user, the name in the certificate, or the IP address. Empty if the cluster does not report clients.
    pub client: String,
    /// The IP address and port of the connection that makes most of these calls, or else of any.
    pub address: String,
    /// `None` for calls that name no key.
    pub prefix: Option<Bytes>,
    /// Reads of a key or a range.
    pub reads: f64,
    /// Puts and deletes.
    pub writes: f64,
    /// The reads and writes that failed.
    pub failures: f64,
    /// Bytes of responses.
    pub read_bytes: f64,
    /// Bytes of written keys and values.
    pub written_bytes: f64,
}

/// One sample of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    /// The busiest first.
    pub rates: Vec<Rate>,
    /// If false, the rates have only writes, and no clients.
    pub knows_clients: bool,
    /// What the sample lacks, and why.
    pub notes: Vec<String>,
}

impl Traffic {
    /// Counts for `duration` at the current members of `members`, for `depth` levels below `prefix`.
    ///
    /// # Errors
    /// No member answers.
    pub async fn sample(
        members: &Members,
        cluster: &Cluster,
        prefix: &Bytes,
        depth: u8,
        duration: Duration,
    ) -> Result<Self> {
        let request = SampleRequest {
            milliseconds: u32::try_from(duration.as_millis())?,
            prefix: prefix.clone(),
            depth: depth.into(),
        };
        let patient = members.with_call_timeout(duration + ANSWER_TIMEOUT);
        let current = members.current().await;
        let answers = current
            .iter()
            .map(|member| sample_member(&patient, member, &request));

        let mut samples = Vec::new();
        let mut errors = Vec::new();
        let mut limitation = None;
        for (member, answer) in current.iter().zip(join_all(answers).await) {
            match answer {
                Ok(sample) => samples.push(sample),
                Err(status) => {
                    limitation = limitation.or(explain_refusal(&status));
                    errors.push(describe_status(member, &status));
                }
            }
        }

        let mut notes: Vec<_> = errors
            .iter()
            .map(|error| format!("Not counted: {error}"))
            .collect();
        let knows_clients = !samples.is_empty();
        if !knows_clients {
            let Some(limitation) = limitation else {
                bail!("no member answers: {}", errors.join("; "));
            };
            samples.push(watch_writes(cluster, prefix, depth, duration).await?);
            notes = vec![format!(
                "Only writes are shown, without their clients: {limitation}."
            )];
        }
        Ok(Self {
            rates: add_up(samples),
            knows_clients,
            notes,
        })
    }
}

async fn sample_member(
    members: &Members,
    member: &Member,
    request: &SampleRequest,
) -> Result<SampleResponse, Status> {
    let response = members.send(member, request, |channel, request| async {
        UsageClient::new(channel).sample(request).await
    });
    Ok(response.await?.into_inner())
}

fn explain_refusal(status: &Status) -> Option<&'static str> {
    match status.code() {
        Code::Unimplemented => Some("this is an etcd or a proxy"),
        Code::PermissionDenied => Some("reads and clients need the role root"),
        _ => None,
    }
}

/// Counts the events of a watch, as if one client had caused them all.
async fn watch_writes(
    cluster: &Cluster,
    prefix: &Bytes,
    depth: u8,
    duration: Duration,
) -> Result<SampleResponse> {
    let mut batches = cluster.follow(&Span::Prefix(prefix.clone()), None).await?;
    let deadline = Instant::now() + duration;
    let mut flows = BTreeMap::<Bytes, Flow>::new();
    while let Ok(batch) = timeout_at(deadline, batches.try_next()).await
        && Instant::now() < deadline
    {
        for kv in batch?.into_iter().flatten().filter_map(|event| event.kv) {
            let mut folder = keys::folder_at_depth(&kv.key, prefix.len(), depth.into());
            if flows.len() >= MAX_WATCHED_PREFIXES && !flows.contains_key(folder) {
                folder = prefix;
            }
            let flow = flows.entry(Bytes::copy_from_slice(folder)).or_default();
            flow.writes += 1;
            flow.written_bytes += bytes_of(&kv) as u64;
        }
    }

    let with_prefix = |(prefix, flow)| Flow {
        prefix: Some(prefix),
        ..flow
    };
    Ok(SampleResponse {
        flows: flows.into_iter().map(with_prefix).collect(),
        seconds: duration.as_secs_f64(),
    })
}

/// Adds up the flows of all members.
fn add_up(samples: Vec<SampleResponse>) -> Vec<Rate> {
    let mut rates = BTreeMap::new();
    for SampleResponse { flows, seconds } in samples {
        let per_second = |count: u64| count as f64 / seconds.max(f64::EPSILON);
        for flow in flows {
            let identity = (flow.client_kind, flow.client.clone(), flow.prefix.clone());
            let rate = Rate {
                client: flow.client,
                address: flow.address,
                prefix: flow.prefix,
                reads: per_second(flow.reads),
                writes: per_second(flow.writes),
                failures: per_second(flow.failures),
                read_bytes: per_second(flow.read_bytes),
                written_bytes: per_second(flow.written_bytes),
            };
            rates
                .entry(identity)
                .and_modify(|sum: &mut Rate| {
                    if rate.load() > sum.load() {
                        sum.address.clone_from(&rate.address);
                    }
                    *sum += &rate;
                })
                .or_insert(rate);
        }
    }
    let mut rates: Vec<Rate> = rates.into_values().collect();
    rates.sort_by(|a, b| b.load().total_cmp(&a.load()));
    rates
}

/// Adds the rates, and keeps the client and the prefix.
impl AddAssign<&Self> for Rate {
    fn add_assign(&mut self, other: &Self) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.failures += other.failures;
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
    }
}

impl Rate {
    /// The prefix as text.
    pub fn prefix_text(&self) -> String {
        match self.prefix.as_deref() {
            None => "(no key)".to_owned(),
            Some([]) => "(top level)".to_owned(),
            Some(prefix) => escape(prefix),
        }
    }

    /// A measure to order rates by. An operation weighs as much as four KiB, so a few large values rank high too.
    pub fn load(&self) -> f64 {
        self.reads + self.writes + (self.read_bytes + self.written_bytes) / 4096.0
    }
}
