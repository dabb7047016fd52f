//! Controls the programs in `recipes/drivers`. A driver is one process that runs the recipes of one language.
//!
//! Each line on its standard input and output begins with the ID of an actor, which is a thread or a task. The first
//! line for an actor starts a recipe. At each callback the actor prints a line and waits for a command. So a test
//! decides the order of all steps. When the recipe returns, the actor prints `ended` or `failed`.
//!
//! | first line | prints | commands |
//! |---|---|---|
//! | `lock NAME TTL`, `campaign NAME CANDIDATE TTL` | `held TOKEN` | `write KEY VALUE` prints `written` or `refused`; `await` prints `lost`; `return` |
//! | `leader NAME`, `config APP`, `discover SERVICE` | `sees [A,B]` | `next` |
//! | `enqueue QUEUE ID PAYLOAD` | `added` or `known` | |
//! | `work QUEUE TTL` | `got ID PAYLOAD` | the result, or `fail` |
//! | `update APP NAME` | `read [OLD]` | the new value |
//! | `register SERVICE ADDRESS TTL` | | `stop` |

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use e2e::{process::signal, root, tool};
use parking_lot::Mutex;

/// The environment variable that passes the server's URL to the Rust driver.
pub const URL_VARIABLE: &str = "CAIRN_RECIPES_URL";
/// Timeout for one step. It ends before the recipes' periodic resync, so that a resync cannot hide a broken watch.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(55);

#[derive(Clone, Copy, Debug)]
pub enum Language {
    Go,
    Python,
    Node,
    Java,
    Rust,
}

/// The class path of the Java driver.
fn class_path() -> String {
    let jar_glob = tool("clients/java").join("target/dependency/*");
    format!("{}:{}", tool("recipes/java").display(), jar_glob.display())
}

fn source(path: &str) -> PathBuf {
    root().join("e2e/recipes").join(path)
}

/// The command that runs a Python file of `e2e/recipes`, with the recipes on its import path.
pub fn python(path: &str) -> Command {
    let mut command = Command::new(tool("clients/python").join("venv/bin/python"));
    // Without -B, Python writes its caches into the tree.
    command.arg("-B").arg(source(path));
    command.env("PYTHONPATH", source("python"));
    command
}

impl Language {
    pub const ALL: [Self; 5] = [Self::Go, Self::Python, Self::Node, Self::Java, Self::Rust];

    /// The command that starts this language's driver for the server at `url`.
    fn command(self, url: &str) -> Command {
        let mut command;
        match self {
            Self::Go => command = Command::new(tool("recipes/drivers/go")),
            Self::Python => command = python("drivers/driver.py"),
            Self::Node => {
                command = Command::new("node");
                command.arg(source("drivers/driver.js"));
                command.env("NODE_PATH", tool("clients/node").join("node_modules"));
            }
            Self::Java => {
                command = Command::new("java");
                // These options save CPU at the start, and leave no file behind after SIGKILL.
                command.args([
                    "-XX:TieredStopAtLevel=1",
                    "-XX:+UseSerialGC",
                    "-XX:-UsePerfData",
                ]);
                command.arg("-Dvertx.disableFileCPResolving=true");
                command.args(["-cp", &class_path(), "Driver"]);
            }
            Self::Rust => {
                // The Rust driver is an ignored test of this very test binary.
                command = Command::new(std::env::current_exe().unwrap());
                command.args([
                    "--exact",
                    "clients::recipes::rust::main",
                    "--ignored",
                    "--nocapture",
                ]);
                command.env(URL_VARIABLE, url);
                return command;
            }
        }
        command.arg(url);
        command
    }
}

/// A running driver. Dropping it kills the process.
pub struct Driver {
    pub language: Language,
    child: Mutex<Child>,
    /// The channels that carry the driver's output to each [`Actor`], indexed by actor ID.
    output_senders: Arc<Mutex<Vec<mpsc::Sender<String>>>>,
    log: PathBuf,
}

impl Driver {
    pub fn start(language: Language, url: &str, log: &Path) -> Self {
        let mut command = language.command(url);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(File::create(log).unwrap()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let output_senders = Arc::new(Mutex::new(Vec::<mpsc::Sender<String>>::new()));
        let reader_senders = output_senders.clone();
        // Forward each output line, `<actor> <text>`, to its actor.
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some((actor, text)) = line.split_once(' ')
                    && let Ok(actor) = actor.parse::<usize>()
                {
                    // The error is ignored, because the test may have dropped this actor.
                    let _ = reader_senders.lock()[actor].send(text.to_owned());
                }
            }
            // The driver has exited. Dropping the senders makes all waiting actors fail at once.
            reader_senders.lock().fill_with(|| mpsc::channel().0);
        });
        Self {
            language,
            child: Mutex::new(child),
            output_senders,
            log: log.to_owned(),
        }
    }

    /// Starts a recipe in a new actor. `line` names the recipe and its arguments, as in `lock NAME TTL`.
    pub fn launch(&self, line: String) -> Actor<'_> {
        let (sender, output_lines) = mpsc::channel();
        let mut output_senders = self.output_senders.lock();
        let id = output_senders.len();
        output_senders.push(sender);
        drop(output_senders);
        let label = format!("{:?} `{line}`", self.language);
        let actor = Actor {
            driver: self,
            id,
            label,
            output_lines,
        };
        actor.send(&line);
        actor
    }

    /// Sends a signal such as `STOP` to the driver's process.
    pub fn signal(&self, name: &str) {
        signal(self.child.lock().id(), name);
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let child = self.child.get_mut();
        // Errors are ignored, because the process may have exited already.
        let _ = child.kill();
        let _ = child.wait();
        if thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!("{}:\n{log}", self.log.display());
        }
    }
}

/// One recipe that runs in a driver.
pub struct Actor<'a> {
    driver: &'a Driver,
    /// The number that begins each of this actor's lines.
    id: usize,
    label: String,
    output_lines: mpsc::Receiver<String>,
}

impl Actor<'_> {
    pub fn send(&self, command: &str) {
        let mut child = self.driver.child.lock();
        let line = format!("{} {command}\n", self.id);
        child
            .stdin
            .as_mut()
            .unwrap()
            .write_all(line.as_bytes())
            .unwrap();
    }

    /// The actor's next line, if it has already printed one.
    pub fn try_next_line(&self) -> Option<String> {
        self.output_lines.try_recv().ok()
    }

    /// Waits for the actor's next line.
    #[track_caller]
    pub fn next_line(&self) -> String {
        match self.output_lines.recv_timeout(STEP_TIMEOUT) {
            Ok(line) => line,
            Err(error) => panic!("{}: {error}", self.label),
        }
    }

    /// Waits for the actor's next line, which must equal `line`.
    #[track_caller]
    pub fn expect(&self, line: &str) {
        assert_eq!(self.next_line(), line, "{}", self.label);
    }

    /// Sends a command and checks the response.
    #[track_caller]
    pub fn send_and_expect(&self, command: &str, response: &str) {
        self.send(command);
        self.expect(response);
    }

    /// Waits until the actor holds its lock or is the leader. Returns the fencing token.
    #[track_caller]
    pub fn wait_for_token(&self) -> i64 {
        token(&self.next_line()).expect(&self.label)
    }

    /// For an actor that follows keys and prints `sees [...]`: lets it continue until it sees `state`. It then pauses
    /// until it gets the command `next`.
    #[track_caller]
    pub fn wait_until_it_sees(&self, state: &str) {
        let began = Instant::now();
        let expected = format!("sees [{state}]");
        loop {
            let line = self.next_line();
            if line == expected {
                return;
            }
            let can_keep_waiting = line.starts_with("sees ") && began.elapsed() < STEP_TIMEOUT;
            assert!(can_keep_waiting, "{}: {line}, not {expected}", self.label);
            self.send("next");
        }
    }

    /// Like [`Actor::wait_until_it_sees`], for an actor that is paused after its previous state.
    #[track_caller]
    pub fn resume_until_it_sees(&self, state: &str) {
        self.send("next");
        self.wait_until_it_sees(state);
    }
}

/// The fencing token in a line `held TOKEN`.
pub fn token(line: &str) -> Option<i64> {
    line.strip_prefix("held ")?.parse().ok()
}
