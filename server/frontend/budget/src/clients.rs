//! The unread responses of each connection, and the disconnection of clients that do not read them.

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep_until},
};
use tracing::info;

use crate::{Budget, Reservation};

/// While others wait, a client is disconnected if it reads less than [`MIN_READ_BYTES`] in this time.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// What a client on a slow network still reads in that time.
const MIN_READ_BYTES: usize = 256 << 10;

/// All connections.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    all: Mutex<Vec<Weak<Client>>>,
    /// Bytes of the small responses that wait in all of them.
    small_bytes: AtomicUsize,
}

/// One connection.
#[derive(Debug)]
pub struct Client {
    budget: Budget,
    /// Bytes of responses that the client has not read yet.
    unread: AtomicUsize,
    /// The part of `unread` that is in small responses.
    small_bytes: AtomicUsize,
    /// How often `unread` dropped to zero.
    times_emptied: AtomicUsize,
    /// Bytes that the client has read.
    read_bytes: AtomicUsize,
    task: OnceLock<AbortHandle>,
}

/// A response, or a chunk of one, that its client has not read yet.
#[derive(Debug)]
pub struct UnreadResponse {
    client: Arc<Client>,
    held: Reservation,
}

impl Budget {
    /// Registers a connection.
    pub fn add_client(&self) -> Arc<Client> {
        let client = Arc::new(Client {
            budget: self.clone(),
            unread: AtomicUsize::new(0),
            small_bytes: AtomicUsize::new(0),
            times_emptied: AtomicUsize::new(0),
            read_bytes: AtomicUsize::new(0),
            task: OnceLock::new(),
        });
        let mut clients = self.0.clients.all.lock();
        if clients.len() == clients.capacity() {
            clients.retain(|client| client.strong_count() > 0);
        }
        clients.push(Arc::downgrade(&client));
        client
    }

    /// Bytes of the small responses that wait in all connections.
    pub fn small_response_bytes(&self) -> usize {
        self.0.clients.small_bytes.load(Relaxed)
    }

    /// Runs one check for slow clients and disconnects them, even if no response waits.
    pub async fn disconnect_slow_clients(&self) {
        let check = self.0.clients.begin_check();
        sleep_until(check.deadline).await;
        check.finish();
    }
}

impl Client {
    /// Sets the task that serves the connection, once. It is aborted if the client is too slow.
    pub fn set_task(&self, task: AbortHandle) {
        let _ = self.task.set(task);
    }

    /// Counts a response, or a chunk of one, unless it is small.
    pub fn count_response(self: &Arc<Self>, bytes: usize) -> Option<UnreadResponse> {
        let held = self.budget.share_for(bytes)?.hold(bytes);
        self.unread.fetch_add(bytes, Relaxed);
        Some(UnreadResponse {
            client: Arc::clone(self),
            held,
        })
    }

    /// Sets the bytes of the small responses that wait in this connection. Returns those of all connections.
    pub fn count_small_responses(&self, bytes: usize) -> usize {
        let before = self.small_bytes.swap(bytes, Relaxed);
        let total = &self.budget.0.clients.small_bytes;
        if bytes > before {
            self.unread.fetch_add(bytes - before, Relaxed);
            total.fetch_add(bytes - before, Relaxed);
        } else if bytes < before {
            self.read_bytes.fetch_add(before - bytes, Relaxed);
            self.release(before - bytes);
            total.fetch_sub(before - bytes, Relaxed);
        }
        total.load(Relaxed)
    }

    fn release(&self, bytes: usize) {
        if self.unread.fetch_sub(bytes, Relaxed) == bytes {
            self.times_emptied.fetch_add(1, Relaxed);
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.count_small_responses(0);
    }
}

impl UnreadResponse {
    /// Records that the client has read `bytes` more.
    pub fn record_read(&self, bytes: usize) {
        self.client.read_bytes.fetch_add(bytes, Relaxed);
    }
}

impl Drop for UnreadResponse {
    fn drop(&mut self) {
        self.client.release(self.held.bytes);
    }
}

/// A check for slow clients: their progress at its start, and its deadline.
#[derive(Debug)]
pub(crate) struct SlowClientCheck {
    pub deadline: Instant,
    progress_at_start: Vec<Progress>,
}

/// The progress of one connection at the start of a check.
#[derive(Debug)]
struct Progress {
    client: Weak<Client>,
    read_bytes: usize,
    times_emptied: usize,
}

impl Clients {
    /// Records the progress of all connections with unread responses.
    pub fn begin_check(&self) -> SlowClientCheck {
        let clients = self.all.lock();
        let progress = clients
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|client| client.unread.load(Relaxed) > 0)
            .map(|client| Progress {
                read_bytes: client.read_bytes.load(Relaxed),
                times_emptied: client.times_emptied.load(Relaxed),
                client: Arc::downgrade(&client),
            });
        SlowClientCheck {
            deadline: Instant::now() + SLOW_CLIENT_TIMEOUT,
            progress_at_start: progress.collect(),
        }
    }
}

impl SlowClientCheck {
    /// Disconnects the clients that have read too little since the start of the check.
    pub fn finish(self) {
        for start in self.progress_at_start {
            let Some(client) = start.client.upgrade() else {
                continue;
            };
            let read_bytes = client
                .read_bytes
                .load(Relaxed)
                .wrapping_sub(start.read_bytes);
            if client.times_emptied.load(Relaxed) == start.times_emptied
                && read_bytes < MIN_READ_BYTES
                && let Some(task) = client.task.get()
            {
                info!(
                    "waiting-bytes" = client.unread.load(Relaxed),
                    "taken-bytes" = read_bytes,
                    "disconnected a slow client: it does not read its responses, and other clients wait for memory"
                );
                task.abort();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{task::JoinHandle, time::sleep};

    use super::*;

    const RESPONSE: usize = 1 << 20;

    /// A connection that reads `bytes` each second.
    fn connection(budget: &Budget, bytes: usize) -> (JoinHandle<()>, Arc<Client>) {
        let client = budget.add_client();
        let response = client.count_response(RESPONSE).unwrap();
        let task = tokio::spawn(async move {
            loop {
                sleep(Duration::from_secs(1)).await;
                response.record_read(bytes);
            }
        });
        client.set_task(task.abort_handle());
        (task, client)
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_is_disconnected_when_others_wait() {
        let budget = Budget::new(6 * RESPONSE as u64);
        let (reading, client) = connection(&budget, MIN_READ_BYTES / 5);
        let (stalled, _) = connection(&budget, 1);
        sleep(SLOW_CLIENT_TIMEOUT * 10).await;
        assert!(!stalled.is_finished(), "no response waits");
        assert!(budget.wait_for_responses(RESPONSE).await.is_some());
        assert!(stalled.await.unwrap_err().is_cancelled());
        assert!(!reading.is_finished());
        assert_eq!(client.unread.load(Relaxed), RESPONSE);
        reading.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn unread_small_responses_disconnect_slow_client() {
        let budget = Budget::unlimited();
        let [reading, stalled] = [(); 2].map(|()| budget.add_client());
        let tasks = [&reading, &stalled].map(|client| {
            let task = tokio::spawn(std::future::pending::<()>());
            client.set_task(task.abort_handle());
            task
        });
        assert_eq!(reading.count_small_responses(RESPONSE), RESPONSE);
        assert_eq!(stalled.count_small_responses(10), RESPONSE + 10);

        let check = budget.0.clients.begin_check();
        assert_eq!(reading.count_small_responses(5), 15);
        check.finish();
        tokio::task::yield_now().await;
        assert_eq!(tasks.map(|task| task.is_finished()), [false, true]);
        drop(stalled);
        assert_eq!(budget.small_response_bytes(), 5);
    }
}
