//! Cairn members that follow an etcd, and the commands of `cairn migrate` for them.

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
    failpoints, program,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The followers of one migration.
pub struct Migration {
    /// The followers, which serve clients after a cut-over.
    pub new: Vec<Server>,
    /// The flags that each command gets, such as credentials.
    pub flags: Vec<String>,
    from: String,
    to: String,
    folder: PathBuf,
}

/// The client URLs of servers, separated by commas.
pub fn endpoints(servers: &[Server]) -> String {
    let urls: Vec<&str> = servers.iter().map(Server::url).collect();
    urls.join(",")
}

/// A value for `--stop-command` that kills these servers.
pub fn stop_command(servers: &[Server]) -> String {
    let pids: Vec<String> = servers
        .iter()
        .map(|server| server.pid().to_string())
        .collect();
    // A server that the test has killed already is no failure.
    format!("kill -s KILL {} 2>/dev/null; true", pids.join(" "))
}

/// Runs `cairn migrate` with these arguments.
pub fn migrate<A: AsRef<str>>(arguments: &[A]) -> Outcome {
    let mut command = Command::new(program(Kind::Cairn));
    command
        .arg("migrate")
        .args(arguments.iter().map(AsRef::as_ref));
    let output = command.env_clear().output().unwrap();
    output.into()
}

/// One Cairn member for each old server, which takes over its client URL.
pub fn successors(old: &[Server]) -> Vec<Member> {
    let successor = |(number, server): (usize, &Server)| {
        Member::new(Kind::Cairn, &format!("new{number}")).with_client_url(server.url())
    };
    old.iter().enumerate().map(successor).collect()
}

impl Migration {
    /// Starts `members` as followers of `old`, and does not wait for them.
    pub fn start(folder: &Path, old: &[Server], members: Vec<Member>) -> Self {
        let from = endpoints(old);
        let follow = |member: Member| member.with_flags(vec![format!("--cairn-follow={from}")]);
        let members: Vec<Member> = members.into_iter().map(follow).collect();
        let all: Vec<&Member> = members.iter().collect();
        let peer_urls: Vec<&str> = members.iter().map(Member::peer_url).collect();
        Self {
            new: members
                .iter()
                .map(|member| member.launch(folder, &all, "new"))
                .collect(),
            flags: Vec::new(),
            to: peer_urls.join(","),
            from,
            folder: folder.to_owned(),
        }
    }

    fn arguments(&self, command: &str, more: &[&str]) -> Vec<String> {
        let mut arguments = vec![command.to_owned(), format!("--to={}", self.to)];
        if command != "status" {
            arguments.push(format!("--from={}", self.from));
        }
        arguments.extend(self.flags.iter().cloned());
        arguments.extend(more.iter().map(|&argument| argument.to_owned()));
        arguments
    }

    /// Runs `status`, `cutover` or `abort`.
    pub fn run(&self, command: &str, more: &[&str]) -> Outcome {
        migrate(&self.arguments(command, more))
    }

    /// Starts a cut-over with failpoints, such as `name=panic`.
    pub fn spawn_cutover(&self, more: &[&str], failpoints: &str) -> Process {
        let mut command = Command::new(failpoints::program());
        command.arg("migrate");
        let log = self.folder.join("cutover.log");
        let environment = [("GOFAIL_FAILPOINTS", failpoints)];
        Process::spawn(
            command,
            &log,
            &self.arguments("cutover", more),
            &environment,
        )
    }

    /// The statuses of the followers that answer.
    pub fn statuses(&self) -> Vec<Value> {
        serde_json::from_str(&self.run("status", &["-wjson"]).output).unwrap_or_default()
    }

    /// Waits until the status of each follower meets a condition.
    pub fn wait_for_all(&self, condition: impl Fn(&Value) -> bool) {
        let began = Instant::now();
        loop {
            let statuses = self.statuses();
            if statuses.len() == self.new.len() && statuses.iter().all(&condition) {
                return;
            }
            assert!(began.elapsed() < LIMIT, "{statuses:#?}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until each follower has had the source's hash.
    pub fn wait_until_following(&self) {
        self.wait_for_all(|status| {
            status["comparedRevision"].is_i64() && status["problem"].is_null()
        });
    }

    /// Replaces `old`, and waits until all followers serve. Returns the command's output.
    pub fn cut_over(&mut self, old: &[Server]) -> String {
        let output = assert_success(self.run("cutover", &["--stop-command", &stop_command(old)]));
        self.new.iter_mut().for_each(Server::wait_ready);
        output
    }
}
