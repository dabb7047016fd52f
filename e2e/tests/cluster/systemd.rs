//! Runs the commands of `docs/server/systemd.md`. Loopback addresses and folders stand in for the machines. Instead of
//! systemd, the test runs the `ExecStart` line of the Debian package's unit.

use std::{
    collections::BTreeMap,
    fs,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use e2e::{Process, free_port, pages, programs_folder};
use tempfile::TempDir;

const PAGE: &str = "docs/server/systemd.md";
const UNIT: &str = "server/debian/cairn.service";
/// How long a script is retried. Membership changes are refused while a learner catches up, and shortly after a start
/// or an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The shell block of the documentation page that contains `text`.
fn documented_script(text: &str) -> String {
    pages::block(PAGE, "sh", text)
}

/// Stands in for the administrator's machine and the members' machines.
struct Machines {
    /// The running services, by member name. This field comes first, so that they stop before the folder is deleted.
    services: BTreeMap<String, Process>,
    folder: TempDir,
    client_port: u16,
    peer_port: u16,
}

impl Machines {
    fn new() -> Self {
        Self {
            services: BTreeMap::new(),
            folder: tempfile::tempdir().unwrap(),
            client_port: free_port(),
            peer_port: free_port(),
        }
    }

    /// Replaces the documented addresses, ports and system folders with local ones. The folders contain `$name`, which
    /// the shell or the caller replaces with a member's name.
    fn with_local_addresses(&self, text: &str) -> String {
        let machine = format!("{}/machines/$name", self.folder.path().display());
        text.replace("10.0.0.", "127.0.1.")
            // Use a placeholder, so that neither replacement can match the digits of the other's new port.
            .replace(":2380", ":PEER_PORT")
            .replace(":2379", &format!(":{}", self.client_port))
            .replace("PEER_PORT", &self.peer_port.to_string())
            .replace("/etc/cairn", &format!("{machine}/etc"))
            .replace("/var/lib/cairn", &format!("{machine}/data"))
            // Members check a peer's source address against its certificate, and on loopback that is 127.0.0.1.
            .replace("subjectAltName=", "subjectAltName=IP:127.0.0.1,")
    }

    /// Runs a script with the documented `ETCDCTL_` variables until it succeeds. Returns its output.
    fn run(&self, script: &str) -> String {
        let script = self.with_local_addresses(&(documented_script("export ETCDCTL_") + script));
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &script])
            .current_dir(&self.folder)
            .env_clear()
            .env(
                "PATH",
                format!("{}:/usr/bin:/bin", programs_folder().display()),
            );

        let began = Instant::now();
        loop {
            let output = shell.output().unwrap();
            if output.status.success() {
                return String::from_utf8(output.stdout).unwrap();
            }
            assert!(began.elapsed() < RETRY_TIMEOUT, "{script}\n{output:?}");
            thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Installs the files of a member and starts its service.
    fn start_service(&mut self, name: &str) {
        // Run the documented install command for m1 with this name and without sudo. Skip the systemctl command.
        let commands = documented_script("systemctl enable --now cairn");
        let (install, _systemctl) = commands.split_once('\n').unwrap();
        let install = install
            .replace("sudo install -g cairn", "install")
            .replace("m1/", "$name/");
        self.run(&format!("name={name}; mkdir -p /etc/cairn; {install}"));

        // Start Cairn with the arguments of the unit's `ExecStart` line.
        let unit = self
            .with_local_addresses(&pages::page(UNIT))
            .replace("$name", name);
        let arguments: Vec<&str> = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart=/usr/bin/cairn "))
            .unwrap()
            .split(' ')
            .collect();
        let log = self.folder.path().join(format!("{name}.log"));
        self.services
            .insert(name.to_owned(), Process::cairn(&log, &arguments, &[]));
    }

    fn wait_for_services(&mut self) {
        for service in self.services.values_mut() {
            service.wait_for("ready to serve client requests");
        }
    }

    /// The ID of a member: the first column of its line in `cairn member list`.
    fn member_id(&self, name: &str) -> String {
        self.run("cairn member list")
            .lines()
            .find(|line| line.contains(&format!(", {name}, ")))
            .and_then(|line| line.split(',').next())
            .unwrap()
            .to_owned()
    }

    /// Follows the documented steps to add the member `m4`, with another name and address.
    fn add_member(&mut self, name: &str, address: &str) {
        self.run(
            &documented_script("member add")
                .replace("m4", name)
                .replace("10.0.0.4", address),
        );
        self.start_service(name);
        self.wait_for_services();
        self.run(&documented_script("member promote").replace("ID", &self.member_id(name)));
    }
}

#[test]
fn documented_cluster_starts_grows_and_replaces_member() {
    let mut machines = Machines::new();
    // Run the scripts for the root certificates and for the three members' files. Then start them and write a key.
    machines.run(&documented_script("/CN=root"));
    let member_script = machines.with_local_addresses(&documented_script("cairn.yaml"));
    fs::write(machines.folder.path().join("member.sh"), member_script).unwrap();
    machines.run(&documented_script("for n in 1 2 3"));

    for name in ["m1", "m2", "m3"] {
        machines.start_service(name);
    }
    machines.wait_for_services();
    assert!(
        machines
            .run(&documented_script("cairn put"))
            .starts_with("OK\n")
    );

    machines.add_member("m4", "10.0.0.4");

    // Replace m3 with m5. Dropping its service kills m3.
    machines.services.remove("m3");
    machines.run(&documented_script("member remove").replace("ID", &machines.member_id("m3")));
    machines.add_member("m5", "10.0.0.5");

    // Four voters remain: the last column of the list says whether a member is a learner.
    machines.run(&documented_script("endpoint health"));
    machines.run(&documented_script("alarm disarm"));
    let members = machines.run("cairn member list");
    assert_eq!(members.matches(", false\n").count(), 4, "{members}");
    assert!(!members.contains(", m3, "), "{members}");
    let value = machines.run("ETCDCTL_ENDPOINTS=https://10.0.0.5:2379 cairn get greeting");
    assert_eq!(value, "greeting\nhello\n");
}
