//! The clients that run throughout: a writer at each member, and one watcher that moves with the writes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, Error, GetOptions, Txn, TxnOp, TxnOpResponse,
    WatchOptions,
};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::{
    runtime::{Builder, Runtime},
    time::{sleep, timeout},
};

use super::plan::Place;

/// The name and password of the user of clients and commands. Only the members log in as root.
pub const ADMIN: &str = "admin";
/// The first write to an empty store sets this key to its number, so the key identifies a bootstrap.
const ORIGIN: &str = "origin";
const PREFIX: &str = "write/";
const WRITE_INTERVAL: Duration = Duration::from_millis(400);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// An acknowledged write.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub number: u64,
    pub origin: u64,
    pub place: Place,
    /// The index of the member in the world.
    pub member: usize,
    pub cluster_id: u64,
    pub revision: i64,
    pub sent_at: Timestamp,
    pub acknowledged_at: Timestamp,
}

#[derive(Default)]
pub struct History {
    pub writes: Vec<Write>,
    /// The revision that the watcher expected, and the one that it got instead.
    pub watch_gap: Option<(i64, i64)>,
    pub has_watched: bool,
    /// The error of the last [`Clients::call`], unless that has succeeded or timed out.
    pub call_error: Option<String>,
    attempts: u64,
    last_writer_url: Option<String>,
}

/// How a client gets in.
#[derive(Clone)]
pub struct Access {
    pub logs_in: bool,
    /// The options without the login.
    pub options: ConnectOptions,
}

pub struct Clients {
    pub history: Arc<Mutex<History>>,
    access: Access,
    runtime: Runtime,
}

impl Clients {
    pub fn start(access: Access) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let history = Arc::<Mutex<History>>::default();
        let (shared, own_access) = (Arc::clone(&history), access.clone());
        runtime.spawn(async move {
            let mut next_revision = 0;
            loop {
                watch(&own_access, &mut next_revision, &shared).await;
                sleep(RETRY_DELAY).await;
            }
        });
        Self {
            history,
            access,
            runtime,
        }
    }

    pub fn add_writer(&self, place: Place, member: usize, url: String) {
        let (history, access) = (Arc::clone(&self.history), self.access.clone());
        self.runtime.spawn(async move {
            loop {
                if let Some(mut client) = answer(connect(&url, &access)).await {
                    while let Some(write) = write(&mut client, place, member, &history).await {
                        history.lock().writes.push(write);
                        history.lock().last_writer_url = Some(url.clone());
                        sleep(WRITE_INTERVAL).await;
                    }
                }
                sleep(RETRY_DELAY).await;
            }
        });
    }

    /// Makes calls at one member. `None` stands for an error or a timeout.
    pub fn call<T>(
        &self,
        url: &str,
        calls: impl AsyncFnOnce(Client) -> Result<T, Error>,
    ) -> Option<T> {
        self.history.lock().call_error = None;
        self.runtime.block_on(answer(async {
            let result = async { calls(connect(url, &self.access).await?).await }.await;
            result.inspect_err(|error| self.history.lock().call_error = Some(error.to_string()))
        }))
    }

    /// The numbers of the writes that a member has.
    pub fn read(&self, url: &str) -> Option<BTreeSet<u64>> {
        let options = GetOptions::new().with_prefix().with_serializable();
        let response = self.call(url, async |mut client| {
            client.get(PREFIX, Some(options)).await
        })?;
        Some(response.kvs().iter().map(number_in).collect())
    }

    pub fn writes_since(&self, time: Timestamp) -> Vec<Write> {
        let history = self.history.lock();
        history
            .writes
            .iter()
            .filter(|write| write.sent_at >= time)
            .copied()
            .collect()
    }
}

fn number_in(pair: &etcd_client::KeyValue) -> u64 {
    pair.value_str().unwrap().parse().unwrap()
}

async fn answer<T>(call: impl Future<Output = Result<T, Error>>) -> Option<T> {
    timeout(CALL_TIMEOUT, call).await.ok()?.ok()
}

async fn connect(url: &str, access: &Access) -> Result<Client, Error> {
    let mut options = access.options.clone();
    if access.logs_in {
        options = options.with_user(ADMIN, ADMIN);
    }
    match Client::connect([url], Some(options)).await {
        // A wiped cluster has no users.
        Err(error) if error.to_string().contains("not enabled") => {
            Client::connect([url], Some(access.options.clone())).await
        }
        result => result,
    }
}

async fn write(
    client: &mut Client,
    place: Place,
    member: usize,
    history: &Mutex<History>,
) -> Option<Write> {
    let number = {
        let mut history = history.lock();
        history.attempts += 1;
        history.attempts
    };
    let put = |key: &str| TxnOp::put(key, number.to_string(), None);
    let key = format!("{PREFIX}{number}");
    let request = Txn::new()
        .when([Compare::version(ORIGIN, CompareOp::Equal, 0)])
        .and_then([put(ORIGIN), put(&key)])
        .or_else([TxnOp::get(ORIGIN, None), put(&key)]);

    let sent_at = Timestamp::now();
    let response = answer(client.txn(request)).await?;
    let header = response.header().unwrap();
    Some(Write {
        number,
        origin: match &response.op_responses()[0] {
            TxnOpResponse::Get(found) => number_in(&found.kvs()[0]),
            _ => number,
        },
        place,
        member,
        cluster_id: header.cluster_id(),
        revision: header.revision(),
        sent_at,
        acknowledged_at: Timestamp::now(),
    })
}

/// Watches all keys until the member fails or is silent. A `next_revision` of 0 begins at the present.
async fn watch(access: &Access, next_revision: &mut i64, history: &Mutex<History>) -> Option<()> {
    let url = history.lock().last_writer_url.clone()?;
    let mut client = answer(connect(&url, access)).await?;
    let options = WatchOptions::new()
        .with_all_keys()
        .with_start_revision(*next_revision);
    let mut stream = answer(client.watch("", Some(options))).await?;
    loop {
        let response = answer(stream.message()).await??;
        if response.compact_revision() > 0 {
            *next_revision = 0;
            return None;
        }

        let events = response.events().iter();
        let mut revisions: Vec<i64> = events
            .map(|event| event.kv().unwrap().mod_revision())
            .collect();
        revisions.dedup();
        let mut history = history.lock();
        for revision in revisions {
            if ![0, revision].contains(next_revision) {
                history.watch_gap = Some((*next_revision, revision));
            }
            history.has_watched = true;
            *next_revision = revision + 1;
        }
    }
}
