//! The member of a population, within its limits, with its data, users and proxy.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserGrantRoleRequest, AuthenticateRequest, PutRequest, auth_client::AuthClient,
        kv_client::KvClient,
    },
};
use rand::RngCore;
use tempfile::TempDir;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::{Population, VALUE_BYTES};
use crate::{
    Authority, CertificateSpec, Kind, Process, Volume, client::eventually, free_port, program,
};

const PASSWORD: &str = "secret";
const CERTIFICATE_NAMES: [&str; 3] = ["agent", "controller", "scheduler"];

/// A control group with a limit of its memory. It is removed when it is dropped, which needs it empty.
struct MemoryGroup(PathBuf);

impl MemoryGroup {
    fn new(name: &str, mib: u64) -> Self {
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap();
        let own = groups.lines().find_map(|line| line.split_once(":memory:"));
        // With version 2, a group that has processes can have no limited children.
        let (parent, file) = match own {
            Some((_, own)) => (
                format!("/sys/fs/cgroup/memory{own}"),
                "memory.limit_in_bytes",
            ),
            None => ("/sys/fs/cgroup".to_owned(), "memory.max"),
        };
        let group = Self(Path::new(&parent).join(name));
        fs::create_dir(&group.0).unwrap();
        fs::write(group.0.join(file), (mib << 20).to_string()).unwrap();
        group
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// The order of the fields matters: the processes end first.
pub(super) struct Member {
    pub server: Process,
    _proxy: Option<Process>,
    /// The processes take turns in these.
    pub endpoints: Vec<Endpoint>,
    /// One for each user.
    pub tokens: Vec<String>,
    _group: Option<MemoryGroup>,
    _volume: Option<Volume>,
    _folder: TempDir,
}

impl Member {
    pub async fn start(population: &Population, kind: Kind) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let volume = population.volume_mib.map(|mib| Volume::new(mib << 20));
        let data = volume
            .as_ref()
            .map_or(folder.path(), Volume::path)
            .join("data");
        let port = free_port();
        let (url, mut flags, mut endpoints) = match population.certificates {
            Some(count) => prepare_tls(folder.path(), port, count),
            None => {
                let url = format!("http://127.0.0.1:{port}");
                (url.clone(), Vec::new(), vec![endpoint(&url)])
            }
        };
        flags.extend([
            format!("--data-dir={}", data.display()),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()),
            "--unsafe-no-fsync".to_owned(),
            "--bcrypt-cost=4".to_owned(),
        ]);

        let name = format!("cairn-population-{}-{port}", std::process::id());
        let group = population
            .memory_mib
            .map(|mib| MemoryGroup::new(&name, mib));
        let procs = group
            .as_ref()
            .map_or("/dev/null".into(), |group| group.0.join("cgroup.procs"));
        let mut limited = Command::new("/bin/sh");
        let script = r#"echo 0 > "$0" && ulimit -n "$1" && shift && exec "$@""#;
        limited
            .args(["-c", script])
            .arg(procs)
            .arg(population.files.to_string())
            .arg(program(kind));
        let mut server = Process::spawn(limited, &folder.path().join("log"), &flags, &[]);
        server.wait_for("ready to serve client requests");

        let channel = eventually("a connection", async || endpoints[0].connect().await).await;
        fill(channel.clone(), population.keys).await;
        let tokens = add_users(channel, population.users).await;
        let proxy = population.has_proxy.then(|| {
            let address = format!("127.0.0.1:{}", free_port());
            endpoints.push(endpoint(&format!("http://{address}")));
            let arguments = [
                "grpc-proxy",
                "start",
                "--endpoints",
                &url,
                "--listen-addr",
                &address,
            ];
            let log = folder.path().join("proxy.log");
            let mut proxy =
                Process::spawn(Command::new(program(Kind::Etcd)), &log, &arguments, &[]);
            proxy.wait_for("started gRPC proxy");
            proxy
        });
        Self {
            server,
            _proxy: proxy,
            endpoints,
            tokens,
            _group: group,
            _volume: volume,
            _folder: folder,
        }
    }
}

fn endpoint(url: &str) -> Endpoint {
    // A stream that is not read must not stop the others on its connection, as with Go's client.
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    endpoint.initial_connection_window_size(1 << 30)
}

/// Returns the member's URL and flags, and an endpoint for each client certificate, or one without.
fn prepare_tls(
    folder: &Path,
    port: u16,
    certificates: usize,
) -> (String, Vec<String>, Vec<Endpoint>) {
    let (url, authority) = (
        format!("https://127.0.0.1:{port}"),
        Authority::new("population"),
    );
    let files = authority.issue(folder, "member", &CertificateSpec::default());
    let mut flags = vec![
        format!("--cert-file={}", files.certificate.display()),
        format!("--key-file={}", files.key.display()),
    ];
    let anonymous = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority.pem()));
    let with_certificate = |name: &&'static str| {
        let spec = CertificateSpec {
            name,
            ..CertificateSpec::default()
        };
        let files = authority.issue(folder, name, &spec);
        let [certificate, key] = [files.certificate, files.key].map(|path| fs::read(path).unwrap());
        anonymous
            .clone()
            .identity(Identity::from_pem(certificate, key))
    };
    let mut configs: Vec<_> = CERTIFICATE_NAMES[..certificates]
        .iter()
        .map(with_certificate)
        .collect();
    if configs.is_empty() {
        configs.push(anonymous);
    } else {
        let path = folder.join("ca.crt");
        fs::write(&path, authority.pem()).unwrap();
        flags.extend([
            "--client-cert-auth".to_owned(),
            format!("--trusted-ca-file={}", path.display()),
        ]);
    }
    let endpoints = configs
        .into_iter()
        .map(|config| endpoint(&url).tls_config(config).unwrap());
    let endpoints = endpoints.collect();
    (url, flags, endpoints)
}

async fn fill(channel: Channel, keys: usize) {
    let mut kv = KvClient::new(channel);
    let mut value = vec![0; VALUE_BYTES];
    rand::rng().fill_bytes(&mut value);
    for number in 0..keys {
        let put = PutRequest {
            key: format!("data/{number:06}").into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        kv.put(put).await.unwrap();
    }
}

/// Adds `root` and this many users with access to all keys, enables authentication, and returns a token of each of them.
/// Without users it does nothing.
pub async fn add_users(channel: Channel, count: usize) -> Vec<String> {
    if count == 0 {
        return Vec::new();
    }
    let mut auth = AuthClient::new(channel.clone());
    let name = "all".to_owned();
    auth.role_add(AuthRoleAddRequest { name: name.clone() })
        .await
        .unwrap();
    let perm = Some(Permission {
        perm_type: Type::Readwrite as i32,
        key: "\0".into(),
        range_end: "\0".into(),
    });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name, perm })
        .await
        .unwrap();

    let users = (0..count).map(|number| (format!("user{number}"), "all"));
    for (user, role) in users.chain([("root".to_owned(), "root")]) {
        let add = AuthUserAddRequest {
            name: user.clone(),
            password: PASSWORD.to_owned(),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(add).await.unwrap();
        let role = role.to_owned();
        auth.user_grant_role(AuthUserGrantRoleRequest { user, role })
            .await
            .unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    let mut tokens = Vec::new();
    for number in 0..count {
        tokens.push(log_in(channel.clone(), number).await);
    }
    tokens
}

/// Returns a new token of a user of [`add_users`].
pub async fn log_in(channel: Channel, number: usize) -> String {
    let login = AuthenticateRequest {
        name: format!("user{number}"),
        password: PASSWORD.to_owned(),
    };
    let response = AuthClient::new(channel).authenticate(login).await;
    response.unwrap().into_inner().token
}
