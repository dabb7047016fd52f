//! A process as a launcher or kubelet sees it: started with flags and environment variables, observed from outside, and
//! killed on drop.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    hash::{DefaultHasher, Hasher},
    io::Read,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::{http::HttpRequest, server::programs_folder};

/// Timeout for any wait on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs `cairn export` on the data directory `data`, and waits until it exits.
pub fn export(data: &Path, output: &Path) -> Output {
    Command::new(programs_folder().join("cairn"))
        .arg("export")
        .arg(format!("--data-dir={}", data.display()))
        .arg(output)
        .output()
        .unwrap()
}

/// Runs one of etcd's sub-commands to completion. Returns its exit code, standard output, and standard error without
/// log lines. The program's name is normalized to `cairn`.
pub fn run_subcommand(binary: &Path, arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(binary)
        .args(arguments)
        .env_clear()
        .output()
        .unwrap();
    let etcd_command = format!("etcd {}", arguments[0]);
    let normalize = |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes).into_owned();
        // Log lines are JSON objects.
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('{')).collect();
        let text = lines.join("\n");
        text.replace(&etcd_command, &etcd_command.replace("etcd", "cairn"))
    };
    (
        output.status.code(),
        normalize(&output.stdout),
        normalize(&output.stderr),
    )
}

/// The level and message of each line of a log, without duplicates.
pub fn log_messages(log: &str) -> Vec<String> {
    let mut messages = Vec::new();
    for line in log.lines() {
        let line: Value = serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}"));
        let message = format!("{}: {}", line["level"], line["msg"]);
        if !messages.contains(&message) {
            messages.push(message);
        }
    }
    messages
}

/// Copies a folder, preserving permissions and links.
pub fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(copied.unwrap().success());
}

/// Sends a signal, such as `TERM`, to a process.
pub fn signal(pid: u32, name: &str) {
    let pid = pid.to_string();
    let sent = Command::new("kill").args(["-s", name, &pid]).status();
    assert!(sent.unwrap().success());
}

/// The ID and the arguments of each process of this machine.
pub fn command_lines() -> impl Iterator<Item = (u32, Vec<String>)> {
    fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let pid = entry.unwrap().file_name().to_str()?.parse().ok()?;
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        Some((pid, line.split('\0').map(str::to_owned).collect()))
    })
}

/// The ID of a process that has this argument.
pub fn pid_with_argument(argument: &str) -> Option<u32> {
    let found = command_lines().find(|(_, arguments)| arguments.iter().any(|own| own == argument));
    found.map(|(pid, _)| pid)
}

/// Cairn queues its lines, so on a busy machine an answer can overtake them. Their thread sleeps once all are written.
pub(crate) fn read_log(child: &Child, log: &Path) -> String {
    const MAX_POLLS: usize = 100;
    let is_writing = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.contains("(log-output) R") || stat.contains("(log-output) D")
    };
    for _ in 0..MAX_POLLS {
        let threads = fs::read_dir(format!("/proc/{}/task", child.id()));
        if !threads.is_ok_and(|threads| threads.flatten().any(is_writing)) {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    fs::read_to_string(log).unwrap()
}

/// A running program, usually `cairn`. Dropping it kills the process.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `cairn` with its output in the file `log`. It inherits no environment variables.
    pub fn cairn<A: AsRef<str>>(log: &Path, arguments: &[A], env: &[(&str, &str)]) -> Self {
        let binary = programs_folder().join("cairn");
        Self::spawn(Command::new(&binary), log, arguments, env)
    }

    /// Like [`Process::cairn`], for any program.
    pub fn spawn<A: AsRef<str>>(
        mut command: Command,
        log: &Path,
        arguments: &[A],
        env: &[(&str, &str)],
    ) -> Self {
        let output = File::create(log).unwrap();
        command
            .args(arguments.iter().map(AsRef::as_ref))
            .env_clear()
            .envs(env.iter().copied())
            .stdin(Stdio::null())
            .stdout(output.try_clone().unwrap())
            .stderr(output);
        let child = command.spawn();
        let child = child.unwrap_or_else(|error| panic!("could not run {command:?}: {error}"));
        Self {
            child,
            log: log.to_owned(),
        }
    }

    /// The ID of the process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The output of the process so far.
    pub fn log(&self) -> String {
        read_log(&self.child, &self.log)
    }

    /// The peak resident memory of the process in MiB, or `None` after it has exited.
    pub fn peak_mib(&self) -> Option<f64> {
        let bytes = Memory::of(self.child.id()).read("VmHWM:")?;
        Some(bytes as f64 / f64::from(1 << 20))
    }

    /// Whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Waits until the output of the process contains `text`.
    pub fn wait_for(&mut self, text: &str) {
        self.wait_for_within(text, WAIT_TIMEOUT);
    }

    /// Like [`Process::wait_for`], for work that takes longer.
    pub fn wait_for_within(&mut self, text: &str, limit: Duration) {
        let began = Instant::now();
        while !self.log().contains(text) {
            if let Some(status) = self.child.try_wait().unwrap() {
                panic!("ended with {status} before {text:?}:\n{}", self.log());
            }
            assert!(
                began.elapsed() < limit,
                "{text:?} is missing:\n{}",
                self.log()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the process exits.
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let began = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            if began.elapsed() > WAIT_TIMEOUT {
                let thread_stacks = thread_stacks(self.child.id());
                panic!("does not end:\n{}\n{thread_stacks}", self.log());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends a signal, such as `TERM`.
    pub fn signal(&self, name: &str) {
        signal(self.child.id(), name);
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        // The process may have exited already. Tests that care check its exit status themselves.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        assert_no_panic(&self.log);
    }
}

/// Fails the test if the log shows a panic. No test may make a program panic, even if the test does not look for one.
pub(crate) fn assert_no_panic(log: &Path) {
    // The test's folder, and the log in it, may be deleted already.
    let log = fs::read_to_string(log).unwrap_or_default();
    let panicked = log.contains("panicked at ");
    // If the test is already failing, a second panic in a destructor would abort all tests.
    assert!(!panicked || std::thread::panicking(), "{log}");
}

/// The kernel stack of each thread of a process. It shows which thread hangs, and whether it waits for the disk.
fn thread_stacks(pid: u32) -> String {
    let mut text = String::new();
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return text;
    };
    for thread in threads.flatten() {
        let read = |name: &str| fs::read_to_string(thread.path().join(name)).unwrap_or_default();
        let status = read("status");
        let state = status.lines().find(|line| line.starts_with("State:"));
        text += &format!(
            "{} {} {}\n{}",
            read("comm").trim(),
            state.unwrap_or_default(),
            read("syscall").trim(),
            read("stack")
        );
    }
    text
}

/// Lists every path under a folder, with the length and a hash of each file. Tests compare two lists to check that
/// nothing changed.
pub fn contents(folder: &Path) -> BTreeMap<PathBuf, (u64, u64)> {
    let mut listing = BTreeMap::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        let Ok(entries) = fs::read_dir(&folder) else {
            continue;
        };
        for entry in entries {
            let path = entry.unwrap().path();
            if path.is_dir() {
                // A folder is listed with a length and a hash of 0.
                listing.insert(path.clone(), (0, 0));
                folders.push(path);
                continue;
            }

            let mut hasher = DefaultHasher::new();
            let mut file = File::open(&path).unwrap();
            let mut chunk = vec![0; 1 << 20];
            let mut length = 0;
            loop {
                let bytes_read = file.read(&mut chunk).unwrap();
                if bytes_read == 0 {
                    break;
                }
                hasher.write(&chunk[..bytes_read]);
                length += bytes_read as u64;
            }
            listing.insert(path, (length, hasher.finish()));
        }
    }
    listing
}

/// Sends a GET to a local port. Returns the status code and the body, or `None` if there is no response.
pub fn page(port: u16, path: &str) -> Option<(u16, String)> {
    let request = HttpRequest::new("GET", path).with_headers(&[("Host", "localhost")]);
    let response = request.begin(port).ok()?.finish().ok()?;
    Some((response.status, response.body))
}

/// Polls until the page has the expected status and text.
pub fn wait_for_page(port: u16, path: &str, status: u16, text: &str) {
    let began = Instant::now();
    loop {
        let response = page(port, path);
        if response
            .as_ref()
            .is_some_and(|(code, body)| *code == status && body.contains(text))
        {
            return;
        }
        assert!(
            began.elapsed() < WAIT_TIMEOUT,
            "{path}: {response:?}, not {status} {text:?}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Measures the resident memory of a running process.
pub struct Memory {
    pid: u32,
}

impl Memory {
    /// The memory of the process with this PID.
    pub fn of(pid: u32) -> Self {
        Self { pid }
    }

    /// Resets [`Memory::peak`] to the current resident memory.
    pub fn reset_peak(&self) {
        // 5 is the kernel's command to reset the peak resident set size. See proc_pid_clear_refs(5).
        fs::write(format!("/proc/{}/clear_refs", self.pid), "5").unwrap();
    }

    /// Waits up to 20 seconds for the resident memory to drop to `bytes`: a server releases its freed pages some
    /// seconds after a burst of work. Then resets [`Memory::peak`], so that the next step is measured alone.
    pub async fn settle(&self, bytes: usize) {
        const MAX_WAIT: Duration = Duration::from_secs(20);
        let began = Instant::now();
        while self.now() > bytes && began.elapsed() < MAX_WAIT {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.reset_peak();
    }

    /// The peak resident memory since the start or the last reset, in bytes.
    pub fn peak(&self) -> usize {
        self.read("VmHWM:").unwrap()
    }

    /// The current resident memory, in bytes.
    pub fn now(&self) -> usize {
        self.read("VmRSS:").unwrap()
    }

    /// The resident memory that no file backs, in bytes. `None` after the process has exited.
    pub fn anonymous(&self) -> Option<usize> {
        self.read("RssAnon:")
    }

    /// Reads a field of `/proc/PID/status`, and converts it from KiB to bytes. `None` after the process has exited.
    fn read(&self, field: &str) -> Option<usize> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let value = status.lines().find_map(|line| line.strip_prefix(field))?;
        let kib = value.trim_matches(|c: char| !c.is_ascii_digit());
        Some(kib.parse::<usize>().ok()? << 10)
    }
}
