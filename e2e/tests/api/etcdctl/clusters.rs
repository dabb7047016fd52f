//! Commands that involve several members.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use e2e::{Etcdctl, Kind, Member, Server, etcdctl::Outcome, etcdctl::assert_success, tool};

/// The timeout of every wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The column of `endpoint status` that says whether a member is the leader.
const IS_LEADER_COLUMN: usize = 8;

/// How etcdctl addresses one member.
#[derive(Clone)]
struct Endpoint {
    id: String,
    url: String,
}

/// A cluster of three members, with an etcdctl for all of them.
struct Cluster {
    _folder: tempfile::TempDir,
    _servers: Vec<Server>,
    etcdctl_binary: PathBuf,
    etcdctl: Etcdctl,
    /// The ID, client URL and peer URL of each member, in the order of the IDs.
    members: Vec<[String; 3]>,
}

impl Cluster {
    fn start(kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let members = ["a", "b", "c"].map(|name| Member::new(kind, name));
        let servers = Server::start_cluster(folder.path(), &members);
        let urls: Vec<&str> = servers.iter().map(Server::url).collect();
        let etcdctl_binary = tool("etcdctl");
        let etcdctl = Etcdctl::new(&etcdctl_binary, &urls.join(","));

        // Wait until all members have published their client URLs.
        let began = Instant::now();
        let members = loop {
            let list = assert_success(etcdctl.run(&["member", "list"]));
            let members: Vec<[String; 3]> = list
                .lines()
                .map(|line| line.split(", ").map(str::to_owned).collect())
                .filter_map(|columns: Vec<String>| {
                    // The columns are ID, status, name, peer URL, client URL and whether it is a learner.
                    let [id, _, _, peer, client, _] = <[String; 6]>::try_from(columns).ok()?;
                    client.starts_with("http").then_some([id, client, peer])
                })
                .collect();
            if members.len() == 3 {
                break members;
            }
            assert!(began.elapsed() < TIMEOUT, "{list}");
        };

        Self {
            _folder: folder,
            _servers: servers,
            etcdctl_binary,
            etcdctl,
            members,
        }
    }

    /// The output of a command, with placeholders for this cluster's IDs and URLs, and with its lines sorted.
    fn run_masked(&self, arguments: &[&str]) -> Outcome {
        self.mask(&self.etcdctl.run(arguments))
    }

    /// Replaces this cluster's URLs and member IDs (hex and decimal) with placeholders, and sorts the lines.
    fn mask(&self, outcome: &Outcome) -> Outcome {
        let replace_ids_and_urls = |text: &str| {
            let mut text = text.to_owned();
            for [id, client, peer] in &self.members {
                text = text.replace(client, "CLIENT").replace(peer, "PEER");
                text = text.replace(id, "MEMBER");
                let decimal = u64::from_str_radix(id, 16).unwrap().to_string();
                text = text.replace(&decimal, "MEMBER");
            }
            text
        };

        let with_placeholders = Outcome {
            code: outcome.code,
            output: replace_ids_and_urls(&outcome.output),
            errors: replace_ids_and_urls(&outcome.errors),
        };
        // Also mask sizes, times and raft's counters.
        let masked = self.etcdctl.masked(&with_placeholders);

        let sorted = |text: &str| {
            let mut lines: Vec<&str> = text.lines().collect();
            lines.sort_unstable();
            lines.join("\n")
        };
        Outcome {
            code: masked.code,
            output: sorted(&masked.output),
            errors: sorted(&masked.errors),
        }
    }

    /// Waits until the cluster has a leader. Returns the leader and one follower.
    fn leader_and_follower(&self) -> (Endpoint, Endpoint) {
        let began = Instant::now();
        loop {
            let status = assert_success(self.etcdctl.run(&["endpoint", "status"]));
            let (leaders, followers): (Vec<&str>, Vec<&str>) = status
                .lines()
                .partition(|line| line.split(", ").nth(IS_LEADER_COLUMN) == Some("true"));
            let endpoint = |line: &str| {
                // A status line begins with the URL and the ID.
                let columns: Vec<&str> = line.split(", ").collect();
                Endpoint {
                    id: columns[1].to_owned(),
                    url: columns[0].to_owned(),
                }
            };
            if let ([leader], [follower, _]) = (&leaders[..], &followers[..]) {
                return (endpoint(leader), endpoint(follower));
            }
            assert!(began.elapsed() < TIMEOUT, "{status}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Runs a command against a single member. Returns its output with placeholders for IDs and URLs.
    fn run_masked_at(&self, url: &str, arguments: &[&str]) -> Outcome {
        self.mask(&Etcdctl::new(&self.etcdctl_binary, url).run(arguments))
    }
}

#[test]
fn three_member_output_matches_etcd() {
    let clusters = [Kind::Cairn, Kind::Etcd].map(Cluster::start);
    let compare = |what: &str, run_masked: &dyn Fn(&Cluster) -> Outcome| {
        let [cairn, etcd] = clusters.each_ref().map(run_masked);
        assert_eq!(cairn, etcd, "{what}: cairn left, etcd right");
        cairn
    };

    // Only the default format is compared: it has one line for each member, so sorting hides the order of the IDs.
    for arguments in [
        &["put", "k", "v"][..],
        &["member", "list"],
        &["endpoint", "health"],
        &["endpoint", "hashkv"],
        &["endpoint", "hashkv", "--cluster"],
        &["alarm", "list"],
        &["defrag", "--cluster"],
        &["defrag"],
    ] {
        compare(&format!("{arguments:?}"), &|cluster| {
            cluster.run_masked(arguments)
        });
    }

    let health = compare("health of all", &|cluster| {
        cluster.run_masked(&["endpoint", "health", "--cluster"])
    });
    assert_eq!(health.output.lines().count(), 3, "{health:?}");

    // Remember each cluster's leader and follower from before any leadership transfer.
    let endpoints_by_cluster = clusters.each_ref().map(Cluster::leader_and_follower);
    let initial_leader_and_follower = |cluster: &Cluster| {
        let is_cairn = std::ptr::eq(cluster, &clusters[0]);
        let index = if is_cairn { 0 } else { 1 };
        endpoints_by_cluster[index].clone()
    };

    // Only the leader accepts `move-leader`.
    let at_follower = compare("move-leader sent to a follower", &|cluster| {
        let (_, follower) = initial_leader_and_follower(cluster);
        cluster.run_masked_at(&follower.url, &["move-leader", &follower.id])
    });
    assert!(
        at_follower.errors.contains("no leader endpoint"),
        "{at_follower:?}"
    );

    compare("move-leader to the leader itself", &|cluster| {
        let (leader, _) = initial_leader_and_follower(cluster);
        cluster.run_masked_at(&leader.url, &["move-leader", &leader.id])
    });

    let moved = compare("move-leader to a follower", &|cluster| {
        let (leader, follower) = initial_leader_and_follower(cluster);
        cluster.run_masked_at(&leader.url, &["move-leader", &follower.id])
    });
    assert_eq!(moved.code, 0, "{moved:?}");
    for cluster in &clusters {
        let (_, former_follower) = initial_leader_and_follower(cluster);
        let (new_leader, _) = cluster.leader_and_follower();
        assert_eq!(new_leader.id, former_follower.id);
    }
}
