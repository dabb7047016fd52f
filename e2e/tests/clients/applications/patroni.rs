//! Patroni runs PostgreSQL on two nodes, and records the primary in the store.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use e2e::{Kind, Process, free_port, process::page};

use super::{Cluster, python_bin_folder, wait_for};

/// Seconds after which Patroni considers a primary dead. This is Patroni's minimum.
const TTL_SECONDS: u64 = 20;

/// A machine with Patroni and the PostgreSQL that it runs.
struct Node {
    name: &'static str,
    config: PathBuf,
    log: PathBuf,
    rest_port: u16,
    postgres_port: u16,
}

impl Node {
    fn new(cluster: &Cluster, name: &'static str) -> Self {
        let folder = cluster.folder.path();
        let node = Self {
            name,
            config: folder.join(format!("{name}.yaml")),
            log: folder.join(format!("{name}.patroni")),
            rest_port: free_port(),
            postgres_port: free_port(),
        };

        let config = format!(
            "scope: shop
name: {name}
restapi: {{listen: '127.0.0.1:{rest_port}', connect_address: '127.0.0.1:{rest_port}'}}
etcd3:
  hosts: {hosts}
  protocol: https
  cacert: {ca_bundle}
  username: patroni
  password: secret
bootstrap:
  dcs: {{ttl: {TTL_SECONDS}, loop_wait: 1, retry_timeout: 5}}
  initdb: [{{encoding: UTF8}}, {{auth: trust}}, {{locale: C}}]
postgresql:
  listen: '127.0.0.1:{postgres_port}'
  connect_address: '127.0.0.1:{postgres_port}'
  data_dir: {data}
  bin_dir: {bin}
  pgpass: {data}.pgpass
  authentication:
    superuser: {{username: postgres, password: secret}}
    replication: {{username: replicator, password: secret}}
  pg_hba: ['host all all 127.0.0.1/32 trust', 'host replication replicator 127.0.0.1/32 trust']
  parameters: {{unix_socket_directories: ''}}
",
            rest_port = node.rest_port,
            postgres_port = node.postgres_port,
            hosts = cluster.hosts(),
            ca_bundle = cluster.ca_bundle.display(),
            data = folder.join(format!("{name}.postgres")).display(),
            bin = postgres_bin_folder().display(),
        );
        fs::write(&node.config, config).unwrap();
        node
    }

    /// Starts Patroni in its own PID namespace, so that killing it also kills PostgreSQL, as when a machine fails. A
    /// user namespace maps the user ID, because PostgreSQL refuses to run as root.
    fn start(&self, python_bin: &Path) -> Process {
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--map-user=1000", "--map-group=1000"]);
        unshare.args(["--pid", "--fork", "--mount-proc", "--kill-child"]);
        unshare.arg(python_bin.join("patroni"));
        let environment = [("PATH", "/usr/bin:/bin"), ("LANG", "C.UTF-8")];
        Process::spawn(
            unshare,
            &self.log,
            &[self.config.to_str().unwrap()],
            &environment,
        )
    }

    /// Whether Patroni reports this role.
    fn has_role(&self, role: &str) -> bool {
        page(self.rest_port, &format!("/{role}")).is_some_and(|(code, _)| code == 200)
    }

    fn wait_for_role(&self, role: &str) {
        wait_for(&format!("{} as {role}", self.name), true, || {
            self.has_role(role)
        });
    }

    /// Watches the primary for longer than its lock would last without a renewal.
    fn assert_stays_primary(&self, process: &Process) {
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(TTL_SECONDS + 5) {
            assert!(
                self.has_role("primary"),
                "the primary gave up: {}",
                process.log()
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Runs an SQL statement on this node's PostgreSQL, and returns its output.
    fn sql(&self, statement: &str) -> String {
        let output = Command::new(postgres_bin_folder().join("psql"))
            .args(["--host=127.0.0.1", "--username=postgres", "-At"])
            .arg(format!("--port={}", self.postgres_port))
            .args(["-v", "ON_ERROR_STOP=1", "-c", statement, "postgres"])
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{statement}: {errors}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }
}

/// Debian's program folder of the newest PostgreSQL.
fn postgres_bin_folder() -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql")
        .expect("PostgreSQL is missing: install the Debian package postgresql");
    versions
        .map(|version| version.unwrap().path().join("bin"))
        .max()
        .unwrap()
}

/// Starts the node `a`, and once that is the primary, `b` as its replica.
fn start_primary_and_replica(cluster: &Cluster, python_bin: &Path) -> [(Node, Process); 2] {
    [("a", "primary"), ("b", "replica")].map(|(name, role)| {
        let node = Node::new(cluster, name);
        let process = node.start(python_bin);
        node.wait_for_role(role);
        (node, process)
    })
}

#[test]
#[ignore = "minutes, and needs PostgreSQL: make full SHARD=applications"]
fn patroni_fails_over_only_when_primary_dies() {
    let (user, password, prefix) = ("patroni", "secret", "/service/");
    let mut cluster = Cluster::start(user, password, prefix);
    let python_bin = python_bin_folder();
    let [(a, mut process_a), (b, _process_b)] = start_primary_and_replica(&cluster, &python_bin);
    a.sql("CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1)");

    // Kill Cairn's leader, and keep it down for longer than the primary's TTL. Patroni must not fail over.
    let leader = cluster.leader();
    cluster.servers[leader].kill();
    a.assert_stays_primary(&process_a);
    a.sql("INSERT INTO orders VALUES (2)");
    cluster.servers[leader].restart();

    // Once the replica has both rows, kill the primary. The replica must take over.
    wait_for("orders on the replica", "2".to_owned(), || {
        b.sql("SELECT count(*) FROM orders")
    });
    process_a.kill();
    b.wait_for_role("primary");
    // Patroni reports the role as soon as it holds the lock. PostgreSQL is promoted a moment later.
    wait_for("the end of recovery", "f".to_owned(), || {
        b.sql("SELECT pg_is_in_recovery()")
    });
    b.sql("INSERT INTO orders VALUES (3)");
    // The old primary returns as a replica.
    let _restarted_a = a.start(&python_bin);
    a.wait_for_role("replica");
    wait_for("orders on the old primary", "3".to_owned(), || {
        a.sql("SELECT count(*) FROM orders")
    });
}

#[test]
#[ignore = "a minute, and needs PostgreSQL: make full SHARD=applications"]
fn patroni_keeps_its_primary_across_a_cutover() {
    let (user, password, prefix) = ("patroni", "secret", "/service/");
    let mut cluster = Cluster::start_as(Kind::Etcd35, user, password, prefix);
    let python_bin = python_bin_folder();
    let [(a, mut process_a), (b, _process_b)] = start_primary_and_replica(&cluster, &python_bin);
    // A demotion restarts PostgreSQL.
    let started_at = || a.sql("SELECT pg_postmaster_start_time()");
    let before = started_at();

    println!("{}", cluster.migrate());
    a.assert_stays_primary(&process_a);
    assert_eq!(started_at(), before, "{}", process_a.log());

    // The replica has followed the lock into the new cluster.
    process_a.kill();
    b.wait_for_role("primary");
}
