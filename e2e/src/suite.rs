//! Runs etcd's own client suite (`go.etcd.io/etcd/tests/v3/common`), or Kubernetes' `test/integration`. Both take `etcd`
//! from a folder. Some ports are fixed, so each test runs in its own namespaces. All processes of a test die with it.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use crate::{Kind, program, tool};

/// The number of tests that run in parallel.
const PARALLEL_TESTS: usize = 3;
/// Timeout for one test on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(900);
/// Extra time for a test to print where it hangs after its own timeout.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of lines shown from the output of a failed test.
const MAX_SHOWN_LINES: usize = 40;
/// An API server takes its address from the default route. This one leads to a link within the test's own network.
const DEFAULT_ROUTE: &str = "ip link add near type veth peer far && ip link set near up && ip link set far up && \
    ip address add 192.0.2.2/24 dev near && ip route add default via 192.0.2.1";

/// Tests that fail on Cairn, with the reason. `docs/reference/suites.md` lists them too.
pub const EXCUSED: &[(&str, &str)] = &[];

/// The compiled suite, with the server that it runs against.
pub struct Suite {
    /// The folder with `etcd`, `etcdctl` and `etcdutl`.
    programs_folder: tempfile::TempDir,
    project: Project,
}

/// Whose tests a suite has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Project {
    /// etcd's client suite.
    Etcd {
        /// Skips the clusters that generate their own certificates, and runs only on one member, and on three members
        /// with certificates.
        is_minimal: bool,
    },
    /// The packages that `.ci/tools` has built. A test's name begins with its package, as in `apiserver/TestList`.
    Kubernetes,
}

/// How a test ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// All its cases passed.
    Passed,
    /// The test skipped itself.
    Skipped,
    /// A case failed, or the test timed out.
    Failed,
}

/// The result of a test.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The test's name.
    pub test: String,
    /// How the test ended.
    pub status: Status,
    /// How long the test ran.
    pub took: Duration,
    /// Whether the test failed in the parallel run, and this is the result of running it again alone.
    pub is_second_try: bool,
    /// The failed cases with their messages.
    pub failure_output: String,
}

impl Outcome {
    /// Formats the result as one line.
    pub fn line(&self) -> String {
        let verdict = match self.status {
            Status::Passed => "pass",
            Status::Skipped => "skip",
            Status::Failed => "FAIL",
        };
        let note = if self.is_second_try {
            " (at the second try, alone)"
        } else {
            ""
        };
        format!("{verdict} {:>4}s {}{note}", self.took.as_secs(), self.test)
    }
}

/// Names the tests that failed in the parallel run but not when run again alone: `2 at the second try: TestA TestB`.
/// `None` if there are none.
pub fn second_try_remark(outcomes: &[Outcome]) -> Option<String> {
    let mut tests: Vec<&str> = outcomes
        .iter()
        .filter(|outcome| outcome.is_second_try && outcome.status != Status::Failed)
        .map(|outcome| outcome.test.as_str())
        .collect();
    tests.sort_unstable();
    (!tests.is_empty()).then(|| format!("{} at the second try: {}", tests.len(), tests.join(" ")))
}

impl Suite {
    /// Sets up a suite for one kind of server.
    ///
    /// # Panics
    /// If a tool is missing.
    pub fn new(kind: Kind, project: Project) -> Self {
        // The suite runs whichever program is named `etcd` in this folder.
        let programs_folder = tempfile::tempdir().unwrap();
        let link = |name: &str, target: PathBuf| {
            symlink(target, programs_folder.path().join(name)).unwrap()
        };
        link("etcd", program(kind));
        link("etcdctl", tool("etcdctl"));
        link("etcdutl", tool("etcdutl"));
        Self {
            programs_folder,
            project,
        }
    }

    /// The names of all tests.
    pub fn tests(&self) -> Vec<String> {
        if self.project != Project::Kubernetes {
            return self.list("");
        }
        let packages = fs::read_to_string(tool("kubernetes-suite").join("packages")).unwrap();
        let tests_of = |package| {
            self.list(package)
                .into_iter()
                .map(move |test| format!("{package}/{test}"))
        };
        packages.split_whitespace().flat_map(tests_of).collect()
    }

    fn list(&self, package: &str) -> Vec<String> {
        let folder = tempfile::tempdir().unwrap();
        let mut command = self.command(package, folder.path());
        let output = command.args(["-test.list", "."]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let names: Vec<String> = String::from_utf8(output.stdout)
            .unwrap()
            .lines()
            .filter(|name| name.starts_with("Test"))
            .map(str::to_owned)
            .collect();
        assert!(!names.is_empty(), "the package {package:?} has no tests");
        names
    }

    /// The test program of a package, in its own network and PID namespaces. It writes only to `folder`.
    fn command(&self, package: &str, folder: &Path) -> Command {
        let (programs, scratch) = (self.programs_folder.path(), folder.join("tmp"));
        fs::create_dir(&scratch).unwrap();
        let mut command = Command::new("unshare");
        command
            // Fork into new network and PID namespaces. The shell sets up the network, then becomes the test binary.
            .args(["-n", "-p", "-f", "--mount-proc", "--kill-child", "sh", "-c"])
            .env_clear()
            .env(
                "PATH",
                format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", programs.display()),
            )
            .env("HOME", &scratch)
            .env("TMPDIR", &scratch)
            .stdin(Stdio::null());
        let script = "ip link set lo up && exec \"$0\" \"$@\"";

        match self.project {
            Project::Etcd { is_minimal } => {
                // The suite expects the layout of its source tree: it runs in `common`, beside its certificates.
                let (common, fixtures) = (folder.join("common"), folder.join("fixtures"));
                fs::create_dir(&common).unwrap();
                symlink(tool("etcd-suite-sources").join("fixtures"), fixtures).unwrap();
                command
                    .arg(script)
                    .arg(tool("etcd-suite"))
                    .arg("-bin-dir")
                    .arg(programs)
                    .current_dir(common)
                    .envs(is_minimal.then_some(("E2E_TEST_MINIMAL", "true")));
            }
            Project::Kubernetes => {
                // A program that was built with `-trimpath` finds its certificates only by these two variables.
                let sources = tool("kubernetes-sources");
                command
                    .arg(format!("{DEFAULT_ROUTE} && {script}"))
                    .arg(tool("kubernetes-suite").join(format!("{package}.test")))
                    .current_dir(sources.join("integration").join(package))
                    .env("TEST_SRCDIR", sources)
                    .env("TEST_WORKSPACE", ".");
            }
        }
        command
    }

    /// Runs tests in parallel, then retries each failed one alone, so that a busy machine causes no failure. Calls
    /// `on_outcome` as each test ends.
    pub fn run(&self, tests: Vec<String>, on_outcome: impl Fn(&Outcome) + Sync) -> Vec<Outcome> {
        let queue = Mutex::new(VecDeque::from(tests));
        let outcomes = Mutex::new(Vec::new());
        thread::scope(|scope| {
            for _ in 0..PARALLEL_TESTS {
                scope.spawn(|| {
                    loop {
                        let next = queue.lock().unwrap().pop_front();
                        let Some(test) = next else { break };
                        let outcome = self.run_test(&test);
                        on_outcome(&outcome);
                        outcomes.lock().unwrap().push(outcome);
                    }
                });
            }
        });

        let mut outcomes = outcomes.into_inner().unwrap();
        for outcome in &mut outcomes {
            if outcome.status == Status::Failed {
                *outcome = self.run_test(&outcome.test);
                outcome.is_second_try = true;
                on_outcome(outcome);
            }
        }
        outcomes
    }

    /// Runs one test in its own network and PID namespaces, and in a temporary folder.
    fn run_test(&self, test: &str) -> Outcome {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        let output = File::create(&log).unwrap();
        let (package, name) = test.rsplit_once('/').unwrap_or(("", test));
        let mut command = self.command(package, folder.path());
        command
            .args(["-test.v", "-test.run", &format!("^{name}$")])
            .arg(format!("-test.timeout={}s", TEST_TIMEOUT.as_secs()))
            .stdout(output.try_clone().unwrap())
            .stderr(output);

        let began = Instant::now();
        let exit = KillOnDrop(command.spawn().unwrap()).wait(TEST_TIMEOUT + GRACE_PERIOD);
        let log_text = String::from_utf8_lossy(&fs::read(&log).unwrap()).into_owned();
        let has_verdict = |verdict| log_text.contains(&format!("--- {verdict}: {name} "));
        let status = match exit {
            Some(status) if status.success() && has_verdict("SKIP") => Status::Skipped,
            // A program that finds no such test exits with 0 too.
            Some(status) if status.success() && has_verdict("PASS") => Status::Passed,
            _ => Status::Failed,
        };

        Outcome {
            test: test.to_owned(),
            status,
            took: began.elapsed(),
            is_second_try: false,
            failure_output: match status {
                Status::Failed => failure_lines(&log_text),
                _ => String::new(),
            },
        }
    }
}

/// A process that is killed on drop, with all others in its namespaces.
struct KillOnDrop(Child);

impl KillOnDrop {
    /// Waits until the process exits. Returns `None` after `limit`, or if waiting fails.
    fn wait(mut self, limit: Duration) -> Option<ExitStatus> {
        let began = Instant::now();
        while began.elapsed() < limit {
            match self.0.try_wait() {
                Ok(None) => thread::sleep(POLL_INTERVAL),
                Ok(status) => return status,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
        }
        None
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Extracts the lines that explain a failure from a test's output.
fn failure_lines(text: &str) -> String {
    let is_relevant = |line: &&str| {
        let line = line.trim_start();
        let markers = [
            "--- FAIL",
            "Error:",
            "Error Trace:",
            "Messages:",
            "panic:",
            "expected",
        ];
        markers.iter().any(|start| line.starts_with(start)) || line.contains("_test.go:")
    };
    let lines: Vec<&str> = text.lines().filter(is_relevant).collect();
    let first_shown = lines.len().saturating_sub(MAX_SHOWN_LINES);
    lines[first_shown..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remark_names_only_passes_at_second_try() {
        let outcome = |test: &str, status, is_second_try| Outcome {
            test: test.to_owned(),
            status,
            took: Duration::ZERO,
            is_second_try,
            failure_output: String::new(),
        };
        // (test, final status, whether that is from its second try)
        let outcomes = [
            outcome("TestFirstTry", Status::Passed, false),
            outcome("TestFailsTwice", Status::Failed, true),
            outcome("TestB", Status::Passed, true),
            outcome("TestA", Status::Passed, true),
        ];

        assert_eq!(second_try_remark(&outcomes[..2]), None);
        assert_eq!(
            second_try_remark(&outcomes).unwrap(),
            "2 at the second try: TestA TestB"
        );
    }
}
