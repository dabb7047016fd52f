//! Third-party clients in several languages, with TLS and authentication. Each program first runs against real etcd,
//! which shows that the program is correct, and then against Cairn. Its output must be the same.

mod rust;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use e2e::{
    Authority, CertificateSpec, Etcdctl, KeyFiles, Kind, Member, Server, etcdctl::assert_success,
    replace, tool,
};

/// How long a program may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const ROOT_PASSWORD: &str = "rootpw";
const APP_PASSWORD: &str = "apppw";

/// A server with TLS and two users: `root`, and `app`, which has full access below `app/`.
struct SecuredServer {
    folder: tempfile::TempDir,
    bundle: PathBuf,
    server: Server,
}

/// Writes a CA file to `folder`. Returns its path, and the flags of a server with a certificate from that CA.
pub(crate) fn write_tls_files(folder: &Path) -> (PathBuf, Vec<String>) {
    let ca = Authority::new("ca");
    let bundle = folder.join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let KeyFiles { certificate, key } = ca.issue(folder, "server", &CertificateSpec::default());
    let flag = |name: &str, path: &Path| format!("--{name}={}", path.display());
    let flags = vec![
        flag("cert-file", &certificate),
        flag("key-file", &key),
        flag("peer-cert-file", &certificate),
        flag("peer-key-file", &key),
        flag("peer-trusted-ca-file", &bundle),
        // Password hashes must be cheap, because the programs authenticate often.
        "--bcrypt-cost=4".to_owned(),
    ];
    (bundle, flags)
}

impl SecuredServer {
    fn start(kind: Kind, etcdctl_binary: &Path) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (bundle, flags) = write_tls_files(folder.path());
        let member = Member::new(kind, "m").with_tls(flags);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();

        let etcdctl = Etcdctl::new(etcdctl_binary, server.url()).with_ca(&bundle);
        for command in [
            &[
                "user",
                "add",
                "root",
                &format!("--new-user-password={ROOT_PASSWORD}"),
            ][..],
            &["user", "grant-role", "root", "root"],
            &["role", "add", "app"],
            &[
                "role",
                "grant-permission",
                "app",
                "readwrite",
                "app/",
                "--prefix",
            ],
            &[
                "user",
                "add",
                "app",
                &format!("--new-user-password={APP_PASSWORD}"),
            ],
            &["user", "grant-role", "app", "app"],
            &["auth", "enable"],
        ] {
            assert_success(etcdctl.run(command));
        }
        Self {
            folder,
            bundle,
            server,
        }
    }

    /// Runs a program against this server and returns its output.
    fn run_program(&self, mut command: Command) -> String {
        command
            .arg(self.server.url())
            .arg(&self.bundle)
            .args(["app", APP_PASSWORD, ROOT_PASSWORD])
            .arg(self.folder.path());
        run(command, self.folder.path(), TIMEOUT)
    }
}

/// Runs a command, which must succeed within `limit`, and returns its standard output. `folder` receives its output.
pub(crate) fn run(mut command: Command, folder: &Path, limit: Duration) -> String {
    let [output_path, errors_path] = ["output", "errors"].map(|name| folder.join(name));
    let mut child = command
        .stdin(Stdio::null())
        .stdout(File::create(&output_path).unwrap())
        .stderr(File::create(&errors_path).unwrap())
        .spawn()
        .unwrap_or_else(|error| panic!("could not run {command:?}: {error}"));
    let read_output = || fs::read_to_string(&output_path).unwrap();
    let read_errors = || fs::read_to_string(&errors_path).unwrap();

    let began = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        if began.elapsed() > limit {
            // Errors are ignored, because the process may have just exited.
            let _ = child.kill();
            let _ = child.wait();
            panic!(
                "{command:?} does not end:\n{}\n{}",
                read_output(),
                read_errors()
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    let output = read_output();
    assert!(
        status.success(),
        "{command:?}: {status}\n{output}\n{}",
        read_errors()
    );
    output
}

/// Runs a program against both servers. It must print the same output, of at least `min_lines` lines.
fn assert_command_matches_etcd(program: impl Fn() -> Command, min_lines: usize) {
    assert_output_matches_etcd(
        |secured_server| secured_server.run_program(program()),
        min_lines,
    );
}

/// Like `assert_command_matches_etcd`, for a function that runs the program and returns its output.
fn assert_output_matches_etcd(run_program: impl Fn(&SecuredServer) -> String, min_lines: usize) {
    let etcdctl = tool("etcdctl");
    let [etcd, cairn] = [Kind::Etcd, Kind::Cairn].map(|kind| {
        let secured_server = SecuredServer::start(kind, &etcdctl);
        let began = Instant::now();
        let output = run_program(&secured_server);
        println!("{kind:?}: {:?}", began.elapsed());
        let log = secured_server.server.log();
        // Cairn must log no error. etcd's log is not checked, because it logs some rejected requests as errors.
        assert!(
            kind == Kind::Etcd || !log.contains("\"level\":\"error\""),
            "{log}"
        );
        output
    });
    assert_eq!(etcd, cairn, "etcd left, cairn right");
    assert!(etcd.lines().count() >= min_lines, "{etcd}");
}

/// The folder with the programs of a language.
fn sources(language: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("clients")
        .join(language)
}

#[test]
fn go_with_all_its_packages() {
    let binary = tool("clients/go");
    let min_lines = 100;
    assert_command_matches_etcd(|| Command::new(&binary), min_lines);
}

#[test]
fn python() {
    let folder = tool("clients/python");
    let program = || {
        let mut command = Command::new(folder.join("venv/bin/python"));
        command.arg(sources("python").join("main.py"));
        command
    };
    let min_lines = 35;
    assert_command_matches_etcd(program, min_lines);
}

#[test]
#[ignore = "needs Node: make full SHARD=languages"]
fn node() {
    let folder = tool("clients/node");
    let program = || {
        let mut command = Command::new("node");
        command.arg(folder.join("main.js"));
        command
    };
    let min_lines = 35;
    assert_command_matches_etcd(program, min_lines);
}

#[test]
#[ignore = "needs Java: make full SHARD=languages"]
fn java() {
    let folder = tool("clients/java");
    let classes = folder.join("target/classes");
    let packages = folder.join("target/dependency/*");
    let program = || {
        let mut command = Command::new("java");
        command
            .arg("-cp")
            .arg(format!("{}:{}", classes.display(), packages.display()))
            .arg("Main");
        command
    };
    let min_lines = 35;
    assert_command_matches_etcd(program, min_lines);
}

#[test]
fn rust() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let run_program = |secured_server: &SecuredServer| {
        runtime.block_on(async {
            let running = rust::run(secured_server.server.url(), &secured_server.bundle);
            tokio::time::timeout(TIMEOUT, running).await.unwrap()
        })
    };
    let min_lines = 20;
    assert_output_matches_etcd(run_program, min_lines);
}
