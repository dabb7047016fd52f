//! The audit stream: its records, and their delivery to a file or an OTLP collector.
//!
//! Owns: the JSON of a record, the queue of each output, and what happens when an output fails. A call encodes its
//! record and appends it to the queues. It never waits for an output.
//!
//! Must never know: which calls are recorded, or what they mean.
//!
//! Start reading in `record.rs`, then `queue.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod collector;
mod file;
mod queue;
mod record;

use std::{
    io::{self, Write},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use tonic::transport::Channel;

use self::queue::Queue;
pub use self::{
    queue::{Counts, MAX_QUEUED_BYTES},
    record::{Details, Operation, OperationKind, Record},
};

/// How long a shutdown waits for the outputs.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What the audit stream records, and how it behaves when an output falls behind.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// The name of this member.
    pub member: String,
    /// Whether permitted reads are recorded too. Denied reads always are.
    pub reads: bool,
    /// Whether the values of writes are recorded.
    pub values: bool,
    /// Whether calls are refused while a queue is full.
    pub required: bool,
}

/// The audit stream of one member.
pub struct Audit {
    settings: Settings,
    queues: Vec<Arc<Queue>>,
}

impl Audit {
    /// A stream without outputs.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            queues: Vec::new(),
        }
    }

    fn add_queue(&mut self, output: &'static str) -> Arc<Queue> {
        let queue = Arc::new(Queue::new(output, &self.settings));
        self.queues.push(Arc::clone(&queue));
        queue
    }

    /// Writes the records to `file` as lines, on a dedicated thread. Each write contains whole lines, unless it
    /// continues an earlier partial write.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn add_file(&mut self, file: impl Write + Send + 'static) -> io::Result<()> {
        let queue = self.add_queue("file");
        thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || file::run(&queue, file))
            .map(drop)
    }

    /// Sends the records to an OTLP collector. The exporter has its own runtime, in which it calls `connect`. So it
    /// outlives the server's runtime, and can export the records of calls that a shutdown interrupts.
    ///
    /// # Errors
    /// The error of `connect`, or the thread cannot be started.
    pub fn add_collector<E: From<io::Error>>(
        &mut self,
        connect: impl FnOnce() -> Result<Channel, E>,
    ) -> Result<(), E> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let connected = {
            let _guard = runtime.enter();
            connect()
        };
        let channel = match connected {
            Ok(channel) => channel,
            Err(error) => {
                // Dropping a runtime blocks, which tokio forbids inside the caller's runtime.
                runtime.shutdown_background();
                return Err(error);
            }
        };
        let queue = self.add_queue("otlp");
        let member = self.settings.member.clone();
        let export = move || runtime.block_on(collector::run(&queue, channel, &member));
        thread::Builder::new()
            .name("audit-otlp".to_owned())
            .spawn(export)?;
        Ok(())
    }

    /// The settings of this stream.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether audited calls must be refused now, because auditing is required and an output's queue is full.
    pub fn must_refuse_calls(&self) -> bool {
        self.settings.required && self.queues.iter().any(|queue| queue.is_full())
    }

    /// Appends a record.
    pub fn record(&self, record: &Record<'_>) {
        let line = record.to_line(&self.settings);
        self.queues.iter().for_each(|queue| queue.push(&line));
    }

    /// The counters of each output.
    pub fn counts(&self) -> Vec<Counts> {
        self.queues.iter().map(|queue| queue.counts()).collect()
    }

    /// Blocks for a short time until the outputs have written all records. Logs an error if some remain.
    pub fn drain(&self) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        for queue in &self.queues {
            while queue.counts().queued_bytes > 0 && Instant::now() < deadline {
                thread::sleep(queue::BATCH_DELAY);
            }
            let Counts {
                output,
                queued_bytes,
                ..
            } = queue.counts();
            if queued_bytes > 0 {
                tracing::error!(output, queued_bytes, "the last audit records are lost");
            }
        }
    }
}
