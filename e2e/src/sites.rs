//! The clusters of two or more sites, and the commands of `cairn standby` for them.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{
    Kind, Member, Process, Server,
    client::LIMIT,
    etcdctl::{Outcome, assert_success},
    free_port, program,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The members of one site. Their URLs are known before they start, because each site names the other.
pub struct Site {
    /// The value of `--cairn-site`.
    pub name: &'static str,
    /// The client URLs.
    pub urls: Vec<String>,
    /// The running members.
    pub servers: Vec<Server>,
    /// The flags that each command gets, such as credentials.
    pub client_flags: Vec<String>,
    folder: PathBuf,
}

impl Site {
    /// A site of `size` members, whose data and logs will be in `folder`.
    pub fn new(folder: &Path, name: &'static str, size: usize) -> Self {
        Self {
            name,
            urls: (0..size)
                .map(|_| format!("http://127.0.0.1:{}", free_port()))
                .collect(),
            servers: Vec::new(),
            client_flags: Vec::new(),
            folder: folder.to_owned(),
        }
    }

    /// Starts the members with these flags, and does not wait for them. `adjust` can change each one.
    pub fn launch_with(&mut self, flags: &[String], adjust: impl Fn(Member) -> Member) {
        let member = |(number, url): (usize, &String)| {
            let member = adjust(Member::new(Kind::Cairn, &format!("{}{number}", self.name)));
            let site_flag = format!("--cairn-site={}", self.name);
            member
                .with_client_url(url)
                .with_flags([&[site_flag], flags].concat())
        };
        let members: Vec<Member> = self.urls.iter().enumerate().map(member).collect();
        let all: Vec<&Member> = members.iter().collect();
        self.servers = members
            .iter()
            .map(|member| member.launch(&self.folder, &all, "new"))
            .collect();
    }

    /// Starts a primary, and waits until it serves.
    pub fn start_primary(&mut self, flags: &[String]) {
        self.launch_with(flags, |member| member);
        self.servers.iter_mut().for_each(Server::wait_ready);
    }

    /// Starts a standby, and does not wait for it.
    pub fn launch_standby(&mut self, flags: &[String]) {
        self.launch_with(
            &[flags, &["--cairn-standby".to_owned()]].concat(),
            |member| member,
        );
    }

    /// A handle for commands to some of the members.
    pub fn client_of(&self, members: std::ops::Range<usize>) -> Self {
        Self {
            urls: self.urls[members].to_vec(),
            client_flags: self.client_flags.clone(),
            ..Self::new(&self.folder, self.name, 0)
        }
    }

    /// The client URLs, separated by commas.
    pub fn endpoints(&self) -> String {
        self.urls.join(",")
    }

    /// The flag with which another site reaches this one.
    pub fn remote_flag(&self) -> String {
        format!("--cairn-remote={}", self.endpoints())
    }

    /// The folder with this site's backups.
    pub fn archive(&self) -> String {
        self.folder
            .join(format!("{}-archive", self.name))
            .display()
            .to_string()
    }

    /// The flag with which another site reads this one's backups.
    pub fn archive_flag(&self) -> String {
        format!("--cairn-remote-archive={}", self.archive())
    }

    /// Starts `cairn backup run` for this site.
    pub fn start_archiver(&self) -> Process {
        let arguments = [
            "backup",
            "run",
            "--archive",
            &self.archive(),
            "--endpoints",
            &self.endpoints(),
        ];
        Process::cairn(
            &self.folder.join(format!("{}-archiver.log", self.name)),
            &arguments,
            &[],
        )
    }

    /// Runs a command of `cairn` against this site. The arguments are separated by spaces.
    pub fn run(&self, arguments: &str) -> Outcome {
        let mut command = Command::new(program(Kind::Cairn));
        command.args(arguments.split(' ')).args(&self.client_flags);
        let output = command
            .env_clear()
            .env("ETCDCTL_ENDPOINTS", self.endpoints())
            .output()
            .unwrap();
        output.into()
    }

    /// Like [`Site::run`], for a command that must succeed. Returns its output.
    #[track_caller]
    pub fn run_ok(&self, arguments: &str) -> String {
        assert_success(self.run(arguments))
    }

    /// The statuses of the members that answer.
    pub fn statuses(&self) -> Vec<Value> {
        serde_json::from_str(&self.run("standby status -wjson").output).unwrap_or_default()
    }

    /// Waits until the status of each member meets a condition, and returns the first.
    #[track_caller]
    pub fn wait_for_all(&self, condition: impl Fn(&Value) -> bool) -> Value {
        let began = Instant::now();
        loop {
            let mut statuses = self.statuses();
            if statuses.len() == self.urls.len() && statuses.iter().all(&condition) {
                return statuses.remove(0);
            }
            assert!(
                began.elapsed() < LIMIT,
                "{}: {}",
                self.name,
                Value::from(statuses)
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until all members serve as the primary, and returns the status of the first.
    #[track_caller]
    pub fn wait_until_primary(&self) -> Value {
        self.wait_for_all(|status| status["role"] == "primary" && status["hasLeader"] == true)
    }

    /// Waits until each member has the current revision of `primary` from this feed, and has had an equal hash.
    #[track_caller]
    pub fn wait_until_following(&self, primary: &Self, feed: &str) {
        primary.wait_until_primary();
        let newest = primary
            .statuses()
            .into_iter()
            .max_by_key(|status| status["index"].as_u64())
            .unwrap();
        self.wait_for_all(|status| {
            let has_all = status["clusterId"] == newest["clusterId"]
                && status["index"].as_u64() >= newest["index"].as_u64();
            let is_equal = status["comparedRevision"] != 0 && status["differs"] == false;
            status["role"] == "standby" && status["feed"] == feed && has_all && is_equal
        });
    }
}
