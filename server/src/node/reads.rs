//! Reads whose answers may be long: how many there are at once, and when they have to wait.
//!
//! How long an answer will be nobody knows before it is read. So most reads are answered at once, and
//! one begins anew, in its turn, when there is no room for what it brought (`room.rs`), or when it
//! brings more than [`LONG_ANSWER`] bytes while others do. So memory holds that room, a bounded number
//! of short answers that are being made, and very few long ones.

use std::sync::{Arc, LazyLock};

use api::Caller;
use prost::Message;
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, InternalRaftRequest, RangeRequest, TxnRequest, TxnResponse,
        request_op::Request,
    },
    framed,
};
use state::{AuthInfo, Error, Published};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{backend::NodeBackend, shared::Snapshot};
use crate::room::{Held, LONG_ANSWER, LONG_ANSWERS, room_of};

/// A list of more keys is read away from the tasks that serve connections.
const SMALL_RANGE: i64 = 16;
/// Reads at once, away from the tasks that serve connections: for each core some that wait for the disk.
static READS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(8 * cores()));
/// Long ones at once.
static LONG_READS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(cores().max(2)));
/// What a key takes in the answer to a write, about.
const ANSWERED_KEY: u64 = 256;

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// A kind of request that only reads.
pub(super) trait Reads: Send + Sized + 'static {
    type Answer: Answer;

    /// Whether it is read in place.
    fn is_small(&self) -> bool;

    /// Whether a state permits it.
    fn may_read(&self, state: &Published<Snapshot>, by: &AuthInfo) -> Result<(), Error>;

    /// Reads a state; more than about so many bytes are `TooLong`.
    fn read(&self, state: &Published<Snapshot>, most: usize) -> Result<Self::Answer, mvcc::Error>;
}

/// What a read brings.
pub(super) trait Answer: Send + 'static {
    /// How many bytes of keys and values it has.
    fn length(&self) -> usize;

    /// Keeps something until the answer is encoded for its connection, if it can.
    fn keep(self, kept: impl Send + 'static) -> Self;
}

impl Reads for RangeRequest {
    type Answer = framed::RangeResponse;

    fn is_small(&self) -> bool {
        self.range_end.is_empty() || self.count_only || (1..=SMALL_RANGE).contains(&self.limit)
    }

    fn may_read(&self, state: &Published<Snapshot>, by: &AuthInfo) -> Result<(), Error> {
        state.auth.check_read(by, &self.key, &self.range_end)
    }

    fn read(&self, state: &Published<Snapshot>, most: usize) -> Result<Self::Answer, mvcc::Error> {
        state.view.range_framed(self, most)
    }
}

impl Answer for framed::RangeResponse {
    fn length(&self) -> usize {
        self.kvs.byte_len()
    }

    fn keep(mut self, kept: impl Send + 'static) -> Self {
        self.kvs = self.kvs.keeping(kept);
        self
    }
}

impl Reads for TxnRequest {
    /// With how many ranges were read.
    type Answer = (TxnResponse, u64);

    fn is_small(&self) -> bool {
        false
    }

    fn may_read(&self, state: &Published<Snapshot>, by: &AuthInfo) -> Result<(), Error> {
        // There are no puts in it, so no leases.
        state.auth.check_txn(by, self, &|_| Vec::new())
    }

    fn read(&self, state: &Published<Snapshot>, most: usize) -> Result<Self::Answer, mvcc::Error> {
        let response = state.view.txn(self, most)?;
        let ranges = state::ranges_of(self, &response);
        Ok((response, ranges))
    }
}

impl Answer for (TxnResponse, u64) {
    fn length(&self) -> usize {
        self.0.encoded_len()
    }

    fn keep(self, _: impl Send + 'static) -> Self {
        self
    }
}

impl NodeBackend {
    /// Answers a caller from the very state that permits it.
    pub(super) async fn read_for<R: Reads>(
        &self,
        caller: &Caller,
        r: R,
    ) -> Result<R::Answer, Error> {
        let may_read = |state: &Published<Snapshot>, by: &AuthInfo| r.may_read(state, by);
        let state = self.permitted(caller, may_read).await?;
        if !r.is_small() {
            return self.read_in_turn(caller, r, state).await;
        }
        match r.read(&state, LONG_ANSWER) {
            Ok(answer) if has_room(&answer) => Ok(answer),
            Ok(_) | Err(mvcc::Error::TooLong) => self.read_in_turn(caller, r, state).await,
            Err(error) => self.told(Err(error)),
        }
    }

    async fn read_in_turn<R: Reads>(
        &self,
        caller: &Caller,
        mut r: R,
        mut state: Arc<Published<Snapshot>>,
    ) -> Result<R::Answer, Error> {
        let mut turn = Turn::at_once();
        loop {
            let answer;
            (r, turn, answer) = aside(r, turn, state).await?;
            let length = match answer {
                Ok(answer) if turn.has_room(&answer) => return Ok(turn.keep(answer)),
                Ok(answer) => answer.length(),
                Err(mvcc::Error::TooLong) => LONG_ANSWER,
                Err(error) => return self.told(Err(error)),
            };
            drop(turn);
            turn = Turn::wait(length).await?;
            // Nobody holds a state while it waits.
            let may_read = |state: &Published<Snapshot>, by: &AuthInfo| r.may_read(state, by);
            state = self.permitted(caller, may_read).await?;
        }
    }

    /// Bytes that the answer to a write will have, about: as many as it has keys.
    pub(super) fn answer_bytes(&self, r: &InternalRaftRequest) -> usize {
        let keys = match (&r.txn, &r.delete_range) {
            (Some(txn), _) => self.keys_of(txn),
            (_, Some(delete)) => self.deleted_keys(delete),
            _ => 0,
        };
        usize::try_from(keys * ANSWERED_KEY).unwrap_or(usize::MAX)
    }

    fn keys_of(&self, r: &TxnRequest) -> u64 {
        let ops = r.success.iter().chain(&r.failure);
        let keys = ops.map(|op| match &op.request {
            Some(Request::RequestRange(r)) if !r.is_small() => self.keys_in(&r.key, &r.range_end),
            Some(Request::RequestDeleteRange(r)) => self.deleted_keys(r),
            Some(Request::RequestTxn(r)) => self.keys_of(r),
            _ => 0,
        });
        keys.sum()
    }

    fn deleted_keys(&self, r: &DeleteRangeRequest) -> u64 {
        if r.prev_kv && !r.range_end.is_empty() {
            self.keys_in(&r.key, &r.range_end)
        } else {
            0
        }
    }

    fn keys_in(&self, key: &[u8], range_end: &[u8]) -> u64 {
        let state = self.shared().published.load();
        state.view.key_count_at_most(key, range_end)
    }
}

/// What a read has of what is shared out.
struct Turn {
    /// For an answer of any length.
    long: Option<SemaphorePermit<'static>>,
    /// Room for the answer.
    held: Option<Held>,
}

impl Turn {
    /// A turn that nobody waits for. Who can have one for a long answer need not begin anew when its
    /// answer turns out to be one.
    fn at_once() -> Self {
        let long = LONG_READS.try_acquire().ok();
        Self {
            long: long.filter(|_| !LONG_ANSWERS.is_full()),
            held: None,
        }
    }

    /// Waits for a turn that is good for an answer of such a length.
    async fn wait(length: usize) -> Result<Self, Error> {
        let long = match length {
            ..LONG_ANSWER => None,
            _ => Some(LONG_READS.acquire().await.map_err(|_| Error::Stopped)?),
        };
        let held = match room_of(length) {
            Some(room) => Some(room.take(length).await),
            None => None,
        };
        Ok(Self { long, held })
    }

    fn has_room(&self, answer: &impl Answer) -> bool {
        self.held.is_some() || has_room(answer)
    }

    /// Lets the next one follow when the answer is encoded for its connection, which then counts it.
    fn keep<A: Answer>(mut self, answer: A) -> A {
        self.long = self.long.filter(|_| answer.length() >= LONG_ANSWER);
        match self {
            Self {
                long: None,
                held: None,
            } => answer,
            turn => answer.keep(turn),
        }
    }
}

/// Whether nobody has to wait for the room that an answer takes.
fn has_room(answer: &impl Answer) -> bool {
    room_of(answer.length()).is_none_or(|room| !room.is_full())
}

/// Reads a state away from the tasks that serve connections. A read whose caller has gone goes on, and
/// has its turn until it ends.
async fn aside<R: Reads>(
    r: R,
    turn: Turn,
    state: Arc<Published<Snapshot>>,
) -> Result<(R, Turn, Result<R::Answer, mvcc::Error>), Error> {
    let one = READS.acquire().await.map_err(|_| Error::Stopped)?;
    let read = tokio::task::spawn_blocking(move || {
        let _one = one;
        let most = turn.long.as_ref().map_or(LONG_ANSWER, |_| usize::MAX);
        let answer = r.read(&state, most);
        (r, turn, answer)
    });
    read.await.map_err(|_| Error::Stopped)
}
