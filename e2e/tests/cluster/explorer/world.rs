//! The processes, disks and networks of all sites, and what the explorer knows about them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use e2e::{
    Authority, CertificateSpec, Clock, Kind, Link, Process, client::short_log_flags,
    etcdctl::Outcome, program,
};
use etcd_client::{Certificate, ConnectOptions, Identity, TlsOptions};
use jiff::{SignedDuration, Timestamp};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use serde_json::Value;

use super::{
    clients::{ADMIN, Access, Clients},
    plan::{
        Part::{self, All},
        Place::{self, East, Etcd, West},
        Setting, Task,
    },
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Each world has its own network, so all ports are free.
const FIRST_PORT: usize = 20_000;
/// The files of the CA, and of the one certificate of all servers and clients.
const TLS_FILES: [&str; 3] = ["ca.crt", "member.crt", "member.key"];

pub struct Member {
    pub place: Place,
    pub name: String,
    pub url: String,
    pub peer_url: String,
    /// The way from the other site to `url`.
    remote_url: String,
    pub process: Option<Process>,
    pub is_paused: bool,
    pub is_replaced: bool,
    pub lacks_settings: bool,
    /// The writes that it had when it last answered.
    pub data: BTreeSet<u64>,
    /// The writes that the administrator has allowed it to drop.
    pub released: BTreeSet<u64>,
}

#[derive(Default)]
pub struct Site {
    archiver: Option<Process>,
    pub is_lost: bool,
    pub has_small_quota: bool,
    pub restored_at: Option<Timestamp>,
    /// What `cairn standby demote` has printed there.
    pub token: Option<String>,
    pub fence: Option<Fence>,
}

/// A fence that a command has reported.
#[derive(Clone, Copy)]
pub struct Fence {
    pub lifted_by: Task,
    pub cluster_id: u64,
    pub since: Timestamp,
}

pub struct World {
    pub clients: Clients,
    pub members: Vec<Member>,
    pub sites: BTreeMap<Place, Site>,
    pub is_partitioned: bool,
    pub link: Link,
    /// The numbers of writes to a restore whose disks were erased while there was no other site.
    pub untraceable: BTreeSet<u64>,
    settings: Vec<Setting>,
    folder: PathBuf,
    launches: usize,
    /// The files with the current and the former key of the archives.
    keys: [&'static str; 2],
}

impl World {
    /// Starts no server yet. The calling thread gets mounts and a network of its own, so that no other test takes the
    /// port of a stopped member.
    pub fn new(folder: &Path, settings: &[Setting]) -> Self {
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET)
            .expect("the explorer needs root");
        let loopback = Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status();
        assert!(loopback.unwrap().success());
        mount::<str, _, str, str>(None, "/", None, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None)
            .unwrap();
        let mut world = Self {
            clients: Clients::start(prepare_access(folder, settings)),
            members: Vec::new(),
            sites: [Etcd, East, West]
                .map(|place| (place, Site::default()))
                .into(),
            is_partitioned: false,
            untraceable: BTreeSet::new(),
            link: Link::to(&[], Duration::ZERO),
            settings: settings.to_vec(),
            folder: folder.to_owned(),
            launches: 0,
            keys: ["a.key", "b.key"],
        };
        for place in [Etcd, East, West] {
            let size = if world.has(Setting::ThreeMembers(place)) {
                3
            } else {
                1
            };
            (0..size).for_each(|_| world.add_member(place));
        }
        world.site(Etcd).is_lost = !world.has(Setting::Migration);

        for name in ["archives/east", "archives/west", "remote-archives"] {
            fs::create_dir_all(world.path(name)).unwrap();
        }
        world.mount_archives(MsFlags::empty()).unwrap();
        for key in world.keys {
            fs::write(world.path(key), key[..1].repeat(42) + "A=").unwrap();
        }
        fs::write(world.path("password"), "root").unwrap();
        world
    }

    /// Each site sees the archive of the other through this mount.
    pub fn mount_archives(&self, flags: MsFlags) -> nix::Result<()> {
        let (from, to) = (self.path("archives"), self.path("remote-archives"));
        mount::<str, str, str, str>(Some(&from), &to, None, flags | MsFlags::MS_BIND, None)
    }

    pub fn add_member(&mut self, place: Place) {
        let port = FIRST_PORT + 3 * self.members.len();
        let scheme = if self.has(Setting::Tls) {
            "https"
        } else {
            "http"
        };
        let [url, peer_url, remote_url] = [(scheme, 0), ("http", 1), (scheme, 2)]
            .map(|(scheme, offset)| format!("{scheme}://127.0.0.1:{}", port + offset));
        self.link.relay(&remote_url, &url, |_| false);
        self.clients
            .add_writer(place, self.members.len(), url.clone());
        self.members.push(Member {
            place,
            name: format!("{}{}", place.name(), self.members.len()),
            url,
            peer_url,
            remote_url,
            process: None,
            is_paused: false,
            is_replaced: false,
            lacks_settings: false,
            data: BTreeSet::new(),
            released: BTreeSet::new(),
        });
    }

    pub fn has(&self, setting: Setting) -> bool {
        self.settings.contains(&setting)
    }

    /// How far the clocks of a site are ahead.
    pub fn clock_lead(&self, place: Place) -> SignedDuration {
        let seconds = self.settings.iter().find_map(|setting| match setting {
            Setting::Clock(seconds) if place == West => Some(*seconds),
            _ => None,
        });
        SignedDuration::from_secs(seconds.unwrap_or_default().into())
    }

    pub fn has_journal(&self) -> bool {
        !self.has(Setting::Archives) || !self.has(Setting::NoJournal)
    }

    pub fn site(&mut self, place: Place) -> &mut Site {
        self.sites.get_mut(&place).unwrap()
    }

    pub fn path(&self, name: &str) -> String {
        self.folder.join(name).display().to_string()
    }

    /// Adds a line to the story that a failure prints.
    pub fn note(&self, text: &str) {
        let story = fs::File::options()
            .create(true)
            .append(true)
            .open(self.path("story"));
        writeln!(
            story.unwrap(),
            "{} {}",
            Timestamp::now().strftime("%T"),
            text.trim_end()
        )
        .unwrap();
    }

    /// The indexes of these members.
    pub fn select(&self, place: Place, part: Part) -> Vec<usize> {
        let belongs =
            |&index: &usize| self.members[index].place == place && !self.members[index].is_replaced;
        let all: Vec<usize> = (0..self.members.len()).filter(belongs).collect();
        match part {
            Part::First => all[..1].to_vec(),
            Part::Others if all.len() > 1 => all[1..].to_vec(),
            _ => all,
        }
    }

    /// A text for each of these members, separated by commas.
    pub fn list(&self, place: Place, part: Part, text: impl Fn(&Member) -> String) -> String {
        let indexes = self.select(place, part).into_iter();
        indexes
            .map(|index| text(&self.members[index]))
            .collect::<Vec<_>>()
            .join(",")
    }

    pub fn endpoints(&self, place: Place, part: Part) -> String {
        self.list(place, part, |member| member.url.clone())
    }

    pub fn source_endpoints(&self) -> String {
        self.endpoints(
            Etcd,
            if self.has(Setting::OneEtcdEndpoint) {
                Part::First
            } else {
                All
            },
        )
    }

    pub fn initial_cluster(&self, place: Place, part: Part) -> String {
        self.list(place, part, |member| {
            format!("{}={}", member.name, member.peer_url)
        })
    }

    /// The flags that a member shares with the restore of its data.
    pub fn identity_flags(&self, index: usize) -> String {
        let Member {
            place,
            name,
            peer_url,
            ..
        } = &self.members[index];
        let cluster = self.initial_cluster(*place, All);
        format!(
            "--name={name} --data-dir={name} --initial-advertise-peer-urls={peer_url} --initial-cluster={cluster}"
        )
    }

    fn server_flags(&self, index: usize) -> String {
        let Member {
            place,
            url,
            peer_url,
            ..
        } = &self.members[index];
        let mut flags = vec![
            self.identity_flags(index),
            format!(
                "--listen-client-urls={url} --advertise-client-urls={url} --listen-peer-urls={peer_url} --bcrypt-cost=4"
            ),
        ];
        let (has_tls, [ca, certificate, key]) = (self.has(Setting::Tls), TLS_FILES);
        let tls_of =
            |flag| format!("--{flag}-cacert={ca} --{flag}-cert={certificate} --{flag}-key={key}");
        flags.extend(has_tls.then(|| {
            format!("--client-cert-auth --trusted-ca-file={ca} --cert-file={certificate} --key-file={key}")
        }));
        if *place == Etcd || self.members[index].lacks_settings {
            return flags.join(" ");
        }

        let site = &self.sites[place];
        let remote = self.list(place.other(), All, |member| member.remote_url.clone());

        let is_added = self.members[..index]
            .iter()
            .any(|other| other.is_replaced && other.place == *place);
        // A member refuses these two roles on restored data, and says to remove the flag.
        let is_standby = (*place == West || is_added) && site.restored_at.is_none();
        let follows = !is_standby && self.has(Setting::Migration) && site.restored_at.is_none();
        let logs_in = self.has(Setting::Passwords);
        let optional = [
            (self.has_journal(), format!("--cairn-remote={remote}")),
            (
                self.has_journal() && logs_in,
                "--cairn-remote-password-file=password".into(),
            ),
            (
                self.has(Setting::Archives),
                format!(
                    "--cairn-remote-archive=remote-archives/{} --cairn-remote-archive-key-file={}",
                    place.other().name(),
                    self.keys.join(",")
                ),
            ),
            (
                follows,
                format!("--cairn-follow={}", self.source_endpoints()),
            ),
            (
                follows && logs_in,
                "--cairn-follow-password-file=password".into(),
            ),
            (self.has_journal() && has_tls, tls_of("cairn-remote")),
            (follows && has_tls, tls_of("cairn-follow")),
            (is_standby, "--cairn-standby".into()),
            (
                *place == West && self.has(Setting::Delay),
                "--cairn-standby-delay=1h".into(),
            ),
            (site.has_small_quota, "--quota-backend-bytes=1024".into()),
        ];
        flags.push(format!("--cairn-site={}", place.name()));
        flags.extend(short_log_flags(Kind::Cairn));
        flags.extend(
            optional
                .into_iter()
                .filter_map(|(is_set, flag)| is_set.then_some(flag)),
        );
        flags.join(" ")
    }

    /// A command that runs in the world's folder. Its arguments are separated by spaces.
    pub fn command(&self, kind: Kind, arguments: &str) -> Command {
        let mut command = Command::new(program(kind));
        command.args(arguments.split(' ')).current_dir(&self.folder);
        command
    }

    fn credentials(&self) -> Vec<(&'static str, &'static str)> {
        let login = ["ETCDCTL_USER", "ETCDCTL_PASSWORD"].map(|name| (name, ADMIN));
        let tls = ["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"]
            .into_iter()
            .zip(TLS_FILES);
        let login = login.into_iter().filter(|_| self.has(Setting::Passwords));
        login
            .chain(tls.filter(|_| self.has(Setting::Tls)))
            .collect()
    }

    pub fn spawn(&mut self, name: &str, command: Command) -> Process {
        self.launches += 1;
        let log = self.folder.join(format!("{name}.{}.log", self.launches));
        let (lead, mut clock_variables) = (self.clock_lead(West), Vec::new());
        if name.starts_with(West.name()) && !lead.is_zero() {
            let clock = Clock::new(log.with_extension("clock"));
            clock.set(&format!("{:+}", lead.as_secs()));
            clock_variables = clock.environment();
        }
        let mut variables: Vec<(&str, &str)> = self.credentials();
        variables.extend(
            clock_variables
                .iter()
                .map(|(name, value)| (*name, value.as_str())),
        );
        Process::spawn::<&str>(command, &log, &[], &variables)
    }

    pub fn cairn(&self, arguments: &str) -> Outcome {
        let mut command = self.command(Kind::Cairn, arguments);
        command
            .env_clear()
            .envs(self.credentials())
            .output()
            .unwrap()
            .into()
    }

    /// The outcome of `cairn standby status`, and the status of each member that answers.
    pub fn status(&self, places: &[Place], part: Part) -> (Outcome, Vec<Value>) {
        let endpoints: Vec<String> = places
            .iter()
            .map(|&place| self.endpoints(place, part))
            .collect();
        let mut outcome = self.cairn(&format!(
            "standby status -wjson --endpoints={}",
            endpoints.join(",")
        ));
        // The administrator leaves the clocks as they are, and all else that a green status promises must hold.
        let is_clock = |line: &str| line.contains("its clock differs");
        if !self.clock_lead(West).is_zero() && outcome.errors.lines().all(is_clock) {
            outcome.code = 0;
        }
        let statuses = serde_json::from_str(&outcome.output).unwrap_or_default();
        (outcome, statuses)
    }

    pub fn is_green(&self) -> bool {
        self.status(&[East, West], All).0.code == 0
    }

    pub fn is_standby(&self, place: Place, part: Part) -> bool {
        let (_, statuses) = self.status(&[place], part);
        !statuses.is_empty() && statuses.iter().all(|status| status["role"] == "standby")
    }

    /// Whether etcd is still the cluster that clients use.
    pub fn is_on_etcd(&self) -> bool {
        let history = self.clients.history.lock();
        history
            .writes
            .last()
            .is_some_and(|write| write.place == Etcd)
    }

    /// Notes the members that have exited by themselves, or by a stop command.
    pub fn collect_exits(&mut self) {
        for index in 0..self.members.len() {
            if let Some(process) = self.members[index]
                .process
                .take_if(|process| !process.is_running())
            {
                let (name, log) = (&self.members[index].name, process.log());
                self.note(&format!(
                    "{name} has exited: {}",
                    log.lines().last().unwrap_or_default()
                ));
            }
        }
    }

    pub fn count_running(&mut self, place: Place) -> usize {
        self.collect_exits();
        let members = self.members.iter().filter(|member| member.place == place);
        members.filter(|member| member.process.is_some()).count()
    }

    pub fn start(&mut self, place: Place) {
        if self.sites[&place].is_lost {
            return;
        }
        self.collect_exits();
        for index in self.select(place, All) {
            self.members[index].is_paused = false;
            if let Some(process) = &self.members[index].process {
                process.signal("CONT");
                continue;
            }
            let kind = if place == Etcd {
                Kind::Etcd35
            } else {
                Kind::Cairn
            };
            let command = self.command(kind, &self.server_flags(index));
            let name = self.members[index].name.clone();
            self.members[index].process = Some(self.spawn(&name, command));
        }

        if place != Etcd && self.has(Setting::Archives) && !self.is_archiving(place) {
            let (name, endpoints) = (place.name(), self.endpoints(place, All));
            let [key, former] = self.keys;
            let command = self.command(
                Kind::Cairn,
                &format!("backup run --archive=archives/{name} --endpoints={endpoints} --encryption-key-file={key} \
                     --former-encryption-key-file={former}"),
            );
            self.site(place).archiver = Some(self.spawn(&format!("{name}-archiver"), command));
        }
    }

    pub fn change_key(&mut self) {
        self.keys.reverse();
        for place in [East, West] {
            self.site(place).archiver = None;
            self.start(place);
        }
    }

    pub fn is_archiving(&mut self, place: Place) -> bool {
        self.site(place)
            .archiver
            .as_mut()
            .is_some_and(Process::is_running)
    }

    pub fn kill(&mut self, place: Place, part: Part) {
        for index in self.select(place, part) {
            self.members[index].process = None;
        }
        if part == All {
            self.site(place).archiver = None;
        }
    }

    pub fn erase(&mut self, place: Place, part: Part) {
        self.kill(place, part);
        if let Some(restored_at) = self.sites[&place].restored_at
            && part == All
            && self.sites[&place.other()].is_lost
        {
            let writes = self.clients.writes_since(restored_at);
            let of_restore = writes.iter().filter(|write| write.place == place);
            self.untraceable
                .extend(of_restore.map(|write| write.number));
        }
        for index in self.select(place, part) {
            let data = self.folder.join(&self.members[index].name);
            if data.exists() {
                fs::remove_dir_all(data).unwrap();
            }
            self.members[index].data.clear();
        }
        if part == All {
            *self.site(place) = Site::default();
        }
    }

    /// The writes that any member of a site had when it last answered.
    pub fn data_of(&self, place: Place) -> BTreeSet<u64> {
        let members = self.members.iter().filter(|member| member.place == place);
        members.flat_map(|member| &member.data).copied().collect()
    }
}

/// Writes the files for TLS, if the settings have it.
fn prepare_access(folder: &Path, settings: &[Setting]) -> Access {
    let mut options = ConnectOptions::new();
    if settings.contains(&Setting::Tls) {
        let authority = Authority::new("all sites");
        let issued = authority.issue(folder, "issued", &CertificateSpec::default());
        let [certificate, key] =
            [issued.certificate, issued.key].map(|file| fs::read_to_string(file).unwrap());
        for (name, content) in TLS_FILES
            .into_iter()
            .zip([&authority.pem(), &certificate, &key])
        {
            fs::write(folder.join(name), content).unwrap();
        }
        let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(authority.pem()));
        options = options.with_tls(tls.identity(Identity::from_pem(certificate, key)));
    }
    let logs_in = settings.contains(&Setting::Passwords);
    Access { logs_in, options }
}

/// Polls until there is a result, or the time is over.
pub fn within<T>(limit: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let began = Instant::now();
    loop {
        // The last look begins after the limit, however long the earlier ones took.
        let is_last = began.elapsed() >= limit;
        let result = poll();
        if result.is_some() || is_last {
            return result;
        }
        sleep(POLL_INTERVAL);
    }
}
