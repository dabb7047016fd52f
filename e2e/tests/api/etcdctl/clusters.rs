//! Commands that involve several members.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use e2e::{Etcdctl, Kind, Member, Server, etcdctl::Outcome, etcdctl::ok, tool};

/// How long anything may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// The column of `endpoint status` that says whether a member is the leader.
const IS_LEADER_COLUMN: usize = 8;

/// Three members, in the order of their IDs.
struct Cluster {
    _folder: tempfile::TempDir,
    _servers: Vec<Server>,
    binary: PathBuf,
    etcdctl: Etcdctl,
    /// ID, client URL, peer URL.
    members: Vec<[String; 3]>,
}

impl Cluster {
    fn start(kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let members = ["a", "b", "c"].map(|name| Member::new(kind, name));
        let servers = Server::found(folder.path(), &members);
        let urls: Vec<&str> = servers.iter().map(Server::url).collect();
        let binary = tool("etcdctl");
        let etcdctl = Etcdctl::new(&binary, &urls.join(","));

        // Wait until all members have published their client URLs.
        let began = Instant::now();
        let members = loop {
            let list = ok(etcdctl.run(&["member", "list"]));
            let members: Vec<[String; 3]> = list
                .lines()
                .map(|line| line.split(", ").map(str::to_owned).collect())
                .filter_map(|words: Vec<String>| {
                    let [id, _, _, peer, client, _] = <[String; 6]>::try_from(words).ok()?;
                    client.starts_with("http").then_some([id, client, peer])
                })
                .collect();
            if members.len() == 3 {
                break members;
            }
            assert!(began.elapsed() < LIMIT, "{list}");
        };

        Self {
            _folder: folder,
            _servers: servers,
            binary,
            etcdctl,
            members,
        }
    }

    /// The output of a command, with placeholders for this cluster's IDs and URLs, and with its lines sorted.
    fn run_masked(&self, arguments: &[&str]) -> Outcome {
        self.mask(&self.etcdctl.run(arguments))
    }

    fn mask(&self, outcome: &Outcome) -> Outcome {
        let mask = |text: &str| {
            let mut text = text.to_owned();
            for [id, client, peer] in &self.members {
                text = text.replace(client, "CLIENT").replace(peer, "PEER");
                text = text.replace(id, "MEMBER");
                let decimal = u64::from_str_radix(id, 16).unwrap().to_string();
                text = text.replace(&decimal, "MEMBER");
            }
            text
        };

        let masked = Outcome {
            code: outcome.code,
            output: mask(&outcome.output),
            errors: mask(&outcome.errors),
        };
        let masked = self.etcdctl.masked(&masked);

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

    /// ID and client URL of the leader, and those of another.
    fn leader(&self) -> ([String; 2], [String; 2]) {
        let began = Instant::now();
        loop {
            let status = ok(self.etcdctl.run(&["endpoint", "status"]));
            let (leaders, followers): (Vec<&str>, Vec<&str>) = status
                .lines()
                .partition(|line| line.split(", ").nth(IS_LEADER_COLUMN) == Some("true"));
            let id_and_url = |line: &str| {
                let words: Vec<&str> = line.split(", ").collect();
                [words[1].to_owned(), words[0].to_owned()]
            };
            if let ([leader], [other, _]) = (&leaders[..], &followers[..]) {
                return (id_and_url(leader), id_and_url(other));
            }
            assert!(began.elapsed() < LIMIT, "{status}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Runs a command against a single member.
    fn run_masked_at(&self, url: &str, arguments: &[&str]) -> Outcome {
        self.mask(&Etcdctl::new(&self.binary, url).run(arguments))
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

    // In this format each line describes one member. Other formats depend on the order of the IDs.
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

    let leaders = clusters.each_ref().map(Cluster::leader);
    let leader_and_follower = |cluster: &Cluster| {
        let is_first = std::ptr::eq(cluster, &clusters[0]);
        leaders[usize::from(!is_first)].clone()
    };

    let at_follower = compare("asked of a follower", &|cluster| {
        let (_, [id, url]) = leader_and_follower(cluster);
        cluster.run_masked_at(&url, &["move-leader", &id])
    });
    assert!(
        at_follower.errors.contains("no leader endpoint"),
        "{at_follower:?}"
    );

    compare("to itself", &|cluster| {
        let ([id, url], _) = leader_and_follower(cluster);
        cluster.run_masked_at(&url, &["move-leader", &id])
    });

    let moved = compare("to another", &|cluster| {
        let ([_, url], [id, _]) = leader_and_follower(cluster);
        cluster.run_masked_at(&url, &["move-leader", &id])
    });
    assert_eq!(moved.code, 0, "{moved:?}");
    for cluster in &clusters {
        let (_, [id, _]) = leader_and_follower(cluster);
        assert_eq!(cluster.leader().0[0], id);
    }
}
