//! A primary and its standby as real processes: the feeds, switchovers under load and with kills, and the loss of a site.

mod feeds;
mod forced;
pub(crate) mod kills;
mod mistakes;
mod switchover;

use std::{path::Path, process::Command, sync::Arc, time::Duration};

use e2e::{
    Etcdctl, Member, Server,
    etcdctl::Outcome,
    load::{Load, Options, Targets},
    programs_folder,
    sites::Site,
    tool,
};
use tokio::time::sleep;

use super::migrate::{assert_fails, wait_until};

/// How long the load runs between two steps. That is enough for a compaction and an expired lease.
const LOAD_PERIOD: Duration = Duration::from_millis(2500);

/// Starts the primary `east` and its standby `west`, which know each other's members.
fn start_pair(
    folder: &Path,
    size: usize,
    flags: &[String],
    adjust: impl Fn(Member) -> Member,
) -> (Site, Site) {
    let (mut east, mut west) = (
        Site::new(folder, "east", size),
        Site::new(folder, "west", size),
    );
    east.launch_with(&[flags, &[west.remote_flag()]].concat(), &adjust);
    east.servers.iter_mut().for_each(Server::wait_ready);
    west.launch_with(
        &[flags, &[east.remote_flag(), "--cairn-standby".to_owned()]].concat(),
        &adjust,
    );
    west.wait_until_following(&east, "journal");
    (east, west)
}

/// Runs etcdctl against the first member of a site. It does not retry for long.
fn etcdctl(site: &Site, arguments: &str) -> Outcome {
    let mut arguments: Vec<&str> = arguments.split(' ').collect();
    arguments.extend(site.client_flags.iter().map(String::as_str));
    Etcdctl::new(&tool("etcdctl"), &site.urls[0]).run(&arguments)
}

/// The value of a key, by a serializable read.
fn read(site: &Site, key: &str) -> String {
    site.run_ok(&format!("get {key} --consistency=s --print-value-only"))
        .trim()
        .to_owned()
}

fn cluster_id(site: &Site) -> String {
    site.statuses()[0]["clusterId"].as_str().unwrap().to_owned()
}

/// Runs a command of the manual, in which `$EAST` and `$WEST` are the endpoints of the sites.
fn run_documented(command: &str, east: &Site, west: &Site) -> Outcome {
    let mut shell = Command::new("sh");
    shell.args(["-ec", command]).env_clear();
    shell.env(
        "PATH",
        format!("{}:/usr/bin:/bin", programs_folder().display()),
    );
    let output = shell
        .env("EAST", east.endpoints())
        .env("WEST", west.endpoints())
        .output()
        .unwrap();
    output.into()
}

/// A load whose clients have the endpoints of both sites.
struct LoadOnBoth {
    load: Load,
    targets: Arc<Targets>,
}

impl LoadOnBoth {
    async fn start(primary: &Site, standby: &Site) -> Self {
        let targets = Arc::new(Targets::default());
        targets.set(primary.servers[0].url(), &primary.servers[0]);
        let load = Load::start(Arc::clone(&targets), Options::default()).await;
        let both = Self { load, targets };
        both.continue_on(primary, standby).await;
        both
    }

    /// Waits until the standby follows, and lets the load run for a while. Members may have restarted.
    async fn continue_on(&self, primary: &Site, standby: &Site) {
        for server in primary.servers.iter().chain(&standby.servers) {
            self.targets.set(server.url(), server);
        }
        standby.wait_until_following(primary, "journal");
        let revision = primary.wait_until_primary()["revision"].as_i64();
        sleep(LOAD_PERIOD).await;
        standby.wait_for_all(|status| status["revision"].as_i64() > revision);
    }
}
