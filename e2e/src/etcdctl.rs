//! Runs the real etcdctl, and normalizes its output so that two servers can be compared.

use std::{
    fs::File,
    io::{Read, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use serde_json::Value;

/// Timeout for one command on a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Fields that differ between any two runs: sizes, raft counters and times.
const VARYING_FIELDS: &[&str] = &[
    "dbSize",
    "dbSizeInUse",
    "raftIndex",
    "raftAppliedIndex",
    "raftTerm",
    "raft_term",
    "took",
    "DBSize",
    "DBSizeInUse",
    "RaftIndex",
    "RaftAppliedIndex",
    "RaftTerm",
    "Took",
];
/// A number with at least this many digits is an ID.
const MIN_ID_DIGITS: usize = 13;

/// etcdctl, with the server that it talks to.
pub struct Etcdctl {
    binary: PathBuf,
    url: String,
    ca: Option<PathBuf>,
}

/// The exit code and output of an etcdctl command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The exit code, or -1 if a signal killed the command.
    pub code: i32,
    /// The standard output.
    pub output: String,
    /// The standard error, without the JSON log lines of etcd's client library.
    pub errors: String,
}

impl From<std::process::Output> for Outcome {
    /// For programs other than etcdctl, whose output is all text.
    fn from(output: std::process::Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            output: String::from_utf8(output.stdout).unwrap(),
            errors: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

/// Asserts that a command succeeded, and returns its standard output.
///
/// # Panics
/// If the exit code is not 0.
pub fn assert_success(outcome: Outcome) -> String {
    assert_eq!(outcome.code, 0, "{outcome:?}");
    outcome.output
}

impl Etcdctl {
    /// etcdctl for the server at `url`. Get `binary` from [`crate::tool`].
    pub fn new(binary: &Path, url: &str) -> Self {
        Self {
            binary: binary.to_owned(),
            url: url.to_owned(),
            ca: None,
        }
    }

    /// Uses TLS, and trusts the CA bundle in `file`.
    pub fn with_ca(mut self, file: &Path) -> Self {
        self.ca = Some(file.to_owned());
        self
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command
            .args(arguments)
            .env_clear()
            .env("ETCDCTL_ENDPOINTS", &self.url)
            .env("PATH", "/usr/bin:/bin")
            .stdin(Stdio::null());
        if let Some(ca) = &self.ca {
            command.env("ETCDCTL_CACERT", ca);
        }
        command
    }

    /// Runs a command with empty standard input, and waits until it exits.
    pub fn run(&self, arguments: &[&str]) -> Outcome {
        self.run_with_input(arguments, "")
    }

    /// The member's status, as `endpoint status` prints it with these flags.
    pub fn status(&self, flags: &[&str]) -> Value {
        let json = assert_success(
            self.run(&[&["endpoint", "status", "--write-out=json"], flags].concat()),
        );
        serde_json::from_str::<Value>(&json).unwrap()[0]["Status"].take()
    }

    /// Runs a command with `input` as its standard input, and waits until it exits.
    pub fn run_with_input(&self, arguments: &[&str], input: &str) -> Outcome {
        let mut child = self
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // A failed write is harmless: a command that does not read its input may have closed the pipe.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        let output = child.wait_with_output().unwrap();

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let stderr = text(&output.stderr);
        // Leave out the log lines of etcd's client library, which are JSON objects.
        let errors = stderr.lines().filter(|line| !line.starts_with('{'));
        Outcome {
            code: output.status.code().unwrap_or(-1),
            output: text(&output.stdout),
            errors: errors.map(|line| format!("{line}\n")).collect(),
        }
    }

    /// Runs a command with binary output. Returns its exit code and output.
    pub fn run_bytes(&self, arguments: &[&str]) -> (i32, Vec<u8>) {
        let output = self.command(arguments).output().unwrap();
        (output.status.code().unwrap_or(-1), output.stdout)
    }

    /// Runs a command that never exits, such as `watch`. Kills it once it has printed `lines` lines, and returns them.
    pub fn run_until(&self, arguments: &[&str], lines: usize) -> String {
        self.run_until_with_input(arguments, "", lines)
    }

    /// Like [`Etcdctl::run_until`], for a command that reads `input`. Its standard input stays open.
    pub fn run_until_with_input(&self, arguments: &[&str], input: &str, lines: usize) -> String {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("output");
        let file = File::create(&path).unwrap();
        let stderr_file = file.try_clone().unwrap();
        let mut child = self
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(file)
            .stderr(stderr_file)
            .spawn()
            .unwrap();

        // The command's standard input stays open until `stdin` is dropped, at the end of this function.
        let mut stdin = child.stdin.take().unwrap();
        // A failed write is harmless: a command that does not read its input may have closed the pipe.
        let _ = stdin.write_all(input.as_bytes());

        let began = Instant::now();
        let read_output = || {
            let mut text = String::new();
            File::open(&path)
                .unwrap()
                .read_to_string(&mut text)
                .unwrap();
            text
        };
        while read_output().lines().count() < lines && began.elapsed() < COMMAND_TIMEOUT {
            if child.try_wait().unwrap().is_some() {
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
        }

        // The command may have exited already. Its output then shows why.
        let _ = child.kill();
        let _ = child.wait();
        read_output()
    }

    /// Masks the parts of an outcome that differ even between equivalent servers.
    pub fn masked(&self, outcome: &Outcome) -> Outcome {
        let mask = |text: &str| {
            let text = text.replace(&self.url, "URL");
            match serde_json::from_str::<Value>(&text) {
                Ok(mut value) if value.is_object() || value.is_array() => {
                    mask_varying_json(&mut value);
                    mask_varying_text(&format!("{value:#}\n"))
                }
                _ => mask_varying_text(&text),
            }
        };
        Outcome {
            code: outcome.code,
            output: mask(&outcome.output),
            errors: mask(&outcome.errors),
        }
    }
}

/// Replaces the values of all [`VARYING_FIELDS`] by `~`, at any depth.
fn mask_varying_json(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if VARYING_FIELDS.contains(&name.as_str()) {
                    *value = Value::from("~");
                } else {
                    mask_varying_json(value)
                }
            }
        }
        Value::Array(list) => list.iter_mut().for_each(mask_varying_json),
        _ => {}
    }
}

/// Masks IDs and durations, and the values of [`VARYING_FIELDS`] in the format of `-w fields`.
fn mask_varying_text(text: &str) -> String {
    let lines = text.lines().map(|line| {
        let is_varying = |name: &&&str| line.starts_with(&format!("\"{name}\" :"));
        match VARYING_FIELDS.iter().find(is_varying) {
            Some(name) => format!("\"{name}\" : ~"),
            None => mask_ids_and_durations(line),
        }
    });
    lines.map(|line| line + "\n").collect()
}

/// Replaces long hexadecimal or decimal numbers by `ID`, and durations by `TIME`.
fn mask_ids_and_durations(line: &str) -> String {
    let mut masked = String::new();
    let mut word = String::new();
    let finish_word = |word: &mut String, masked: &mut String| {
        let is_id =
            word.len() >= MIN_ID_DIGITS && word.bytes().all(|byte| byte.is_ascii_hexdigit());
        // A duration is a number with a unit, such as "2.1ms" or "160.9µs".
        let number = word.trim_end_matches(|c: char| c.is_alphabetic());
        let unit = &word[number.len()..];
        let is_duration = number.parse::<f64>().is_ok() && ["s", "ms", "µs", "ns"].contains(&unit);
        if is_id {
            masked.push_str("ID");
        } else if is_duration {
            masked.push_str("TIME");
        } else {
            masked.push_str(word);
        }
        word.clear();
    };

    for c in line.chars() {
        if c.is_alphanumeric() || c == '.' {
            word.push(c);
            continue;
        }
        finish_word(&mut word, &mut masked);
        // Go's protobuf text format randomly separates words by one or two spaces, so keep only the first.
        let is_repeated_space = c == ' ' && masked.ends_with(' ');
        if !is_repeated_space {
            masked.push(c);
        }
    }
    finish_word(&mut word, &mut masked);
    masked
}
