//! Applications that run on etcd, in their usual deployment: three members with TLS and authentication. The leader is
//! killed during each test.

mod coredns;
mod patroni;
mod tooz;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Member, Server,
    etcdctl::assert_success,
    migration::{Migration, successors},
    tool,
};

use crate::clients::libraries::write_tls_files;

/// How long an application may take for a step on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ROOT_PASSWORD: &str = "rootpw";

/// Three members with TLS and users.
struct Cluster {
    folder: tempfile::TempDir,
    /// The CA bundle with which clients verify the members.
    ca_bundle: PathBuf,
    tls_flags: Vec<String>,
    servers: Vec<Server>,
}

impl Cluster {
    /// Starts a cluster with root and the user `name`, which has full access below `prefix`.
    fn start(name: &str, password: &str, prefix: &str) -> Self {
        Self::start_as(Kind::Cairn, name, password, prefix)
    }

    fn start_as(kind: Kind, name: &str, password: &str, prefix: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (ca_bundle, flags) = write_tls_files(folder.path());
        let members = ["a", "b", "c"].map(|name| Member::new(kind, name).with_tls(flags.clone()));
        let servers = Server::start_cluster(folder.path(), &members);
        let cluster = Self {
            folder,
            ca_bundle,
            tls_flags: flags,
            servers,
        };

        let etcdctl = cluster.etcdctl(0);
        let root_password_flag = format!("--new-user-password={ROOT_PASSWORD}");
        let user_password_flag = format!("--new-user-password={password}");
        for command in [
            &["user", "add", "root", &root_password_flag][..],
            &["user", "grant-role", "root", "root"],
            &["role", "add", name],
            &[
                "role",
                "grant-permission",
                name,
                "readwrite",
                prefix,
                "--prefix",
            ],
            &["user", "add", name, &user_password_flag],
            &["user", "grant-role", name, name],
            &["auth", "enable"],
        ] {
            assert_success(etcdctl.run(command));
        }
        cluster
    }

    /// Replaces the members with Cairn, at the same client URLs. Returns the output of the cut-over.
    fn migrate(&mut self) -> String {
        let password_file = self.folder.path().join("root-password");
        std::fs::write(&password_file, ROOT_PASSWORD).unwrap();
        let ca_bundle = self.ca_bundle.display();
        let mut flags = self.tls_flags.clone();
        flags.push(format!("--cairn-follow-cacert={ca_bundle}"));
        flags.push(format!(
            "--cairn-follow-password-file={}",
            password_file.display()
        ));
        let members = successors(&self.servers).into_iter();
        let members = members
            .map(|member| member.with_tls(flags.clone()))
            .collect();

        let mut migration = Migration::start(self.folder.path(), &self.servers, members);
        migration.flags = vec![
            format!("--cacert={ca_bundle}"),
            format!("--user=root:{ROOT_PASSWORD}"),
            format!("--peer-cacert={ca_bundle}"),
            format!("--peer-cert={}/server.crt", self.folder.path().display()),
            format!("--peer-key={}/server.key", self.folder.path().display()),
        ];
        migration.wait_until_following();
        let output = migration.cut_over(&self.servers);
        self.servers = migration.new;
        output
    }

    fn etcdctl(&self, member: usize) -> Etcdctl {
        Etcdctl::new(&tool("etcdctl"), self.servers[member].url()).with_ca(&self.ca_bundle)
    }

    /// The members' addresses without their scheme, separated by commas.
    fn hosts(&self) -> String {
        let hosts = self
            .servers
            .iter()
            .map(|server| server.url().strip_prefix("https://").unwrap());
        hosts.collect::<Vec<&str>>().join(",")
    }

    /// The position of the leader in `servers`.
    fn leader(&self) -> usize {
        let user_flag = format!("--user=root:{ROOT_PASSWORD}");
        let is_leader = |member: &usize| {
            let status = self.etcdctl(*member).status(&[&user_flag]);
            status["leader"] == status["header"]["member_id"]
        };
        (0..self.servers.len()).find(is_leader).expect("a leader")
    }
}

/// The `bin` folder of a Python virtual environment with the packages that the applications need.
fn python_bin_folder() -> PathBuf {
    tool("applications").join("venv/bin")
}

/// Polls until `observe` returns `expected`.
fn wait_for<T: PartialEq + std::fmt::Debug>(
    what: &str,
    expected: T,
    mut observe: impl FnMut() -> T,
) {
    let began = Instant::now();
    loop {
        let found = observe();
        if found == expected {
            return;
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "{what}: {found:?}, not {expected:?}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}
