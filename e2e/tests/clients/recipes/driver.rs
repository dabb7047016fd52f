//! Controls the programs in `recipes/drivers`. A driver is one process that runs the recipes of one language.
//!
//! Each line on its standard input and output begins with the name of an actor, which is a thread or a task. The first
//! line for an actor starts a recipe. At each callback the actor prints a line and waits for an order. So a test decides
//! the order of all steps. When the recipe returns, the actor prints `ended` or `failed`.
//!
//! | first line | prints | orders |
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
    sync::{Arc, LazyLock, mpsc},
    thread,
    time::{Duration, Instant},
};

use e2e::{process::signal, root, target_folder, tool};
use parking_lot::Mutex;

use crate::clients::libraries::{FETCH_TIMEOUT, JAVA, NODE, PYTHON, run};

/// Names the server for the Rust driver.
pub const URL_VARIABLE: &str = "CAIRN_RECIPES_URL";
/// Timeout for one step. It is below the resync interval of the recipes, which would hide a watch that does not work.
pub const LIMIT: Duration = Duration::from_secs(55);

#[derive(Clone, Copy, Debug)]
pub enum Language {
    Go,
    Python,
    Node,
    Java,
    Rust,
}

/// The class path of the Java driver, which is compiled on first use.
static CLASS_PATH: LazyLock<String> = LazyLock::new(|| {
    let packages = JAVA.join("target/dependency/*");
    let classes = target_folder().join("clients/recipes");
    // It may not be there.
    let _ = fs::remove_dir_all(&classes);
    fs::create_dir_all(&classes).unwrap();
    let recipes = fs::read_dir(source("java")).unwrap();
    let mut compile = Command::new("javac");
    compile
        .args(["-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp"])
        .arg(&packages)
        .arg("-d")
        .arg(&classes)
        .args(recipes.map(|file| file.unwrap().path()))
        .arg(source("drivers/Driver.java"));
    run(compile, &classes, FETCH_TIMEOUT);
    format!("{}:{}", classes.display(), packages.display())
});

fn source(path: &str) -> PathBuf {
    root().join("e2e/recipes").join(path)
}

/// The command that runs a file of `e2e/recipes` with the Python recipes.
pub fn python(path: &str) -> Command {
    let mut command = Command::new(PYTHON.join("venv/bin/python"));
    // Without -B, Python writes its caches into the tree.
    command.arg("-B").arg(source(path));
    command.env("PYTHONPATH", source("python"));
    command
}

impl Language {
    pub const ALL: [Self; 5] = [Self::Go, Self::Python, Self::Node, Self::Java, Self::Rust];

    fn command(self, url: &str) -> Command {
        let mut command;
        match self {
            Self::Go => command = Command::new(tool("recipes/drivers/go")),
            Self::Python => command = python("drivers/driver.py"),
            Self::Node => {
                command = Command::new("node");
                command.arg(source("drivers/driver.js"));
                command.env("NODE_PATH", NODE.join("node_modules"));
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
                command.args(["-cp", &CLASS_PATH, "Driver"]);
            }
            Self::Rust => {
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
    /// Where the lines of each actor go. The index is the actor's name.
    outboxes: Arc<Mutex<Vec<mpsc::Sender<String>>>>,
    log: PathBuf,
}

impl Driver {
    pub fn start(language: Language, url: &str, log: &Path) -> Self {
        let mut command = language.command(url);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(File::create(log).unwrap()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let outboxes = Arc::new(Mutex::new(Vec::<mpsc::Sender<String>>::new()));
        let shared = outboxes.clone();
        thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some((actor, text)) = line.split_once(' ')
                    && let Ok(actor) = actor.parse::<usize>()
                {
                    // The test may be done with this actor.
                    let _ = shared.lock()[actor].send(text.to_owned());
                }
            }
            // Actors of a driver that has exited fail at once.
            shared.lock().fill_with(|| mpsc::channel().0);
        });
        Self {
            language,
            child: Mutex::new(child),
            outboxes,
            log: log.to_owned(),
        }
    }

    /// Starts an actor with its first line.
    pub fn actor(&self, line: String) -> Actor<'_> {
        let (sender, lines) = mpsc::channel();
        let mut outboxes = self.outboxes.lock();
        let name = outboxes.len();
        outboxes.push(sender);
        drop(outboxes);
        let label = format!("{:?} `{line}`", self.language);
        let actor = Actor {
            driver: self,
            name,
            label,
            lines,
        };
        actor.send(&line);
        actor
    }

    pub fn signal(&self, name: &str) {
        signal(self.child.lock().id(), name);
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let child = self.child.get_mut();
        // It may have exited already.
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
    name: usize,
    label: String,
    lines: mpsc::Receiver<String>,
}

impl Actor<'_> {
    pub fn send(&self, order: &str) {
        let mut child = self.driver.child.lock();
        let line = format!("{} {order}\n", self.name);
        child
            .stdin
            .as_mut()
            .unwrap()
            .write_all(line.as_bytes())
            .unwrap();
    }

    /// Its next line, if it has printed one.
    pub fn poll(&self) -> Option<String> {
        self.lines.try_recv().ok()
    }

    /// Waits for its next line.
    #[track_caller]
    pub fn line(&self) -> String {
        match self.lines.recv_timeout(LIMIT) {
            Ok(line) => line,
            Err(error) => panic!("{}: {error}", self.label),
        }
    }

    #[track_caller]
    pub fn expect(&self, line: &str) {
        assert_eq!(self.line(), line, "{}", self.label);
    }

    /// Sends an order and checks the response.
    #[track_caller]
    pub fn send_expect(&self, order: &str, response: &str) {
        self.send(order);
        self.expect(response);
    }

    /// Waits until it holds its lock or is the leader. Returns the fencing token.
    #[track_caller]
    pub fn wait_held(&self) -> i64 {
        token(&self.line()).expect(&self.label)
    }

    /// Lets a running follower continue until it sees this state. It then waits for `next`.
    #[track_caller]
    pub fn wait_for_state(&self, state: &str) {
        let began = Instant::now();
        let expected = format!("sees [{state}]");
        loop {
            let line = self.line();
            if line == expected {
                return;
            }
            let may_change = line.starts_with("sees ") && began.elapsed() < LIMIT;
            assert!(may_change, "{}: {line}, not {expected}", self.label);
            self.send("next");
        }
    }

    /// Like [`Actor::wait_for_state`], for a follower that waits for `next`.
    #[track_caller]
    pub fn wait_for_next_state(&self, state: &str) {
        self.send("next");
        self.wait_for_state(state);
    }
}

/// The fencing token in a line `held TOKEN`.
pub fn token(line: &str) -> Option<i64> {
    line.strip_prefix("held ")?.parse().ok()
}
