//! Shares the runtime's workers among clients.
//!
//! Tokio runs tasks in the order of their wake-ups, so each step of a call would wait for all runnable tasks of a client
//! that floods the server. Here a woken task needs one of its client's few slots before tokio learns of the wake-up, and
//! keeps it for one poll. The rest wait in that client's own queue. A single client can still keep all workers busy.
//!
//! A new task is in tokio's queue before its first poll, so it takes a slot in advance, even one that is not free. A
//! connection that has started thousands of calls therefore reads no more of them until those have begun.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::task::yield_now;

use crate::Connection;

/// Clients are hashed onto this many queues. Two that collide only take turns task by task.
const QUEUES: usize = 1024;
/// An empty queue keeps room for this many tasks.
const RETAINED_TASKS: usize = 512;
/// A worker that waits for the disk holds up its own task, and the one that it would run next. With this many slots for
/// each worker, a free worker always has one.
const SLOTS_PER_WORKER: isize = 2;
/// Tokio looks at the sockets only after dozens of polls, or when it is idle. After a poll of this length, the slot is
/// passed on behind that look.
const LONG_POLL: Duration = Duration::from_micros(100);

#[derive(Debug)]
pub(crate) struct RunQueues(Vec<Arc<RunQueue>>);

#[derive(Debug)]
struct RunQueue(Mutex<Slots>);

#[derive(Debug)]
struct Slots {
    /// At most 0 while any task waits.
    free: isize,
    /// Tasks that have never run. They go first, because a call counts against no other limit until it runs.
    new: VecDeque<Arc<Task>>,
    waiting: VecDeque<Arc<Task>>,
}

/// Receives the wake-ups of a task in place of tokio.
#[derive(Debug)]
struct Task {
    runtime_waker: Waker,
    /// Locked before its queue.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    /// It changes only while the task neither has a slot nor waits for one.
    queue: Arc<RunQueue>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Asleep,
    Queued,
    /// It has a slot, and tokio will poll it.
    Scheduled {
        has_waited: bool,
    },
    Running {
        is_woken: bool,
    },
    Ended,
}

/// Runs a task for the client of a connection, or without one as it is.
///
/// The result must be the whole task: it keeps its slot from a wake-up until it is polled or dropped.
pub fn scheduled<F: Future>(
    connection: Option<Arc<Connection>>,
    future: F,
) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    let mut running: Option<Running> = None;
    let mut advance = connection.as_deref().map(Advance::take);
    poll_fn(move |cx| match &connection {
        Some(connection) => {
            let running = running.get_or_insert_with(|| Running::new(connection, cx.waker()));
            drop(advance.take());
            running.poll(connection, future.as_mut())
        }
        None => future.as_mut().poll(cx),
    })
}

impl RunQueues {
    pub fn new(workers: usize) -> Self {
        let queue = |_| {
            Arc::new(RunQueue(Mutex::new(Slots {
                free: SLOTS_PER_WORKER * workers as isize,
                new: VecDeque::new(),
                waiting: VecDeque::new(),
            })))
        };
        Self((0..QUEUES).map(queue).collect())
    }
}

fn queue_of(connection: &Connection) -> &Arc<RunQueue> {
    &connection.budget.pools.run_queues.0[connection.client().identity as usize % QUEUES]
}

impl RunQueue {
    /// Takes a slot for a task, or else queues the task. Returns its phase.
    fn enter(&self, task: &Arc<Task>, is_new: bool) -> Phase {
        let slots = &mut *self.0.lock();
        if slots.free <= 0 {
            let queue = if is_new {
                &mut slots.new
            } else {
                &mut slots.waiting
            };
            queue.push_back(Arc::clone(task));
            return Phase::Queued;
        }
        slots.free -= 1;
        Phase::Scheduled { has_waited: false }
    }

    /// Gives a slot to the next task, and returns that for its wake-up.
    fn leave(&self) -> Option<Arc<Task>> {
        loop {
            let mut slots = self.0.lock();
            if slots.free < 0 {
                slots.free += 1;
                return None;
            }
            let Some(next) = slots.new.pop_front().or_else(|| slots.waiting.pop_front()) else {
                slots.free += 1;
                slots.new.shrink_to(RETAINED_TASKS);
                slots.waiting.shrink_to(RETAINED_TASKS);
                return None;
            };
            drop(slots);

            let mut state = next.state.lock();
            if state.phase == Phase::Queued {
                state.phase = Phase::Scheduled { has_waited: true };
                drop(state);
                return Some(next);
            }
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.state.lock();
        match state.phase {
            Phase::Asleep => state.phase = state.queue.enter(self, false),
            Phase::Running { .. } => state.phase = Phase::Running { is_woken: true },
            Phase::Queued | Phase::Scheduled { .. } | Phase::Ended => return,
        }
        let is_scheduled = matches!(state.phase, Phase::Scheduled { .. });
        drop(state);
        if is_scheduled {
            self.runtime_waker.wake_by_ref();
        }
    }
}

/// The slot of a task until its first poll, or until it is dropped without one.
struct Advance(Arc<RunQueue>);

impl Advance {
    fn take(connection: &Connection) -> Self {
        let queue = Arc::clone(queue_of(connection));
        queue.0.lock().free -= 1;
        Self(queue)
    }
}

impl Drop for Advance {
    fn drop(&mut self) {
        if let Some(next) = self.0.leave() {
            next.runtime_waker.wake_by_ref();
        }
    }
}

/// A task from its first poll on. Dropping it frees the task's slot.
struct Running {
    task: Arc<Task>,
    waker: Waker,
}

impl Running {
    fn new(connection: &Connection, runtime_waker: &Waker) -> Self {
        let task = Arc::new(Task {
            runtime_waker: runtime_waker.clone(),
            state: Mutex::new(State {
                phase: Phase::Asleep,
                queue: Arc::clone(queue_of(connection)),
            }),
        });
        let mut state = task.state.lock();
        state.phase = state.queue.enter(&task, true);
        drop(state);
        let waker = Waker::from(Arc::clone(&task));
        Self { task, waker }
    }

    fn poll<F: Future>(&self, connection: &Connection, future: Pin<&mut F>) -> Poll<F::Output> {
        let mut state = self.task.state.lock();
        let Phase::Scheduled { has_waited } = state.phase else {
            return Poll::Pending;
        };
        state.phase = Phase::Running { is_woken: false };
        drop(state);
        let began = has_waited.then(Instant::now);
        let poll = future.poll(&mut Context::from_waker(&self.waker));

        // A call may have proved that the connection belongs to another client.
        let mut state = self.task.state.lock();
        let next = if Arc::ptr_eq(&state.queue, queue_of(connection)) {
            state.queue.leave()
        } else {
            std::mem::replace(&mut state.queue, Arc::clone(queue_of(connection))).leave()
        };
        let was = std::mem::replace(&mut state.phase, Phase::Asleep);
        drop(state);

        match next {
            Some(next) if began.is_some_and(|began| began.elapsed() >= LONG_POLL) => {
                let _ = pin!(yield_now()).poll(&mut Context::from_waker(&next.runtime_waker));
            }
            Some(next) => next.runtime_waker.wake_by_ref(),
            None => {}
        }
        if was == (Phase::Running { is_woken: true }) && poll.is_pending() {
            self.task.wake_by_ref();
        }
        poll
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.task.state.lock();
        let was = std::mem::replace(&mut state.phase, Phase::Ended);
        let has_slot = matches!(was, Phase::Scheduled { .. } | Phase::Running { .. });
        let next = has_slot.then(|| state.queue.leave()).flatten();
        drop(state);
        if let Some(next) = next {
            next.runtime_waker.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use tokio::{sync::watch, task::JoinSet};

    use super::*;
    use crate::Budget;

    const TASKS: usize = 2000;

    /// Connections whose clients do not share a queue.
    fn two_clients() -> [Arc<Connection>; 2] {
        let budget = Budget::unlimited();
        let connect = |host| budget.add_connection(Some([10, 0, 0, host].into()));
        let first = connect(0);
        let is_apart = |other: &Arc<Connection>| !Arc::ptr_eq(queue_of(other), queue_of(&first));
        let second = (1..).map(connect).find(is_apart).unwrap();
        [first, second]
    }

    fn free_slots(connection: &Connection) -> usize {
        queue_of(connection).0.lock().free.try_into().unwrap()
    }

    #[tokio::test]
    async fn task_does_not_wait_for_the_many_tasks_of_another_client() {
        let [greedy, quiet] = two_clients();
        let slots = free_slots(&greedy);
        let (start, started) = watch::channel(());
        let (asleep, polls) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let mut flood = JoinSet::new();
        for _ in 0..TASKS {
            let (mut started, asleep, polls) = (started.clone(), asleep.clone(), polls.clone());
            flood.spawn(scheduled(Some(greedy.clone()), async move {
                asleep.fetch_add(1, Relaxed);
                started.changed().await.unwrap();
                polls.fetch_add(1, Relaxed);
            }));
        }
        while asleep.load(Relaxed) < TASKS {
            yield_now().await;
        }

        start.send(()).unwrap();
        let count = polls.clone();
        let call = tokio::spawn(scheduled(Some(quiet), async move { count.load(Relaxed) }));
        assert!(call.await.unwrap() <= slots);
        flood.join_all().await;
        assert_eq!(polls.load(Relaxed), TASKS);
    }

    #[tokio::test]
    async fn client_starts_no_more_tasks_until_its_last_ones_have_begun() {
        const READERS: usize = 100;
        const BURST: usize = 200;
        let [connection, _] = two_clients();
        let slots = free_slots(&connection);
        let not_begun = Arc::new(AtomicUsize::new(0));
        let mut readers = JoinSet::new();
        for _ in 0..READERS {
            let (own, not_begun) = (connection.clone(), not_begun.clone());
            readers.spawn(scheduled(Some(own.clone()), async move {
                // As a connection waits for its input.
                tokio::time::sleep(Duration::from_millis(20)).await;
                let backlog = not_begun.fetch_add(BURST, Relaxed);
                for not_begun in std::iter::repeat_n(not_begun, BURST) {
                    tokio::spawn(scheduled(Some(own.clone()), async move {
                        not_begun.fetch_sub(1, Relaxed);
                    }));
                }
                backlog
            }));
        }
        let longest = readers.join_all().await.into_iter().max().unwrap();
        assert!(longest <= 2 * slots * BURST, "{longest}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn no_slot_is_lost_to_an_abort_a_panic_or_a_login() {
        let [connection, _] = two_clients();
        let (first_queue, slots) = (Arc::clone(queue_of(&connection)), free_slots(&connection));
        let mut tasks = JoinSet::new();
        for number in 0..TASKS {
            let own = connection.clone();
            let task = tasks.spawn(scheduled(Some(own.clone()), async move {
                for _ in 0..number % 7 {
                    yield_now().await;
                    std::thread::sleep(LONG_POLL * u32::from(number % 50 == 0));
                }
                if number == TASKS / 2 {
                    own.add_user("ann");
                } else if number % 100 == 1 {
                    std::panic::resume_unwind(Box::new(()));
                }
            }));
            if number % 3 == 0 {
                task.abort();
            }
        }

        while tasks.join_next().await.is_some() {}
        assert_eq!(first_queue.0.lock().free, slots as isize);
        assert_eq!(free_slots(&connection), slots);
    }
}
