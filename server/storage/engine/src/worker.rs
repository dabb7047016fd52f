//! A thread that does one job on request.

use std::{
    sync::{
        Arc, OnceLock,
        mpsc::{SyncSender, TrySendError, sync_channel},
    },
    thread::{self, JoinHandle},
};

use mvcc::EngineError;
use parking_lot::Mutex;

type Job = Arc<dyn Fn() -> Result<(), EngineError> + Send + Sync>;

/// Runs a job in the background. Its thread starts with the first request, which most command-line tools never make.
pub(crate) struct Worker {
    name: &'static str,
    job: Job,
    started: Mutex<Option<StartedThread>>,
    failure: Arc<OnceLock<EngineError>>,
}

struct StartedThread {
    /// Has room for one request. Further requests before the next run of the job are merged into that one.
    requests: SyncSender<()>,
    thread: JoinHandle<()>,
}

impl Worker {
    pub fn new(
        name: &'static str,
        job: impl Fn() -> Result<(), EngineError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            job: Arc::new(job),
            started: Mutex::new(None),
            failure: Arc::default(),
        }
    }

    /// Requests a run of the job, and returns at once.
    ///
    /// # Errors
    /// An earlier run has failed, which stops the worker for good. Or the system cannot start a thread.
    pub fn request(&self) -> Result<(), EngineError> {
        let mut started = self.started.lock();
        let started = match &mut *started {
            Some(started) => started,
            none => none.insert(self.start()?),
        };
        match started.requests.try_send(()) {
            Ok(()) | Err(TrySendError::Full(())) => Ok(()),
            Err(TrySendError::Disconnected(())) => {
                let panicked = || EngineError::new(format!("run {}", self.name), "it panicked");
                Err(self.failure.get().cloned().unwrap_or_else(panicked))
            }
        }
    }

    fn start(&self) -> Result<StartedThread, EngineError> {
        let (requests, inbox) = sync_channel(1);
        let job = Arc::clone(&self.job);
        let failure = Arc::clone(&self.failure);
        let run = move || {
            if let Err(error) = inbox.iter().try_for_each(|()| job()) {
                failure.get_or_init(|| error);
            }
        };
        let thread = thread::Builder::new()
            .name(self.name.into())
            .spawn(run)
            .map_err(|cause| EngineError::new("start a thread", cause))?;
        Ok(StartedThread { requests, thread })
    }
}

impl Drop for Worker {
    /// Waits for the running job, because it uses the database, which is closed next.
    fn drop(&mut self) {
        if let Some(StartedThread { requests, thread }) = self.started.get_mut().take() {
            drop(requests);
            // `join` fails only if the job panicked, and the database is closed either way.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_request_reports_job_failure() {
        let error = EngineError::new("write", "the disk is gone");
        let job_error = error.clone();
        let worker = Worker::new("test", move || Err(job_error.clone()));
        let reported = std::iter::repeat_with(|| worker.request()).find_map(Result::err);
        assert_eq!(reported, Some(error));
    }
}
