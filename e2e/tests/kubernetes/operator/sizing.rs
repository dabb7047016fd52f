//! An `EtcdCluster` under the load of a large Kubernetes: for a long time, and with much more data than memory.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use e2e::{
    k8s::{Kubernetes, Layout},
    process::{Memory, command_lines, signal},
    setting, tool,
};
use serde_json::{Value, json};

use crate::kubernetes::operator::{Fixture, NS, cluster_yaml, load::write_secret_files, text};

/// Timeout for a step that copies all data.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Memory and disk are level if their peaks in the last quarter of a run are at most this multiple of the earlier ones.
const MAX_GROWTH: f64 = 1.25;
/// `kubeload` stores one GB for this many nodes, about half of it as history.
const NODES_PER_GIGABYTE: u64 = 1650;

#[test]
#[ignore = "twenty minutes: make full SHARD=operator-long"]
fn loaded_cluster_stays_level_through_faults_and_is_restored() {
    let (nodes, minutes) = (setting("CAIRN_NODES", 500), setting("CAIRN_MINUTES", 15));
    let fixture = Fixture::start();
    fixture.create_sized_cluster(3, nodes.div_ceil(1000));
    fixture.turn_backups_on();
    let mut load = fixture.fill(nodes, &format!("--length={minutes}m"));

    let (k8s, pki) = (&fixture.k8s, fixture.work_dir.path());
    let began = Instant::now();
    writeln!(load.child.stdin.as_mut().unwrap()).unwrap();
    let samples = thread::scope(|scope| {
        // It is dropped also if a step fails, which ends the thread.
        let (running, ended) = mpsc::channel();
        let sampler = scope.spawn(move || sample_members(k8s, pki, began, &ended));
        let steps: [(&str, &dyn Fn()); 5] = [
            // It takes ten minutes, so in a short run the other steps fall into it.
            ("CA rotation", &|| {
                fixture.annotate("db", "cairn.dev/rotate-ca=now");
                fixture.wait_for_rotation(true);
            }),
            ("kill of a follower", &|| {
                fixture.kill(&fixture.any_follower("db"))
            }),
            ("kill of the leader", &|| fixture.kill(&fixture.leader())),
            ("replacement", &|| fixture.replace(&fixture.leader())),
            ("defragmentation", &|| fixture.defragment()),
        ];
        // All steps begin before the last quarter, whose peaks are compared with theirs.
        for ((name, step), eighth) in steps.into_iter().zip(1..) {
            let due = Duration::from_secs(minutes * 60 * eighth / 8);
            thread::sleep(due.saturating_sub(began.elapsed()));
            println!("step {} \"{name}\"", began.elapsed().as_secs());
            timed(name, step);
        }
        fixture.wait_for_rotation(false);

        // The generator has verified each object, and each watcher has received each write once.
        let mut figures: Value = serde_json::from_str(&load.read_line()).unwrap();
        figures["max_millis_by_second"].take();
        println!("{nodes} nodes: {figures}");
        assert_eq!(figures["is_overloaded"], false);
        drop(running);
        sampler.join().unwrap()
    });

    let (earlier, last_quarter) = samples.split_at(samples.len() * 3 / 4);
    for (index, what) in ["memory", "disk"].into_iter().enumerate() {
        let peak = |samples: &[[f64; 2]]| {
            samples
                .iter()
                .map(|sample| sample[index])
                .fold(0.0, f64::max)
        };
        let (before, after) = (peak(earlier), peak(last_quarter));
        assert!(
            0.0 < after && after <= before * MAX_GROWTH,
            "{what} grew from {before} to {after} MiB"
        );
    }
    fixture.assert_no_member_ran_out_of_memory();
    fixture.restore_and_compare();
}

#[test]
#[ignore = "ten minutes: make full SHARD=operator-large"]
fn member_with_little_memory_carries_large_store() {
    let gigabytes = setting("CAIRN_GIGABYTES", 2);
    let fixture = Fixture::start();
    fixture.create_sized_cluster(1, gigabytes * 2);
    // The generator only fills the store. The leases of its events expire during all later steps.
    timed("filling", || {
        drop(fixture.fill(gigabytes * NODES_PER_GIGABYTE, "--length=0"))
    });
    let [filled, revision] = fixture.size_and_revision();
    assert!(filled > gigabytes * 900_000_000, "{filled}");

    let writer = fixture.start_writer("db");
    timed("start after a kill", || fixture.kill(&fixture.leader()));
    timed("compaction", || {
        // This takes longer than other commands may.
        let flags = fixture.prepare_etcdctl_flags("db").join(" ");
        fixture.shell(&format!(
            "etcdctl {flags} --command-timeout=1h compact --physical {revision}"
        ));
    });
    let [compacted, _] = fixture.size_and_revision();
    println!("{filled} bytes, and {compacted} without history");
    assert!(compacted < filled * 6 / 10);

    timed("backup", || fixture.turn_backups_on());
    fixture.assert_no_member_ran_out_of_memory();
    timed("replacement", || fixture.replace(&fixture.leader()));
    fixture.assert_no_member_ran_out_of_memory();
    writer.stop_and_verify();
}

fn timed(what: &str, step: impl FnOnce()) {
    let began = Instant::now();
    step();
    println!("{what} took {:.0} s", began.elapsed().as_secs_f64());
}

/// The process of the load generator, which is killed on drop.
struct Kubeload {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Kubeload {
    fn read_line(&mut self) -> String {
        let line = (&mut self.output).lines().next();
        line.expect("kubeload has failed; its error is above")
            .unwrap()
    }
}

impl Drop for Kubeload {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Fixture {
    /// Each member has 1 GiB of memory.
    fn create_sized_cluster(&self, replicas: i64, quota_gib: u64) {
        self.install_operator();
        // Nothing enforces the size of a volume here, but the operator reads it.
        let size = json!({"spec": {"capacity": {"storage": "1Ti"}}}).to_string();
        let volumes = self
            .k8s
            .kubectl_ok(&["get", "pv", "--output=name"])
            .unwrap();
        let patch = ["patch", "--patch", &size]
            .into_iter()
            .chain(volumes.lines());
        self.k8s.kubectl_ok(&patch.collect::<Vec<_>>()).unwrap();

        let spec = json!({
            "replicas": replicas,
            // The generator names the revisions that it compacts.
            "repair": {"earlyCompaction": false},
            "etcd": {"quotaBackendBytes": format!("{quota_gib}Gi")},
            "storage": {"size": format!("{}Gi", quota_gib * 4 + 1), "retain": {"onReplace": "0s"}},
            "pod": {"antiAffinity": "Preferred", "resources": {"requests": {"cpu": "100m"}, "limits": {"memory": "1Gi"}}},
            "tls": {"client": {"bundleGrace": "1m"}},
        });
        self.try_apply(&cluster_yaml("db", &spec.to_string()))
            .unwrap();
        self.wait_ready_members("db", replicas);
    }

    fn turn_backups_on(&self) {
        self.patch(
            "db",
            r#"{"spec": {"backup": {"volume": {"size": "100Gi"}}}}"#,
        );
        self.wait_status("db", "a base backup", COPY_TIMEOUT, |status| {
            status["backup"]["lastBase"].is_string()
        });
    }

    fn start_kubeload(&self, flags: &[&str]) -> Kubeload {
        let pki = self.work_dir.path();
        write_secret_files(&self.client_secret("db").unwrap(), pki);
        // The generator starts itself again, for which it needs its own entry in /proc.
        let mut child = (self.k8s.user_command(tool("kubeload")))
            .arg(format!("--endpoints=db-client.{NS}.svc:2379"))
            .arg(format!("--pki={}", pki.display()))
            .arg("--faults")
            .args(flags)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Kubeload { child, output }
    }

    fn fill(&self, nodes: u64, length_flag: &str) -> Kubeload {
        let mut load = self.start_kubeload(&[&format!("--nodes={nodes}"), length_flag]);
        assert_eq!(load.read_line(), "filled");
        load
    }

    fn leader(&self) -> String {
        text(&self.status("db")["leader"])
    }

    /// The bytes in use, and the revision.
    fn size_and_revision(&self) -> [u64; 2] {
        let status = self.etcdctl("db", &["endpoint", "status", "--write-out=json"]);
        let status = &serde_json::from_str::<Value>(&status).unwrap()[0]["Status"];
        [&status["dbSizeInUse"], &status["header"]["revision"]]
            .map(|number| number.as_u64().unwrap())
    }

    /// Returns when the member's new process is ready.
    fn kill(&self, member: &str) {
        let container =
            || self.pods("db")[&format!("{member}-0")]["status"]["containerStatuses"][0].clone();
        let restarts = container()["restartCount"].clone();
        signal(member_processes(&self.k8s)[member], "KILL");
        let is_back = || {
            let container = container();
            Ok((container["restartCount"] != restarts && container["ready"] == true).then_some(()))
        };
        self.k8s
            .wait_for("the member to return", COPY_TIMEOUT, is_back)
            .unwrap();
        self.wait_condition("db", "Ready", "True");
    }

    fn replace(&self, member: &str) {
        self.annotate("db", &format!("cairn.dev/replace={member}"));
        self.wait_status("db", "another member", COPY_TIMEOUT, |status| {
            let members = status["members"].as_array().unwrap();
            members.iter().all(|listed| listed["name"] != member)
        });
        self.wait_condition("db", "Ready", "True");
    }

    fn defragment(&self) {
        self.annotate("db", "cairn.dev/defragment=now");
        self.wait_status("db", "a defragmentation", COPY_TIMEOUT, |status| {
            status["defrag"]["history"][0].is_object()
        });
        let run = &self.status("db")["defrag"]["history"][0];
        assert!(run["message"].is_null(), "{run}");
    }

    fn wait_for_rotation(&self, is_running: bool) {
        self.wait_status("db", "a CA rotation", COPY_TIMEOUT, |status| {
            let sides = ["clientCA", "peerCA"].map(|side| &status["tls"][side]["rotation"]);
            sides.iter().any(|step| step.is_string()) == is_running
        });
    }

    fn assert_no_member_ran_out_of_memory(&self) {
        for pod in self.pods("db").values() {
            let container = &pod["status"]["containerStatuses"][0];
            assert!(!container.to_string().contains("OOMKilled"), "{container}");
        }
    }

    /// Restores from the first base backup and the log of the whole run.
    fn restore_and_compare(&self) {
        let digest = || self.start_kubeload(&["--digest"]).read_line();
        let before = digest();
        let [_, revision] = self.size_and_revision();
        let old_id = self.status("db")["clusterID"].clone();
        let spec = format!("{{cluster: db, to: {{revision: {revision}}}, skipSafetyBackup: true}}");
        let restore = cluster_yaml("end", &spec).replace("EtcdCluster", "EtcdRestore");
        timed("restore", || {
            self.try_apply(&restore).unwrap();
            self.wait_status("db", "a restore", COPY_TIMEOUT, |status| {
                let restore = self
                    .k8s
                    .get(&["etcdrestore", "end", "--namespace", NS])
                    .unwrap();
                assert_ne!(restore["status"]["phase"], "Failed", "{restore}");
                restore["status"]["phase"] == "Completed" && status["clusterID"] != old_id
            });
        });
        assert_eq!(digest(), before);
        println!("the restore equals the store: {before}");
    }
}

/// The process of each running member. Other instances on this machine have members of the same names.
fn member_processes(k8s: &Kubernetes) -> BTreeMap<String, u32> {
    let group = Layout::new(k8s.folder())
        .unwrap()
        .instance()
        .unwrap()
        .cgroup();
    let members = command_lines().filter_map(|(pid, arguments)| {
        let name = arguments
            .iter()
            .find_map(|argument| argument.strip_prefix("--name="))?;
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        (name.starts_with("db-") && groups.contains(&group)).then(|| (name.to_owned(), pid))
    });
    members.collect()
}

/// Prints and returns the anonymous memory and the disk use of each member in MiB, until `ended` is disconnected. Also
/// updates the generator's certificates, as a kubelet would.
fn sample_members(
    k8s: &Kubernetes,
    pki: &Path,
    began: Instant,
    ended: &Receiver<()>,
) -> Vec<[f64; 2]> {
    let mut samples = Vec::new();
    while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let secret = k8s.get(&["secret", "db-client-tls", "--namespace", NS]);
        write_secret_files(&secret.unwrap(), pki);

        for (member, pid) in member_processes(k8s) {
            let volume = format!("/proc/{pid}/root/var/lib/cairn");
            // `du` fails if a file is deleted meanwhile, but still prints the sum.
            let du = Command::new("du").args(["-sm", &volume]).output().unwrap();
            let du = String::from_utf8(du.stdout).unwrap();
            let disk = du
                .split('\t')
                .next()
                .and_then(|sum| sum.parse::<f64>().ok());
            if let Some((bytes, disk)) = Memory::of(pid).anonymous().zip(disk) {
                let memory = (bytes >> 20) as f64;
                println!(
                    "sample {} {member} {memory} {disk}",
                    began.elapsed().as_secs()
                );
                samples.push([memory, disk]);
            }
        }
    }
    samples
}
