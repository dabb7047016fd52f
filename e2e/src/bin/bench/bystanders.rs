//! Measures whether a call costs more beside 10,000 bystanders than beside 1,000.

use e2e::{
    Kind, Server,
    client::{channel, endpoint},
    population::{add_users, as_user, log_in, raise_file_limit, watch},
};
use futures::{SinkExt, StreamExt, channel::mpsc};
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchResponse,
    kv_client::KvClient, lease_client::LeaseClient,
};
use tempfile::TempDir;
use tonic::{Request, Streaming, transport::Channel};

use crate::{
    report::{Report, median},
    threads::ThreadCpuSample,
};

const COUNTS: [usize; 2] = [1000, 10_000];
const MAX_RATIO: f64 = 1.25;
const CALLS_PER_TURN: usize = 200;
const KEY: &str = "k";
const OWN_LEASE: i64 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bystander {
    /// It has a watch stream with one watcher.
    Connection,
    Watcher,
    /// It watches the key of the puts, and is not read.
    StalledWatcher,
    Lease,
    User,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    Put,
    NewWatch,
    Renewal,
    NewConnection,
    Login,
}

struct Scene {
    server: Server,
    channel: Channel,
    token: Option<String>,
    /// What keeps the bystanders alive.
    streams: Vec<Streaming<WatchResponse>>,
    _folder: TempDir,
}

impl Scene {
    async fn new(bystander: Bystander, count: usize, has_auth: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let flags = [
            "--unsafe-no-fsync",
            "--bcrypt-cost=4",
            "--auth-token-ttl=3600",
        ];
        let server = Server::start(Kind::Cairn, folder.path(), &flags);
        let users = if bystander == Bystander::User {
            count
        } else {
            usize::from(has_auth)
        };
        let own_channel = channel(server.url());
        let mut scene = Self {
            token: add_users(own_channel.clone(), users).await.pop(),
            channel: own_channel,
            server,
            streams: Vec::new(),
            _folder: folder,
        };
        scene.grant(OWN_LEASE).await;

        let other_keys = || (0..count).map(|number| format!("other/{number}"));
        match bystander {
            Bystander::Connection => {
                for key in other_keys() {
                    scene.add_stream(vec![key]).await;
                }
            }
            Bystander::Watcher => scene.add_stream(other_keys().collect()).await,
            Bystander::StalledWatcher => {
                scene.add_stream(vec![KEY.to_owned(); count]).await;
                // These fill the queue of the stream, and the buffers behind it.
                for _ in 0..30 {
                    scene.put(1000).await;
                }
            }
            Bystander::Lease => {
                for number in 1..=count {
                    scene.grant(OWN_LEASE + number as i64).await;
                }
            }
            Bystander::User => {}
        }
        scene
    }

    fn request<T>(&self, message: T) -> Request<T> {
        as_user(self.token.as_deref(), message)
    }

    async fn add_stream(&mut self, keys: Vec<String>) {
        let keys = keys.into_iter().map(Into::into).collect();
        let stream = watch(channel(self.server.url()), self.token.as_deref(), keys).await;
        self.streams.push(stream.unwrap());
    }

    async fn grant(&self, id: i64) {
        let grant = self.request(LeaseGrantRequest { id, ttl: 3600 });
        LeaseClient::new(self.channel.clone())
            .lease_grant(grant)
            .await
            .unwrap();
    }

    async fn put(&self, bytes: usize) {
        let put = self.request(PutRequest {
            key: KEY.into(),
            value: vec![0; bytes].into(),
            ..PutRequest::default()
        });
        KvClient::new(self.channel.clone()).put(put).await.unwrap();
    }

    async fn call(&self, call: Call) {
        match call {
            Call::Put => self.put(100).await,
            Call::NewWatch => {
                let watch = watch(
                    self.channel.clone(),
                    self.token.as_deref(),
                    vec!["new".into()],
                );
                watch.await.unwrap();
            }
            Call::Renewal => {
                let (mut requests, receiver) = mpsc::channel(1);
                requests
                    .send(LeaseKeepAliveRequest { id: OWN_LEASE })
                    .await
                    .unwrap();
                let mut leases = LeaseClient::new(self.channel.clone());
                let responses = leases.lease_keep_alive(self.request(receiver)).await;
                responses
                    .unwrap()
                    .into_inner()
                    .next()
                    .await
                    .unwrap()
                    .unwrap();
            }
            Call::NewConnection => {
                let get = self.request(RangeRequest {
                    key: KEY.into(),
                    ..RangeRequest::default()
                });
                let channel = endpoint(self.server.url()).connect().await.unwrap();
                KvClient::new(channel).range(get).await.unwrap();
            }
            Call::Login => drop(log_in(self.channel.clone(), 0).await),
        }
    }

    /// The CPU of the server for one call. A turn is too short for the ticks of `/proc/PID/stat`.
    async fn measure_micros(&self, call: Call) -> f64 {
        let seconds = || ThreadCpuSample::read(self.server.pid()).seconds();
        let before = seconds();
        for _ in 0..CALLS_PER_TURN {
            self.call(call).await;
        }
        (seconds() - before) * 1e6 / CALLS_PER_TURN as f64
    }
}

/// Returns whether no cost grows beyond the limit.
pub async fn run(report: &mut Report, rounds: u64) -> bool {
    use Bystander::{Connection, Lease, StalledWatcher, User, Watcher};
    raise_file_limit();
    report.print("microseconds of the server's CPU for one call, beside 1,000 and 10,000 bystanders, and their ratio");
    for bystander in [Connection, Watcher, StalledWatcher, Lease, User] {
        for has_auth in [false, true]
            .into_iter()
            .filter(|on| *on || bystander != User)
        {
            let few = Scene::new(bystander, COUNTS[0], has_auth).await;
            let many = Scene::new(bystander, COUNTS[1], has_auth).await;
            let calls = [
                Call::Put,
                Call::NewWatch,
                Call::Renewal,
                Call::NewConnection,
            ];
            for call in calls.into_iter().chain(has_auth.then_some(Call::Login)) {
                let mut turns = Vec::new();
                for _ in 0..rounds {
                    turns.push([
                        few.measure_micros(call).await,
                        many.measure_micros(call).await,
                    ]);
                }
                let [few, many] = [0, 1].map(|side| median(turns.iter().map(|turn| turn[side])));
                let ratio = median(turns.iter().map(|[few, many]| many / few));
                let auth = if has_auth { "with" } else { "without" };
                let what = format!("{call:?} beside {bystander:?}, {auth} authentication");
                report.print(&format!("{what:<62}{few:>7.0}{many:>7.0}{ratio:>7.2}"));
                report.check_limit(&what, ratio, MAX_RATIO);
            }
        }
    }
    report.conclude("no cost grows by more than a quarter")
}
