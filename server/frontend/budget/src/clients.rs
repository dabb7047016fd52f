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

/// While other responses wait for memory, a client is disconnected if it reads less than [`MIN_READ_BYTES`] in this
/// time.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Even a client on a slow network reads this much within [`SLOW_CLIENT_TIMEOUT`].
const MIN_READ_BYTES: usize = 256 << 10;

/// All connections.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    connections: Mutex<Vec<Weak<Client>>>,
    /// Bytes of unread small responses, summed over all connections.
    small_response_bytes: AtomicUsize,
}

/// One connection.
#[derive(Debug)]
pub struct Client {
    budget: Budget,
    /// Bytes of responses that the client has not read yet.
    unread_bytes: AtomicUsize,
    /// The part of `unread_bytes` that is in small responses.
    small_response_bytes: AtomicUsize,
    /// How often `unread_bytes` dropped to zero. A client that catches up during a check is not slow.
    times_caught_up: AtomicUsize,
    /// Bytes that the client has read.
    read_bytes: AtomicUsize,
    /// The task that serves the connection. Aborting it disconnects the client.
    task: OnceLock<AbortHandle>,
}

/// A response, or a chunk of one, that its client has not read yet.
#[derive(Debug)]
pub struct UnreadResponse {
    client: Arc<Client>,
    reservation: Reservation,
}

impl Budget {
    /// Registers a connection.
    pub fn add_client(&self) -> Arc<Client> {
        let client = Arc::new(Client {
            budget: self.clone(),
            unread_bytes: AtomicUsize::new(0),
            small_response_bytes: AtomicUsize::new(0),
            times_caught_up: AtomicUsize::new(0),
            read_bytes: AtomicUsize::new(0),
            task: OnceLock::new(),
        });
        let mut clients = self.shares.clients.connections.lock();
        // Remove closed connections only before the vector would grow, which keeps the average cost low.
        if clients.len() == clients.capacity() {
            clients.retain(|client| client.strong_count() > 0);
        }
        clients.push(Arc::downgrade(&client));
        client
    }

    /// Bytes of the small responses that wait in all connections.
    pub fn small_response_bytes(&self) -> usize {
        self.shares.clients.small_response_bytes.load(Relaxed)
    }

    /// Observes all clients for ten seconds, then disconnects the slow ones, even if no response waits for memory.
    pub async fn disconnect_slow_clients(&self) {
        let check = self.shares.clients.begin_slow_client_check();
        sleep_until(check.deadline).await;
        check.disconnect_slow_clients();
    }
}

impl Client {
    /// Sets the task that serves the connection, once. It is aborted if the client is too slow.
    pub fn set_task(&self, task: AbortHandle) {
        let _ = self.task.set(task);
    }

    /// Counts a response, or a chunk of one, unless it is small.
    pub fn count_response(self: &Arc<Self>, bytes: usize) -> Option<UnreadResponse> {
        let reservation = self.budget.share_for(bytes)?.hold(bytes);
        self.unread_bytes.fetch_add(bytes, Relaxed);
        Some(UnreadResponse {
            client: Arc::clone(self),
            reservation,
        })
    }

    /// Sets the bytes of unread small responses in this connection. Returns the total of all connections.
    pub fn set_small_response_bytes(&self, bytes: usize) -> usize {
        let previous_bytes = self.small_response_bytes.swap(bytes, Relaxed);
        let total = &self.budget.shares.clients.small_response_bytes;
        if bytes > previous_bytes {
            self.unread_bytes.fetch_add(bytes - previous_bytes, Relaxed);
            total.fetch_add(bytes - previous_bytes, Relaxed);
        } else if bytes < previous_bytes {
            // A decrease means that the client has read the difference.
            self.read_bytes.fetch_add(previous_bytes - bytes, Relaxed);
            self.release(previous_bytes - bytes);
            total.fetch_sub(previous_bytes - bytes, Relaxed);
        }
        total.load(Relaxed)
    }

    /// Stops counting `bytes` as unread. If none remain, the client has caught up.
    fn release(&self, bytes: usize) {
        if self.unread_bytes.fetch_sub(bytes, Relaxed) == bytes {
            self.times_caught_up.fetch_add(1, Relaxed);
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.set_small_response_bytes(0);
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
        self.client.release(self.reservation.bytes);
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
    times_caught_up: usize,
}

impl Clients {
    /// Records the progress of all connections with unread responses.
    pub fn begin_slow_client_check(&self) -> SlowClientCheck {
        let clients = self.connections.lock();
        let progress = clients
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|client| client.unread_bytes.load(Relaxed) > 0)
            .map(|client| Progress {
                read_bytes: client.read_bytes.load(Relaxed),
                times_caught_up: client.times_caught_up.load(Relaxed),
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
    pub fn disconnect_slow_clients(self) {
        for start in self.progress_at_start {
            let Some(client) = start.client.upgrade() else {
                continue;
            };
            let read_bytes = client
                .read_bytes
                .load(Relaxed)
                .wrapping_sub(start.read_bytes);
            let never_caught_up = client.times_caught_up.load(Relaxed) == start.times_caught_up;
            if never_caught_up
                && read_bytes < MIN_READ_BYTES
                && let Some(task) = client.task.get()
            {
                info!(
                    "waiting-bytes" = client.unread_bytes.load(Relaxed),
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

    const RESPONSE_BYTES: usize = 1 << 20;

    /// Spawns a connection that has one unread response, and reads `bytes_per_second` of it.
    fn spawn_connection(budget: &Budget, bytes_per_second: usize) -> (JoinHandle<()>, Arc<Client>) {
        let client = budget.add_client();
        let response = client.count_response(RESPONSE_BYTES).unwrap();
        let task = tokio::spawn(async move {
            loop {
                sleep(Duration::from_secs(1)).await;
                response.record_read(bytes_per_second);
            }
        });
        client.set_task(task.abort_handle());
        (task, client)
    }

    #[tokio::test(start_paused = true)]
    async fn slow_client_is_disconnected_when_others_wait() {
        // Responses may use a quarter of the budget, 1.5 MiB, so two responses of 1 MiB fill it. One client reads twice
        // the minimum in the timeout of 10 s, and the other almost nothing.
        let budget = Budget::new(6 * RESPONSE_BYTES as u64);
        let (reading, client) = spawn_connection(&budget, MIN_READ_BYTES / 5);
        let (stalled, _) = spawn_connection(&budget, 1);
        // A stalled client stays connected as long as no other response needs the memory.
        sleep(SLOW_CLIENT_TIMEOUT * 10).await;
        assert!(!stalled.is_finished(), "no response waits");
        // A waiting response disconnects the stalled client, but not the one that reads.
        assert!(
            budget
                .wait_for_response_memory(RESPONSE_BYTES)
                .await
                .is_some()
        );
        assert!(stalled.await.unwrap_err().is_cancelled());
        assert!(!reading.is_finished());
        assert_eq!(client.unread_bytes.load(Relaxed), RESPONSE_BYTES);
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
        // Each call returns the total of both connections.
        assert_eq!(
            reading.set_small_response_bytes(RESPONSE_BYTES),
            RESPONSE_BYTES
        );
        assert_eq!(stalled.set_small_response_bytes(10), RESPONSE_BYTES + 10);

        // During the check one client reads all but 5 bytes. The other reads none of its 10, and is disconnected.
        let check = budget.shares.clients.begin_slow_client_check();
        assert_eq!(reading.set_small_response_bytes(5), 15);
        check.disconnect_slow_clients();
        tokio::task::yield_now().await;
        assert_eq!(tasks.map(|task| task.is_finished()), [false, true]);
        drop(stalled);
        assert_eq!(budget.small_response_bytes(), 5);
    }
}
