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
    Authority, Etcdctl, Issue, KeyFiles, Kind, Member, Server, etcdctl::ok, replace, target_folder,
    tool,
};

/// How long a program may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout for downloading a program's dependencies.
pub(crate) const FETCH_TIMEOUT: Duration = Duration::from_secs(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const ROOT_PASSWORD: &str = "rootpw";
const APP_PASSWORD: &str = "apppw";

/// A server with TLS, root, and the user `app`, which has full access below `app/`.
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
    let KeyFiles { certificate, key } = ca.issue(folder, "server", &Issue::default());
    let flag = |name: &str, path: &Path| format!("--{name}={}", path.display());
    let flags = vec![
        flag("cert-file", &certificate),
        flag("key-file", &key),
        flag("peer-cert-file", &certificate),
        flag("peer-key-file", &key),
        flag("peer-trusted-ca-file", &bundle),
        // Cheap hashes: programs connect often.
        "--bcrypt-cost=4".to_owned(),
    ];
    (bundle, flags)
}

impl SecuredServer {
    fn start(kind: Kind, etcdctl: &Path) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (bundle, flags) = write_tls_files(folder.path());
        let member = Member::new(kind, "m").with_tls(flags);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();

        let etcdctl = Etcdctl::new(etcdctl, server.url()).with_ca(&bundle);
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
            ok(etcdctl.run(command));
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

/// Runs a command to its end and returns what it printed.
pub(crate) fn run(mut command: Command, folder: &Path, limit: Duration) -> String {
    let [output, errors] = ["output", "errors"].map(|name| folder.join(name));
    let mut child = command
        .stdin(Stdio::null())
        .stdout(File::create(&output).unwrap())
        .stderr(File::create(&errors).unwrap())
        .spawn()
        .unwrap_or_else(|error| panic!("could not run {command:?}: {error}"));
    let [output, errors] = [output, errors].map(|path| move || fs::read_to_string(&path).unwrap());

    let began = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        if began.elapsed() > limit {
            // It may have just exited.
            let _ = child.kill();
            let _ = child.wait();
            panic!("{command:?} does not end:\n{}\n{}", output(), errors());
        }
        std::thread::sleep(POLL_INTERVAL);
    };

    let output = output();
    assert!(
        status.success(),
        "{command:?}: {status}\n{output}\n{}",
        errors()
    );
    output
}

/// Runs a program against both servers. It must print the same output, of at least `min_lines` lines.
fn assert_same_output(program: impl Fn() -> Command, min_lines: usize) {
    assert_same_transcript(|secured| secured.run_program(program()), min_lines);
}

fn assert_same_transcript(run_program: impl Fn(&SecuredServer) -> String, min_lines: usize) {
    let etcdctl = tool("etcdctl");
    let [etcd, cairn] = [Kind::Etcd, Kind::Cairn].map(|kind| {
        let secured = SecuredServer::start(kind, &etcdctl);
        let began = Instant::now();
        let output = run_program(&secured);
        println!("{kind:?}: {:?}", began.elapsed());
        let log = secured.server.log();
        // etcd logs some rejected requests as errors.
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

/// A folder with the dependencies that the files in `sources` pin. `fetch` fills it whenever the pins have changed.
pub(crate) fn fetch_pinned(sources: &Path, pins: &[&str], fetch: impl Fn(&Path)) -> PathBuf {
    let folder = target_folder()
        .join("clients")
        .join(sources.file_name().unwrap());
    let pinned: String = pins
        .iter()
        .map(|pin| fs::read_to_string(sources.join(pin)).unwrap())
        .collect();
    let stamp = folder.join("done");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == pinned) {
        return folder;
    }

    // It may not be there.
    let _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).unwrap();
    for pin in pins {
        fs::copy(sources.join(pin), folder.join(pin)).unwrap();
    }
    fetch(&folder);
    replace(&stamp, pinned.as_bytes());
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

// The tests of `recipes` use these folders at the same time, so each one is filled only once.

/// The folder with the virtual environment of the Python client.
pub(crate) static PYTHON: LazyLock<PathBuf> = LazyLock::new(|| {
    fetch_pinned(
        &sources("python"),
        &["requirements.txt"],
        install_python_packages,
    )
});

/// The folder with the `node_modules` of the Node client.
pub(crate) static NODE: LazyLock<PathBuf> = LazyLock::new(|| {
    fetch_pinned(
        &sources("node"),
        &["package.json", "package-lock.json"],
        install_npm_packages,
    )
});

/// The folder with the Java program and the client's libraries.
pub(crate) static JAVA: LazyLock<PathBuf> = LazyLock::new(|| {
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
    assert_same_output(|| Command::new(&binary), 100);
}

#[test]
fn python() {
    let folder = &*PYTHON;
    let program = || {
        let mut command = Command::new(folder.join("venv/bin/python"));
        command.arg(sources("python").join("main.py"));
        command
    };
    assert_same_output(program, 35);
}

#[test]
fn node() {
    let folder = &*NODE;
    let program = || {
        // Packages are looked for beside the program.
        fs::copy(sources("node").join("main.js"), folder.join("main.js")).unwrap();
        let mut command = Command::new("node");
        command.arg(folder.join("main.js"));
        command
    };
    assert_same_output(program, 35);
}

#[test]
fn java() {
    let folder = &*JAVA;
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
    assert_same_output(program, 35);
}

#[test]
fn rust() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let run_program = |secured: &SecuredServer| {
        runtime.block_on(async {
            let output = rust::run(secured.server.url(), &secured.bundle);
            tokio::time::timeout(TIMEOUT, output).await.unwrap()
        })
    };
    assert_same_transcript(run_program, 20);
}
