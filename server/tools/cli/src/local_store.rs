//! The store of `cairn mcp --data-dir`: one member on a unix socket in that folder, shared by all agents of the user.
//!
//! Whichever agent finds no store starts it. It is not that agent's child, so it outlives the agent, and also a host that
//! kills the agent's process group or process tree.

use std::{
    env,
    fs::{self, DirBuilder, File, Metadata},
    io::{self, Read, Write},
    os::{
        fd::AsRawFd,
        unix::{
            fs::{DirBuilderExt, MetadataExt},
            net::UnixStream,
            process::CommandExt,
        },
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail, ensure};
use process::format_error;
use rustix::process::{Pid, Signal, kill_process};
use tracing::{info, warn};

const SOCKET_FILE: &str = "store.sock";
const LOG_FILE: &str = "store.log";
const PID_FILE: &str = "store.pid";
/// Held while a store is started.
const LOCK_FILE: &str = "store.lock";
/// The kernel's limit for the path of a unix socket.
const MAX_SOCKET_PATH_BYTES: usize = 107;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often an agent checks that the store still runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a restart has failed.
const RESTART_BACKOFF: Duration = Duration::from_secs(10);
/// The store runs in its folder, so its sockets have relative names. It has no peers.
const STORE_FLAGS: [&str; 12] = [
    "--data-dir=.",
    "--listen-client-urls=unix://store.sock",
    "--advertise-client-urls=unix://store.sock",
    "--listen-peer-urls=unix://peer.sock:0",
    "--initial-advertise-peer-urls=unix://peer.sock:0",
    "--initial-cluster=default=unix://peer.sock:0",
    // A period would start again with each restart of the machine, and might never pass.
    "--auto-compaction-mode=revision",
    "--auto-compaction-retention=10000",
    "--log-level=warn",
    "--log-outputs=store.log",
    "--enable-log-rotation",
    r#"--log-rotation-config-json={"maxsize": 10, "maxbackups": 1}"#,
];

pub(crate) struct LocalStore {
    folder: PathBuf,
    program: PathBuf,
    /// Kept open, so that a new folder of the same name cannot get its inode.
    opened_folder: File,
}

impl LocalStore {
    /// Creates the folder, and starts the store unless it runs.
    pub fn open(folder: &Path) -> anyhow::Result<Self> {
        // Hosts pass their arguments without a shell, so no shell has expanded the tilde.
        let folder = match (folder.strip_prefix("~"), env::home_dir()) {
            (Ok(rest), Some(home)) => home.join(rest),
            _ => std::path::absolute(folder)?,
        };
        let socket = folder.join(SOCKET_FILE);
        let is_usable =
            |path: &str| path.len() <= MAX_SOCKET_PATH_BYTES && !path.contains(['%', '#', '?']);
        ensure!(
            socket.to_str().is_some_and(is_usable),
            "{} cannot be the path of a socket: choose a shorter --data-dir, without %, # and ?",
            socket.display()
        );

        // The store has no authentication, so only the folder's permissions keep other users out.
        let created = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder);
        created.with_context(|| format!("could not create {}", folder.display()))?;
        let store = Self {
            opened_folder: File::open(&folder)?,
            folder,
            program: env::current_exe()?,
        };
        store.ensure_running()?;
        Ok(store)
    }

    pub fn endpoint(&self) -> String {
        format!("unix://{}", self.folder.join(SOCKET_FILE).display())
    }

    /// Starts the store again whenever it has ended. It needs a thread, and returns only when the folder is gone.
    pub fn keep_running(self) -> anyhow::Error {
        let mut pid = None;
        while self.is_own_folder(&self.folder) {
            if self.connect().is_err()
                && let Err(error) = self.ensure_running()
            {
                warn!(error = format_error(&error), "could not restart the store");
                sleep(RESTART_BACKOFF);
            }
            // The folder may have been moved while the store started.
            let path = format!(
                "/proc/self/fd/{}/{PID_FILE}",
                self.opened_folder.as_raw_fd()
            );
            let text = fs::read_to_string(path).unwrap_or_default();
            pid = text.trim().parse().ok().and_then(Pid::from_raw).or(pid);
            sleep(CHECK_INTERVAL);
        }

        // The next agent starts a new store. This one would grant the same claims beside it, and never end.
        let runs_here =
            |pid: &Pid| self.is_own_folder(format!("/proc/{}/cwd", pid.as_raw_pid()).as_ref());
        if let Some(pid) = pid.filter(runs_here) {
            let _ = kill_process(pid, Signal::KILL);
        }
        anyhow!(
            "{} was deleted or replaced, with all claims and jobs. Start this server again",
            self.folder.display()
        )
    }

    fn is_own_folder(&self, path: &Path) -> bool {
        let identity = |metadata: Metadata| (metadata.dev(), metadata.ino());
        path.metadata().map(identity).ok() == self.opened_folder.metadata().map(identity).ok()
    }

    fn connect(&self) -> io::Result<UnixStream> {
        UnixStream::connect(self.folder.join(SOCKET_FILE))
    }

    /// Waits for the first byte of a response. A connection proves nothing: the store listens before it opens its data.
    fn probe(&self) -> io::Result<()> {
        let mut stream = self.connect()?;
        stream.set_read_timeout(Some(START_TIMEOUT))?;
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: store\r\n\r\n")?;
        stream.read_exact(&mut [0])
    }

    fn ensure_running(&self) -> anyhow::Result<()> {
        let path = self.folder.join(LOCK_FILE);
        let lock =
            File::create(&path).with_context(|| format!("could not create {}", path.display()))?;
        lock.lock()?;
        // An agent that starts the store holds the lock until the store has answered or failed.
        if self.connect().is_ok() {
            return Ok(());
        }

        let pid = self.spawn().context("could not start the store")?;
        let deadline = Instant::now() + START_TIMEOUT;
        while self.probe().is_err() {
            if !is_alive(&pid) || Instant::now() > deadline {
                let log = fs::read_to_string(self.folder.join(LOG_FILE)).unwrap_or_default();
                bail!(
                    "the store in {} did not start. If you run a server on that folder yourself, use --endpoints \
                     instead of --data-dir. {LOG_FILE} ends with: {}",
                    self.folder.display(),
                    log.lines().last().unwrap_or_default()
                );
            }
            sleep(START_POLL_INTERVAL);
        }
        info!(endpoint = self.endpoint(), pid, "started a store");
        Ok(())
    }

    /// Starts the store through a shell that ends at once. Returns the store's process ID. The shell records it, because
    /// this agent may be killed meanwhile.
    fn spawn(&self) -> anyhow::Result<String> {
        let script = format!(
            r#"umask 077; "$@" >>{LOG_FILE} 2>&1 </dev/null & echo $! >{PID_FILE}; echo $!"#
        );
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", &script, "sh"])
            .arg(&self.program)
            .args(STORE_FLAGS);
        // A variable such as ETCD_NAME is meant for another server.
        shell
            .env_clear()
            .current_dir(&self.folder)
            .process_group(0)
            .stdin(Stdio::null());
        let output = shell.output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }
}

/// A process that has ended may linger as a zombie, in the state Z.
fn is_alive(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}
