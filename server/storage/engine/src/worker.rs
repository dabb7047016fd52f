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

/// Runs a job in the background. Its thread starts with the first request, because most tools never make one.
pub(crate) struct Worker {
    name: &'static str,
    job: Job,
    running: Mutex<Option<Running>>,
    failed: Arc<OnceLock<EngineError>>,
}

struct Running {
    /// Holds one request, which stands for all that were made before the job begins again.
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
            running: Mutex::new(None),
            failed: Arc::default(),
        }
    }

    /// Requests a run of the job, and returns at once.
    ///
    /// # Errors
    /// The error of an earlier run, which no other follows. Or the system cannot start a thread.
    pub fn request(&self) -> Result<(), EngineError> {
        let mut running = self.running.lock();
        let running = match &mut *running {
            Some(running) => running,
            none => none.insert(self.start()?),
        };
        match running.requests.try_send(()) {
            Ok(()) | Err(TrySendError::Full(())) => Ok(()),
            Err(TrySendError::Disconnected(())) => {
                let panicked = || EngineError::new(format!("run {}", self.name), "it panicked");
                Err(self.failed.get().cloned().unwrap_or_else(panicked))
            }
        }
    }

    fn start(&self) -> Result<Running, EngineError> {
        let (requests, inbox) = sync_channel(1);
        let job = Arc::clone(&self.job);
        let failed = Arc::clone(&self.failed);
        let run = move || {
            if let Err(error) = inbox.iter().try_for_each(|()| job()) {
                failed.get_or_init(|| error);
            }
        };
        let thread = thread::Builder::new()
            .name(self.name.into())
            .spawn(run)
            .map_err(|cause| EngineError::new("start a thread", cause))?;
        Ok(Running { requests, thread })
    }
}

impl Drop for Worker {
    /// Waits for the job: it shares the database, which is closed next.
    fn drop(&mut self) {
        if let Some(Running { requests, thread }) = self.running.get_mut().take() {
            drop(requests);
            // It can only have panicked, and the database is closed either way.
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
