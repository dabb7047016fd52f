//! An archive lives through random events of its owners. After each one, a restore gives the right cluster or stops and
//! asks: the right keys, no withdrawn user, and no revision that a client has seen.
//!
//! `CAIRN_SEED` chooses the events, and `CAIRN_ROUNDS` how many lives there are.

use std::collections::BTreeSet;

use e2e::{Process, Volume, setting, sites::Site};
use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};

use super::*;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A user is added.
    AddUser,
    /// The newest user is deleted.
    DeleteUser,
    /// The cluster is replaced by a restore of an earlier base.
    Restore,
    /// A cluster with the same names and other data writes to the archive.
    Copy,
    /// A standby is promoted in place of the cluster, which runs on unaware.
    Promotion,
    /// All objects are deleted.
    Empty,
}

/// What a base of production holds.
#[derive(Clone)]
struct Moment {
    history: String,
    index: u64,
    keys: String,
    users: BTreeSet<String>,
}

struct Life {
    production: (Server, Etcdctl),
    store: Store,
    rng: StdRng,
    moments: Vec<Moment>,
    /// The highest revision that any client has seen.
    served: i64,
    /// Whether the archive has a reason to ask which cluster is meant.
    is_ambiguous: bool,
    names: usize,
    folder: tempfile::TempDir,
}

fn as_root(etcdctl: &Etcdctl, command: &str) -> String {
    let arguments: Vec<&str> = command.split(' ').chain([AS_ROOT]).collect();
    assert_success(etcdctl.run(&arguments))
}

fn keys_and_users(etcdctl: &Etcdctl) -> (String, BTreeSet<String>) {
    let users = as_root(etcdctl, "user list");
    let users = users.lines().map(str::to_owned).collect();
    (as_root(etcdctl, "get --prefix key/"), users)
}

fn start_with_root(folder: &Path) -> (Server, Etcdctl) {
    fs::create_dir_all(folder).unwrap();
    let (server, etcdctl) = start_single(Kind::Cairn, folder, &["--bcrypt-cost=4"]);
    for command in [
        "user add root:secret",
        "user grant-role root root",
        "user add first:x",
        "auth enable",
    ] {
        as_root(&etcdctl, command);
    }
    (server, etcdctl)
}

impl Life {
    fn begin(seed: u64) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let mut life = Self {
            production: start_with_root(&folder.path().join("production")),
            store: Store::folder(folder.path()),
            rng: StdRng::seed_from_u64(seed),
            moments: Vec::new(),
            served: 0,
            is_ambiguous: false,
            names: 0,
            folder,
        };
        life.write_and_archive();
        life
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("n{:03}", self.names)
    }

    fn new_folder(&mut self) -> PathBuf {
        let name = self.new_name();
        self.folder.path().join(name)
    }

    fn take_base(&self, server: &Server) -> Value {
        let arguments = ["now", "--endpoints", server.url(), "-o", "json", AS_ROOT];
        json(&self.store.run_expecting_success(&arguments))
    }

    fn write_and_archive(&mut self) {
        let name = self.new_name();
        let (server, etcdctl) = &self.production;
        as_root(etcdctl, &format!("put key/{name} 1"));
        let base = self.take_base(server);
        self.served = self.served.max(base["revision"].as_i64().unwrap());
        let (keys, users) = keys_and_users(etcdctl);
        self.moments.push(Moment {
            history: base["history"].as_str().unwrap().to_owned(),
            index: base["index"].as_u64().unwrap(),
            keys,
            users,
        });
    }

    fn play(&mut self, event: Event) {
        let name = self.new_name();
        let etcdctl = &self.production.1;
        match event {
            Event::AddUser => drop(as_root(etcdctl, &format!("user add {name}:x"))),
            Event::DeleteUser => {
                if let Some(user) = keys_and_users(etcdctl)
                    .1
                    .iter()
                    .rfind(|user| *user != "root")
                {
                    as_root(etcdctl, &format!("user delete {user}"));
                }
            }
            Event::Restore => {
                self.production.0.kill();
                let moment = self.moments.choose(&mut self.rng).unwrap().clone();
                self.production = self.restore(&moment, &["--restore-users"]).unwrap();
            }
            Event::Copy => {
                let (staging, etcdctl) = start_with_root(&self.new_folder());
                as_root(&etcdctl, "put key/staging 1");
                self.take_base(&staging);
                self.is_ambiguous = true;
                // Production may not write again before the restore.
                self.check();
            }
            Event::Promotion if self.is_ambiguous => {}
            Event::Promotion => {
                self.served = self.served.max(self.promote_standby(&name));
                self.is_ambiguous = true;
            }
            Event::Empty => {
                fs::remove_dir_all(Path::new(&self.store.location).join("v1")).unwrap();
                assert!(self.try_restore(&[]).is_err());
                // Only what production itself has served can be known again.
                (self.moments, self.served, self.is_ambiguous) = (Vec::new(), 0, false);
            }
        }
        self.write_and_archive();
    }

    /// Returns a revision of the promoted site.
    fn promote_standby(&self, name: &str) -> i64 {
        let site = Site::new(self.folder.path(), name.to_owned().leak(), 1);
        let peer_url = format!("http://127.0.0.1:{}", free_port());
        let flags = format!(
            "--cairn-standby --cairn-site={name} --cairn-remote-archive={} --data-dir={}/{name} \
             --listen-client-urls={url} --advertise-client-urls={url} --listen-peer-urls={peer_url} \
             --initial-advertise-peer-urls={peer_url} --initial-cluster=default={peer_url}",
            self.store.location,
            self.folder.path().display(),
            url = site.endpoints(),
        );
        let flags: Vec<&str> = flags.split(' ').collect();
        let _standby = Process::cairn(&self.folder.path().join("standby.log"), &flags, &[]);
        let (_, production) = &self.production;
        let header = production.status(&[AS_ROOT])["header"].clone();
        let cluster_id = header["cluster_id"].as_u64().unwrap();
        let promote = format!("standby promote --abandon={cluster_id:x} {AS_ROOT}");
        wait_until("the promotion", || site.run(&promote).code == 0);
        revision(
            &Etcdctl::new(&tool("etcdctl"), &site.endpoints()),
            &[AS_ROOT],
        )
    }

    /// Starts a member on a restore, or returns the refusal.
    fn try_restore(&mut self, flags: &[&str]) -> Result<(Server, Etcdctl), String> {
        let folder = self.new_folder();
        // Each restored cluster has the ID of the first, as after a restore by the manual.
        let output = self.store.restore_into(&folder, flags);
        if !output.status.success() {
            assert!(!folder.join("data").exists());
            return Err(String::from_utf8(output.stderr).unwrap());
        }

        let (server, etcdctl) = start_single(Kind::Cairn, &folder, &["--bcrypt-cost=4"]);
        let first = revision(&etcdctl, &[AS_ROOT]);
        assert!(first > self.served, "{first} after {}", self.served);
        // The cluster may serve clients, and is then thrown away without a backup.
        self.served = first + 1000;
        Ok((server, etcdctl))
    }

    fn restore(&mut self, moment: &Moment, flags: &[&str]) -> Result<(Server, Etcdctl), String> {
        let to = format!("--to=index={}", moment.index);
        let restored = self.try_restore(&[&["--history", &moment.history, &to], flags].concat())?;
        let expected = (moment.keys.clone(), moment.users.clone());
        assert_eq!(keys_and_users(&restored.1), expected);
        Ok(restored)
    }

    fn check(&mut self) {
        let newest = self.moments.last().unwrap().clone();
        match self.try_restore(&[]) {
            Ok((_server, etcdctl)) => {
                let expected = (newest.keys.clone(), newest.users.clone());
                assert_eq!(keys_and_users(&etcdctl), expected);
            }
            Err(refusal) => assert!(
                self.is_ambiguous && refusal.contains("--history"),
                "{refusal}"
            ),
        }

        let moment = self.moments[self.rng.random_range(..self.moments.len())].clone();
        let own_end = self
            .moments
            .iter()
            .rfind(|end| end.history == moment.history);
        let newest = own_end
            .filter(|_| self.is_ambiguous)
            .cloned()
            .unwrap_or(newest);
        match self.restore(&moment, &[]) {
            Ok(_) => assert!(
                moment.users.is_subset(&newest.users),
                "a deleted user is back"
            ),
            Err(refusal) => {
                assert!(refusal.contains("was deleted"), "{refusal}");
                assert!(
                    self.is_ambiguous || !moment.users.is_subset(&newest.users),
                    "{refusal}"
                );
            }
        }
    }
}

#[test]
#[ignore = "starts dozens of clusters: make full SHARD=backups"]
fn restore_gives_the_right_cluster_or_asks() {
    use Event::{AddUser, Copy, DeleteUser, Empty, Promotion, Restore};
    let first = setting("CAIRN_SEED", 1);
    for seed in first..first + setting("CAIRN_ROUNDS", 2) {
        let mut life = Life::begin(seed);
        let mut events = [
            AddUser, DeleteUser, DeleteUser, Restore, Restore, Copy, Promotion, Empty,
        ];
        events.shuffle(&mut life.rng);
        for event in events {
            println!("CAIRN_SEED={seed}: {event:?}");
            life.play(event);
            life.check();
        }
    }
}

#[test]
#[ignore = "waits for the archiver's retries: make full SHARD=backups"]
fn full_volume_keeps_its_backups_and_goes_on_with_room() {
    let (folder, volume) = (tempfile::tempdir().unwrap(), Volume::new(16 << 20));
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let store = Store::folder(volume.path());
    let log = folder.path().join("archiver.log");
    let _archiver = Archiver::start(&store, &server, &log, &[]);
    store.wait_restorable(put(&etcdctl, "before"));

    volume.fill(0);
    let during = put(&etcdctl, "during");
    wait_until("the failure", || {
        fs::read_to_string(&log).unwrap().contains("StoreFailing")
    });
    let keys = |name: &str| {
        let (_server, restored) = store.start_restored(&folder.path().join(name), &[]);
        assert_success(restored.run(&["get", "", "--prefix", "--keys-only"]))
    };
    assert_eq!(keys("full"), "before\n\n");

    volume.clear();
    store.wait_restorable(during);
    assert_eq!(keys("with-room"), "before\n\nduring\n\n");
}
