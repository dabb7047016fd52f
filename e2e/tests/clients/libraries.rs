//! Third-party clients in several languages, with TLS and authentication. Each program first runs against real etcd,
//! which shows that the program is correct, and then against Cairn. Its output must be the same.

mod rust;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
    time::{Duration, Instant},
};

use e2e::{
    Authority, CertificateSpec, Etcdctl, KeyFiles, Kind, Member, Server, etcdctl::assert_success,
    replace, target_folder, tool,
};

/// How long a program may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout for downloading a program's dependencies.
pub(crate) const FETCH_TIMEOUT: Duration = Duration::from_secs(500);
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

/// Returns a cached folder with the dependencies that the `lock_files` in `sources` name. Whenever those files have
/// changed, the folder is recreated with copies of them, and `fetch` fills it.
pub(crate) fn fetch_pinned(sources: &Path, lock_files: &[&str], fetch: impl Fn(&Path)) -> PathBuf {
    let folder = target_folder()
        .join("clients")
        .join(sources.file_name().unwrap());
    let lock_contents: String = lock_files
        .iter()
        .map(|lock_file| fs::read_to_string(sources.join(lock_file)).unwrap())
        .collect();
    // The stamp file holds the contents of the lock files at the last successful fetch.
    let stamp = folder.join("done");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == lock_contents) {
        return folder;
    }

    // The error is ignored, because the folder may not exist yet.
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).unwrap();
    for lock_file in lock_files {
        fs::copy(sources.join(lock_file), folder.join(lock_file)).unwrap();
    }
    fetch(&folder);
    replace(&stamp, lock_contents.as_bytes());
    folder
}

/// Installs what the `requirements.txt` in a folder pins, into a virtual environment in that folder.
pub(crate) fn install_python_packages(folder: &Path) {
    let mut create = Command::new("python3");
    create.args(["-m", "venv"]).arg(folder.join("venv"));
    run(create, folder, FETCH_TIMEOUT);
    let mut install = Command::new(folder.join("venv/bin/pip"));
    install
        .args(["install", "--disable-pip-version-check", "--no-deps", "-r"])
        .arg(folder.join("requirements.txt"));
    run(install, folder, FETCH_TIMEOUT);
}

/// Installs what the `package-lock.json` in a folder pins.
pub(crate) fn install_npm_packages(folder: &Path) {
    let mut install = Command::new("npm");
    install
        .args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"])
        .current_dir(folder);
    run(install, folder, FETCH_TIMEOUT);
}

// The tests of `recipes` use the following folders concurrently. `LazyLock` makes sure that each is filled only once.

/// The folder with the virtual environment of the Python client.
pub(crate) static PYTHON_FOLDER: LazyLock<PathBuf> = LazyLock::new(|| {
    fetch_pinned(
        &sources("python"),
        &["requirements.txt"],
        install_python_packages,
    )
});

/// The folder with the `node_modules` of the Node client.
pub(crate) static NODE_FOLDER: LazyLock<PathBuf> = LazyLock::new(|| {
    fetch_pinned(
        &sources("node"),
        &["package.json", "package-lock.json"],
        install_npm_packages,
    )
});

/// The folder with the Java program and the client's libraries.
pub(crate) static JAVA_FOLDER: LazyLock<PathBuf> = LazyLock::new(|| {
    fetch_pinned(&sources("java"), &["pom.xml", "Main.java"], |folder| {
        let mut build = Command::new("mvn");
        build
            .args(["--batch-mode", "--quiet"])
            .args(["compiler:compile", "dependency:copy-dependencies"])
            .current_dir(folder);
        run(build, folder, FETCH_TIMEOUT);
    })
});

#[test]
fn go_with_all_its_packages() {
    let binary = tool("clients/go");
    let min_lines = 100;
    assert_command_matches_etcd(|| Command::new(&binary), min_lines);
}

#[test]
fn python() {
    let folder = &*PYTHON_FOLDER;
    let program = || {
        let mut command = Command::new(folder.join("venv/bin/python"));
        command.arg(sources("python").join("main.py"));
        command
    };
    let min_lines = 35;
    assert_command_matches_etcd(program, min_lines);
}

#[test]
fn node() {
    let folder = &*NODE_FOLDER;
    let program = || {
        // Node looks for packages beside the program, so the program is copied next to `node_modules`.
        fs::copy(sources("node").join("main.js"), folder.join("main.js")).unwrap();
        let mut command = Command::new("node");
        command.arg(folder.join("main.js"));
        command
    };
    let min_lines = 35;
    assert_command_matches_etcd(program, min_lines);
}

#[test]
fn java() {
    let folder = &*JAVA_FOLDER;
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
