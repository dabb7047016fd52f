//! The keys and values of a work queue. `docs/applications/mcp.md` documents them for other clients.
//!
//! A job is in exactly one of the folders `open/`, `done/` and `dead/`. While a worker has it, it also has a key in
//! `taken/`, with a lease. That key's mod revision is the fencing token. Each move is one transaction that checks it.

use bytes::Bytes;
use proto::mvccpb::KeyValue;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{
    call::Call,
    error::{Error, Result},
    handle::Handle,
    layout::{KeyRange, Space, check_name},
    limits::DEFAULT_ATTEMPTS,
};

/// The folders of a queue.
pub(crate) const OPEN: &str = "open";
pub(crate) const TAKEN: &str = "taken";
pub(crate) const DONE: &str = "done";
pub(crate) const DEAD: &str = "dead";

/// A queue that the caller may change.
pub(crate) struct Queue {
    name: String,
    /// All its keys.
    pub range: KeyRange,
}

impl Queue {
    pub fn new(call: &Call, name: &str) -> Result<Self> {
        check_name("queue", name)?;
        if name.contains('/') {
            return Err(Error::invalid("queue has a slash"));
        }
        Ok(Self {
            name: name.to_owned(),
            range: call.key_range(Space::Jobs, &format!("{name}/"))?,
        })
    }

    /// The queue and the ID of a taken job.
    pub fn of_handle(call: &Call, handle: &Handle) -> Result<(Self, String)> {
        let parts: Vec<_> = handle.name.splitn(3, '/').collect();
        match (handle.space, &parts[..]) {
            (Space::Jobs, [queue, TAKEN, id]) => Ok((Self::new(call, queue)?, (*id).to_owned())),
            _ => Err(Error::invalid(
                "the handle is not that of a job: pass the one from take_job",
            )),
        }
    }

    /// The key of a job in a folder; with an empty `id`, the prefix of the folder.
    pub fn key(&self, folder: &str, id: &str) -> Bytes {
        [&self.range.start, folder.as_bytes(), b"/", id.as_bytes()]
            .concat()
            .into()
    }

    /// The name of a taken job in the space `jobs`.
    pub fn taken_name(&self, id: &str) -> String {
        format!("{}/{TAKEN}/{id}", self.name)
    }
}

/// The value of a job in `open/`, `done/` and `dead/`. Other clients may leave out any field.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Job {
    pub payload: String,
    /// How often it has been taken.
    pub attempts: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<i64>,
    /// It is not taken before this time, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_before_ms: Option<i64>,
    /// The holder of its last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The fencing token of the attempt that completed it, or that last failed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<String>,
    /// When it was completed, in milliseconds since 1970. Only such jobs expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finished_ms: Option<i64>,
    /// From then on, the server of any queue may delete it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_ms: Option<i64>,
    /// The fields of other clients.
    #[serde(flatten)]
    pub others: Map<String, Value>,
}

impl Job {
    /// A value that is no job becomes one without attempts. So it goes to the dead letters, and blocks no queue.
    pub fn decode(kv: &KeyValue) -> Self {
        serde_json::from_slice(&kv.value).unwrap_or_else(|error| Self {
            payload: String::from_utf8_lossy(&kv.value).into_owned(),
            max_attempts: Some(0),
            error: Some(format!("the value is not the JSON of a job: {error}")),
            ..Self::default()
        })
    }

    pub fn encode(&self) -> Bytes {
        json!(self).to_string().into()
    }

    pub fn attempts_left(&self) -> i64 {
        self.max_attempts
            .unwrap_or(DEFAULT_ATTEMPTS)
            .saturating_sub(self.attempts)
            .max(0)
    }
}
