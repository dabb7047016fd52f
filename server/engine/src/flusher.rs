//! Flushes in the background.

use std::{
    io,
    sync::{
        Arc,
        mpsc::{SyncSender, TrySendError, sync_channel},
    },
    thread::{self, JoinHandle},
};

use mvcc::EngineError;
use parking_lot::Mutex;
use rocksdb::DB;

use crate::rocks::flush;

/// A thread that flushes a database. RocksDB's own background flush does not fit: the call waits for the previous flush,
/// and fails with `TryAgain` while writes are stopped.
pub(crate) struct Flusher {
    /// Holds one flush request, which covers everything written before its flush begins. `None` only during the drop.
    orders: Option<SyncSender<()>>,
    /// `None` only during the drop.
    thread: Option<JoinHandle<()>>,
    failed: Arc<Mutex<Option<EngineError>>>,
}

impl Flusher {
    /// Starts the thread.
    ///
    /// # Errors
    /// When the system cannot start one.
    pub(crate) fn start(db: &Arc<DB>) -> io::Result<Self> {
        let (orders, inbox) = sync_channel(1);
        let failed = Arc::new(Mutex::new(None));
        let (db, failure) = (Arc::clone(db), Arc::clone(&failed));
        let thread = thread::Builder::new()
            .name("engine-flush".into())
            .spawn(move || {
                while let Ok(()) = inbox.recv() {
                    if let Err(error) = flush(&db) {
                        *failure.lock() = Some(error);
                        return;
                    }
                }
            })?;
        Ok(Self {
            orders: Some(orders),
            thread: Some(thread),
            failed,
        })
    }

    /// Requests a flush of everything written so far, and returns at once.
    ///
    /// # Errors
    /// The error of an earlier flush. No other flush follows it.
    pub(crate) fn request_flush(&self) -> Result<(), EngineError> {
        let ordered = self.orders.as_ref().map(|orders| orders.try_send(()));
        match ordered {
            Some(Ok(()) | Err(TrySendError::Full(()))) => Ok(()),
            Some(Err(TrySendError::Disconnected(()))) | None => Err(self.why_it_ended()),
        }
    }

    fn why_it_ended(&self) -> EngineError {
        let failed = self.failed.lock().clone();
        failed.unwrap_or_else(|| EngineError::new("flush all families", "its thread panicked"))
    }
}

impl Drop for Flusher {
    /// Waits for a running flush: the thread shares the database, which is closed next.
    fn drop(&mut self) {
        drop(self.orders.take());
        if let Some(thread) = self.thread.take() {
            // It can only have panicked, and the database is closed either way.
            let _ = thread.join();
        }
    }
}
