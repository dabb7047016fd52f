//! `cairn migrate` on real etcd from 3.4 on: with load, with a kill of each party, with clients that keep running, and
//! back. Each new member takes the client URL of an old one, so no client is reconfigured.

mod back;
mod clients;
pub(crate) mod kills;
mod page;
mod refusals;
mod stale;
mod under_load;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use e2e::{
    Authority, CertificateSpec, Etcdctl, KeyFiles, Kind, Member, Server,
    client::{LIMIT, add_voter, endpoint},
    etcdctl::{Outcome, assert_success},
    load::Targets,
    migration::{Migration, endpoints, successors},
    tool,
};
use tempfile::TempDir;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

const ALL_ETCDS: [Kind; 5] = [
    Kind::Etcd34,
    Kind::Etcd3512,
    Kind::Etcd35,
    Kind::Etcd36,
    Kind::Etcd,
];
/// Logins are frequent in these tests.
const CHEAP_PASSWORDS: &str = "--bcrypt-cost=4";
/// The error of a write to a fenced cluster.
const FENCED: &str = "corrupt cluster";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One CA, and one certificate of the user `root` for all servers and clients.
struct Certificates {
    ca: PathBuf,
    pair: KeyFiles,
}

impl Certificates {
    fn new(folder: &Path) -> Self {
        let authority = Authority::new("ca");
        let ca = folder.join("ca.crt");
        fs::write(&ca, authority.pem()).unwrap();
        let spec = CertificateSpec {
            name: "root",
            ..CertificateSpec::default()
        };
        let pair = authority.issue(folder, "root", &spec);
        Self { ca, pair }
    }

    /// The three files as flags with these names, once after each prefix.
    fn flags(&self, prefixes: &[&str], names: [&str; 3]) -> Vec<String> {
        let files = [&self.ca, &self.pair.certificate, &self.pair.key];
        let mut flags = Vec::new();
        for prefix in prefixes {
            let named_files = names.iter().zip(files);
            flags.extend(
                named_files.map(|(name, file)| format!("--{prefix}{name}={}", file.display())),
            );
        }
        flags
    }

    fn client_flags(&self, prefixes: &[&str]) -> Vec<String> {
        self.flags(prefixes, ["cacert", "cert", "key"])
    }

    fn server_flags(&self) -> Vec<String> {
        let mut flags = self.flags(&["", "peer-"], ["trusted-ca-file", "cert-file", "key-file"]);
        flags.extend(["--client-cert-auth", "--peer-client-cert-auth"].map(str::to_owned));
        flags
    }

    fn tls_config(&self) -> ClientTlsConfig {
        let read = |file| fs::read(file).unwrap();
        let identity = Identity::from_pem(read(&self.pair.certificate), read(&self.pair.key));
        ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read(&self.ca)))
            .identity(identity)
    }
}

/// The etcd that a test migrates.
struct Source {
    servers: Vec<Server>,
    certificates: Option<Certificates>,
    /// Whether commands and followers log in as root.
    has_password: bool,
    // Declared last, so that the servers stop before their data is deleted.
    folder: TempDir,
}

impl Source {
    fn start(kind: Kind, members: usize, flags: &[&str]) -> Self {
        let uses_tls = false;
        Self::start_with(kind, members, flags, uses_tls)
    }

    /// Three members with mutual TLS. Authentication is enabled, and the certificate names the user.
    fn start_secured(kind: Kind) -> Self {
        let uses_tls = true;
        let source = Self::start_with(kind, 3, &[], uses_tls);
        source.enable_authentication();
        source
    }

    fn start_with(kind: Kind, members: usize, flags: &[&str], uses_tls: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let certificates = uses_tls.then(|| Certificates::new(folder.path()));
        let member = |number| {
            let member = with_tls(
                Member::new(kind, &format!("old{number}")),
                certificates.as_ref(),
            );
            member.with_flags(
                flags
                    .iter()
                    .chain(&[CHEAP_PASSWORDS])
                    .map(|&flag| flag.to_owned())
                    .collect(),
            )
        };
        let members: Vec<Member> = (0..members).map(member).collect();
        Self {
            servers: Server::start_cluster(folder.path(), &members),
            certificates,
            has_password: false,
            folder,
        }
    }

    /// Three members, of which two were learners.
    async fn start_with_promoted_learners(kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let flags = vec!["--strict-reconfig-check=false".to_owned()];
        let members =
            ["old0", "old1", "old2"].map(|name| Member::new(kind, name).with_flags(flags.clone()));
        let mut servers = Server::start_cluster(folder.path(), &members[..1]);
        for number in 1..members.len() {
            let cluster: Vec<&Member> = members[..=number].iter().collect();
            let (_, server) =
                add_voter(servers[0].url(), &members[number], &cluster, folder.path()).await;
            servers.push(server);
        }
        Self {
            servers,
            certificates: None,
            has_password: false,
            folder,
        }
    }

    /// Creates `root` and `ann`, whose passwords are their names. `ann` may use the prefix `a`.
    fn enable_authentication(&self) {
        for command in [
            "user add root:root",
            "user grant-role root root",
            "user add ann:ann",
            "role add a",
            "role grant-permission a readwrite a --prefix",
            "user grant-role ann a",
            "auth enable",
        ] {
            assert_success(self.etcdctl(command));
        }
    }

    fn enable_passwords(&mut self) {
        self.enable_authentication();
        self.has_password = true;
    }

    /// The flags with which etcdctl and `cairn migrate` act as root.
    fn client_flags(&self) -> Vec<String> {
        let mut flags = self
            .certificates
            .as_ref()
            .map_or(Vec::new(), |files| files.client_flags(&[""]));
        flags.extend(self.has_password.then(|| "--user=root:root".to_owned()));
        flags
    }

    /// Runs etcdctl at the source's client URLs, whichever cluster serves there.
    fn etcdctl(&self, command: &str) -> Outcome {
        let flags = self.client_flags();
        let arguments: Vec<&str> = flags
            .iter()
            .map(String::as_str)
            .chain(command.split(' '))
            .collect();
        Etcdctl::new(&tool("etcdctl"), &endpoints(&self.servers)).run(&arguments)
    }

    fn assert_fenced(&self) {
        let outcome = self.etcdctl("put probe fenced");
        assert!(outcome.errors.contains(FENCED), "{outcome:?}");
    }

    /// Waits until a cluster at the source's client URLs accepts writes.
    fn wait_for_writes(&self) {
        wait_until("writes", || self.etcdctl("put probe open").code == 0);
    }

    /// Starts one follower for each member, with the credentials and more flags.
    fn follow(&self, flags: &[&str]) -> Migration {
        let migration = self.follow_with(|member| {
            member.with_flags(flags.iter().map(|&flag| flag.to_owned()).collect())
        });
        migration.wait_until_following();
        migration
    }

    /// Like [`Source::follow`], but `change` adapts each member, and nothing is waited for.
    fn follow_with(&self, change: impl Fn(Member) -> Member) -> Migration {
        let folder = self.folder.path();
        let mut flags = vec![CHEAP_PASSWORDS.to_owned()];
        let mut command_flags = self.client_flags();
        if let Some(files) = &self.certificates {
            flags.extend(files.client_flags(&["cairn-follow-"]));
            command_flags.extend(files.client_flags(&["peer-"]));
        }
        if self.has_password {
            let file = folder.join("password");
            // As Notepad saves it.
            fs::write(&file, "\u{feff}root\r\n").unwrap();
            flags.push(format!("--cairn-follow-password-file={}", file.display()));
        }

        let members = successors(&self.servers).into_iter();
        let members = members
            .map(|member| with_tls(member, self.certificates.as_ref()).with_flags(flags.clone()));
        let mut migration = Migration::start(folder, &self.servers, members.map(change).collect());
        migration.flags = command_flags;
        migration
    }

    /// Directs a load at `servers`, which are the old ones or their successors.
    fn set_targets(&self, targets: &Arc<Targets>, servers: &[Server]) {
        for (number, server) in servers.iter().enumerate() {
            let mut endpoint = endpoint(server.url());
            if let Some(files) = &self.certificates {
                endpoint = endpoint.tls_config(files.tls_config()).unwrap();
            }
            targets.set_channel(&number.to_string(), server.kind(), endpoint.connect_lazy());
        }
    }
}

fn with_tls(member: Member, certificates: Option<&Certificates>) -> Member {
    match certificates {
        Some(files) => member.with_tls(files.server_flags()),
        None => member,
    }
}

pub(super) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < LIMIT, "still waiting for {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[track_caller]
pub(super) fn assert_fails(outcome: &Outcome, text: &str) {
    let has_text = outcome.errors.contains(text) || outcome.output.contains(text);
    assert!(outcome.code != 0 && has_text, "{text:?}: {outcome:#?}");
}
