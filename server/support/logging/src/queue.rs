//! A bounded queue in front of each output, so that a full pipe or a hung disk stops no request.

use std::{
    io::{self, Write},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::Duration,
};

use tracing::warn;

/// Maximum bytes of lines that wait for one output. Further lines are dropped.
const MAX_QUEUED_BYTES: usize = 1 << 20;
/// How long a caller waits for an output that keeps up. The last lines before a crash are then not lost.
const WRITE_WAIT: Duration = Duration::from_millis(1);
/// How long [`flush`] waits for each output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUES: Mutex<Vec<Arc<Queue>>> = Mutex::new(Vec::new());

pub(crate) struct Queue {
    lines: mpsc::Sender<Vec<u8>>,
    queued_bytes: Mutex<usize>,
    emptied: Condvar,
    dropped: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of lines that an output did not take.
pub fn dropped_lines() -> u64 {
    lock(&QUEUES)
        .iter()
        .map(|queue| queue.dropped.load(Relaxed))
        .sum()
}

/// Waits briefly until all lines are written. Call it before the process ends.
pub fn flush() {
    for queue in lock(&QUEUES).iter() {
        queue.wait_until_empty(FLUSH_TIMEOUT);
    }
}

impl Queue {
    /// Starts the thread that writes to `output`.
    pub fn start(output: Box<dyn Write + Send>) -> io::Result<Arc<Self>> {
        let (lines, receiver) = mpsc::channel();
        let queue = Arc::new(Self {
            lines,
            queued_bytes: Mutex::new(0),
            emptied: Condvar::new(),
            dropped: AtomicU64::new(0),
        });
        let writer = Arc::clone(&queue);
        thread::Builder::new()
            .name("log-output".to_owned())
            .spawn(move || writer.write_lines(receiver, output))?;
        lock(&QUEUES).push(Arc::clone(&queue));
        Ok(queue)
    }

    fn write_lines(&self, lines: mpsc::Receiver<Vec<u8>>, mut output: Box<dyn Write + Send>) {
        let mut reported = 0;
        for line in lines {
            let is_written = output.write_all(&line).is_ok();
            self.dropped.fetch_add(u64::from(!is_written), Relaxed);
            let mut queued_bytes = lock(&self.queued_bytes);
            *queued_bytes -= line.len();
            if *queued_bytes > 0 {
                continue;
            }
            drop(queued_bytes);
            self.emptied.notify_all();

            let dropped = self.dropped.load(Relaxed);
            if is_written && dropped > reported {
                warn!(
                    lines = dropped - reported,
                    "dropped log lines that an output did not take"
                );
                reported = dropped;
            }
        }
    }

    fn wait_until_empty(&self, timeout: Duration) {
        drop(
            self.emptied
                .wait_timeout_while(lock(&self.queued_bytes), timeout, |bytes| *bytes > 0),
        );
    }
}

impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queued_bytes = lock(&self.queued_bytes);
        let keeps_up = *queued_bytes == 0;
        if *queued_bytes >= MAX_QUEUED_BYTES || self.lines.send(line.to_vec()).is_err() {
            self.dropped.fetch_add(1, Relaxed);
        } else {
            *queued_bytes += line.len();
        }
        drop(queued_bytes);
        if keeps_up {
            self.wait_until_empty(WRITE_WAIT);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn unread_pipe_drops_whole_lines_and_counts_them() -> io::Result<()> {
        const LINE_BYTES: usize = 1000;
        let (mut reader, writer) = io::pipe()?;
        let queue = Queue::start(Box::new(writer))?;
        let line_count = 3 * MAX_QUEUED_BYTES / LINE_BYTES;
        for _ in 0..line_count {
            (&*queue).write_all(&[b'a'; LINE_BYTES])?;
        }
        let dropped = dropped_lines() as usize;
        assert!((1..line_count).contains(&dropped));

        reader.read_exact(&mut vec![0; (line_count - dropped) * LINE_BYTES])?;
        (&*queue).write_all(b"b")?;
        let mut next = [0];
        reader.read_exact(&mut next)?;
        assert_eq!(&next, b"b");
        Ok(())
    }
}
