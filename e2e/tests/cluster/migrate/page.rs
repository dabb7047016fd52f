//! Runs the commands of `docs/server/live-migration.md`. Loopback addresses stand in for the machines, and kills for
//! the script that stops their services.

use std::{fs, path::Path, process::Command};

use e2e::{
    Kind, Process, free_port, pages,
    process::{page, wait_for_page},
    program, programs_folder,
};

use super::wait_until;

const PAGE: &str = "docs/server/live-migration.md";
const READY: &str = "ready to serve client requests";
const MEMBERS: [u8; 3] = [1, 2, 3];

struct Machines<'a> {
    folder: &'a Path,
    /// The documented ports, each with the one that replaces it.
    ports: [(&'static str, u16); 3],
}

impl Machines<'_> {
    /// Replaces the documented addresses, ports and folders with local ones.
    fn localize(&self, text: &str) -> String {
        // Split at the colons, so that no replacement can match the digits of another's new port.
        let local_port =
            |piece: &str| match self.ports.iter().find(|(port, _)| piece.starts_with(port)) {
                Some((port, local)) => piece.replacen(port, &local.to_string(), 1),
                None => piece.to_owned(),
            };
        let pieces: Vec<String> = text.split(':').map(local_port).collect();
        let text = pieces.join(":").replace("10.0.0.", "127.0.1.");
        text.replace("/var/lib", &self.folder.display().to_string())
    }

    fn try_run(&self, script: &str) -> Result<String, String> {
        let script = self.localize(&(pages::block(PAGE, "sh", "export ETCDCTL_") + script));
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &script])
            .current_dir(self.folder)
            .env_clear();
        shell.env(
            "PATH",
            format!("{}:/usr/bin:/bin", programs_folder().display()),
        );
        let output = shell.output().unwrap();
        if output.status.success() {
            Ok(String::from_utf8(output.stdout).unwrap())
        } else {
            Err(format!("{script}\n{output:?}"))
        }
    }

    fn run_documented(&self, text: &str) -> String {
        self.try_run(&pages::block(PAGE, "sh", text)).unwrap()
    }

    /// Starts the three members of etcd, each on its folder `data` or a new one.
    fn start_etcd(&self, data: &str) -> Vec<Process> {
        let start = |number| {
            let flags = self.localize(&format!(
                "--name=m{number} --data-dir=/var/lib/etcd/{data}{number} \
                 --listen-client-urls=http://10.0.0.{number}:2379 --advertise-client-urls=http://10.0.0.{number}:2379 \
                 --listen-peer-urls=http://10.0.0.{number}:2380 --initial-advertise-peer-urls=http://10.0.0.{number}:2380 \
                 --initial-cluster=m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380"
            ));
            let log = self.folder.join(format!("{data}{number}.log"));
            Process::spawn(
                Command::new(program(Kind::Etcd35)),
                &log,
                &Vec::from_iter(flags.split(' ')),
                &[],
            )
        };
        let mut members = Vec::from(MEMBERS.map(start));
        members.iter_mut().for_each(|member| member.wait_for(READY));
        members
    }

    /// Starts a follower with the documented file, and returns it with its metrics port.
    fn start_follower(&self, number: u8) -> (Process, u16) {
        let own_line = |line: &str| match line.split_once(':') {
            Some(("initial-cluster" | "cairn-follow", _)) => format!("{line}\n"),
            _ => format!("{}\n", as_member(line, number)),
        };
        let config: String = pages::yaml(PAGE, "cairn-follow")
            .lines()
            .map(own_line)
            .collect();
        let metrics_port = free_port();
        let config = format!(
            "{}listen-metrics-urls: http://127.0.0.1:{metrics_port}\n",
            self.localize(&config)
        );
        let file = self.folder.join(format!("m{number}.yaml"));
        fs::write(&file, config).unwrap();
        let arguments = ["--config-file", file.to_str().unwrap()];
        (
            Process::cairn(&file.with_extension("log"), &arguments, &[]),
            metrics_port,
        )
    }
}

/// Changes the name and the address of the first member to those of another.
fn as_member(line: &str, number: u8) -> String {
    line.replace("m1", &format!("m{number}"))
        .replace("10.0.0.1", &format!("10.0.0.{number}"))
}

#[test]
fn documented_migration_moves_there_and_back() {
    let folder = tempfile::tempdir().unwrap();
    let machines = Machines {
        folder: folder.path(),
        ports: ["2379", "2380", "2390"].map(|port| (port, free_port())),
    };
    let old = machines.start_etcd("old");
    machines.try_run("cairn put first etcd").unwrap();
    let from_readme = pages::command("README.md", "migrate check").replace("127.0.0.1", "10.0.0.1");
    machines
        .try_run(&format!("unset ETCDCTL_ENDPOINTS\n{from_readme}"))
        .unwrap();
    assert!(
        machines
            .run_documented("migrate check")
            .contains("can be migrated")
    );

    let followers = MEMBERS.map(|number| machines.start_follower(number));
    let status = pages::block(PAGE, "sh", "migrate status");
    wait_until("the followers", || {
        machines
            .try_run(&status)
            .is_ok_and(|table| !table.contains(" -"))
    });
    let (_, metrics_port) = followers[0];
    wait_for_page(metrics_port, "/livez", 200, "ok");
    wait_for_page(metrics_port, "/readyz", 503, "until the cut-over");
    let (_, metrics) = page(metrics_port, "/metrics").unwrap();
    for name in pages::page(PAGE)
        .split('`')
        .filter(|word| word.starts_with("cairn_migration_"))
    {
        assert!(metrics.contains(&format!("\n{name} ")), "{name}");
    }
    assert!(
        machines
            .run_documented("migrate abort")
            .contains("accepts writes")
    );

    let kills = old
        .iter()
        .map(|member| format!("kill -s KILL {}\n", member.pid()));
    fs::write(
        folder.path().join("stop-etcd.sh"),
        kills.collect::<String>(),
    )
    .unwrap();
    assert!(
        machines
            .run_documented("migrate cutover")
            .contains("Cairn serves at")
    );
    wait_for_page(metrics_port, "/readyz", 200, "ok");
    machines.try_run("cairn put second cairn").unwrap();

    machines.run_documented("migrate back");
    drop(followers);
    let restore = pages::block(PAGE, "sh", "snapshot restore");
    let (own_flags, cluster_flag) = restore.split_at(restore.find("--initial-cluster").unwrap());
    for number in MEMBERS {
        let own_flags =
            as_member(own_flags, number).replace("returned", &format!("returned{number}"));
        machines.try_run(&(own_flags + cluster_flag)).unwrap();
    }
    let _returned = machines.start_etcd("returned");
    let keys = machines
        .try_run("cairn put third etcd; cairn get '' --prefix")
        .unwrap();
    assert_eq!(keys, "OK\nfirst\netcd\nsecond\ncairn\nthird\netcd\n");
}
