//! Goes through each cell of the table of access in `security.md`: each call, by each kind of caller, at each kind of
//! member.

use std::{
    collections::BTreeMap,
    io::{Write, read_to_string},
    net::TcpStream,
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes};
use e2e::{
    Etcdctl, Kind, Member, Server,
    client::{LIMIT, add_learner, channel, eventually},
    etcdctl::assert_success,
    free_port, pages, tool,
};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, Kind as FieldKind, MessageDescriptor, MethodDescriptor, Value,
};
use proto::{
    errors::{NO_COPY, USER_EMPTY},
    etcdserverpb::{
        AuthenticateRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        PutRequest, auth_client::AuthClient, kv_client::KvClient, lease_client::LeaseClient,
    },
};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::{
    Request, Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

/// The key and the lease that all requests name. Only root has rights on them.
const KEY: &str = "k";
const LEASE: i64 = 7;
/// A call that is allowed may wait, as `Observe` does. One that must be refused gets [`LIMIT`].
const ALLOWED_CALL_WAIT: Duration = Duration::from_millis(500);
/// How each kind of member refuses a call, in the order of the table's columns.
const ROLE_REFUSALS: [&str; 3] = ["not supported for learner", "standby", NO_COPY];

/// Stands for a stream without any response. That is how `Observe` refuses, as in etcd.
const ENDED: &str = "ended";

/// A row of the table: the permitted callers, and whether each kind of member serves the call.
type Rule = (String, Vec<bool>);

fn documented_rules() -> BTreeMap<String, Rule> {
    let page = pages::page("docs/reference/security.md");
    let (_, table) = page.split_once("| gRPC calls |").unwrap();
    let mut rules = BTreeMap::new();
    for row in table.lines().skip(2).take_while(|row| row.starts_with('|')) {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let (service, names) = cells[0].split_once(": ").unwrap();
        let callers = cells[1].split([' ', ',', ';']).next().unwrap().to_owned();
        let serves: Vec<bool> = cells[2..]
            .iter()
            .map(|cell| !cell.starts_with("no"))
            .collect();
        for name in names.split(", ") {
            rules.insert(
                format!("{service}.{name}"),
                (callers.clone(), serves.clone()),
            );
        }
    }
    rules
}

/// A request that passes validation, and names what belongs to root.
fn request_of(message: &MessageDescriptor) -> DynamicMessage {
    let mut request = DynamicMessage::new(message.clone());
    for field in message.fields() {
        let value = match (field.name(), field.kind()) {
            ("key" | "name", FieldKind::Bytes) => Value::Bytes(KEY.into()),
            ("name" | "user" | "role", FieldKind::String) => Value::String("other".to_owned()),
            ("ID" | "lease", FieldKind::Int64) => Value::I64(LEASE),
            ("keys" | "serializable" | "isLearner", FieldKind::Bool) => Value::Bool(true),
            ("peerURLs", _) => Value::String(format!("http://127.0.0.1:{}", free_port())),
            ("version", FieldKind::String) => Value::String("3.6".to_owned()),
            (
                "create_request" | "leader" | "perm" | "request_put" | "success",
                FieldKind::Message(nested),
            ) => Value::Message(request_of(&nested)),
            _ => continue,
        };
        let value = if field.is_list() {
            Value::List(vec![value])
        } else {
            value
        };
        request.set_field(&field, value);
    }
    request
}

/// The error of a call, or its first response. A watch has its error in there.
async fn call(server: &Server, method: &MethodDescriptor, token: Option<&str>) -> String {
    let message = Bytes::from(request_of(&method.input()).encode_to_vec());
    let more = tokio_stream::pending().take(usize::from(method.is_client_streaming()));
    let mut request = Request::new(tokio_stream::once(message).chain(more));
    if let Some(token) = token {
        request
            .metadata_mut()
            .insert("token", token.parse().unwrap());
    }

    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let mut client = tonic::client::Grpc::new(channel(server.url()));
    client.ready().await.unwrap();
    let first_response = match client
        .streaming(request, path.parse().unwrap(), Unparsed)
        .await
    {
        Ok(mut responses) => responses.get_mut().message().await,
        Err(status) => Err(status),
    };
    match first_response {
        Ok(Some(response)) if method.name() == "Watch" => {
            String::from_utf8_lossy(&response).into_owned()
        }
        Ok(Some(_)) => String::new(),
        Ok(None) => ENDED.to_owned(),
        Err(status) => status.message().to_owned(),
    }
}

async fn log_in(server: &Server, name: &str) -> String {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: name.to_owned(),
    };
    let mut auth = AuthClient::new(channel(server.url()));
    let response = eventually("a login", async || auth.authenticate(request.clone()).await).await;
    response.into_inner().token
}

async fn create_users(server: &Server) {
    let lease = LeaseGrantRequest {
        id: LEASE,
        ttl: 3600,
    };
    LeaseClient::new(channel(server.url()))
        .lease_grant(lease)
        .await
        .unwrap();
    let put = PutRequest {
        key: KEY.into(),
        lease: LEASE,
        ..PutRequest::default()
    };
    KvClient::new(channel(server.url())).put(put).await.unwrap();

    let etcdctl = Etcdctl::new(&tool("etcdctl"), server.url());
    for command in [
        "user add root:root",
        "user add ann:ann",
        "user add other:other",
        "role add other",
        "auth enable",
    ] {
        assert_success(etcdctl.run(&command.split(' ').collect::<Vec<_>>()));
    }
}

/// A voter, and the members of the table's columns.
async fn start_members(folder: &std::path::Path) -> [Server; 4] {
    let flags = vec!["--bcrypt-cost=4".to_owned(), "--cairn-site=east".to_owned()];
    let [first, second] =
        ["voter", "learner"].map(|name| Member::new(Kind::Cairn, name).with_flags(flags.clone()));
    let mut voter = first.launch(folder, &[&first], "new");
    voter.wait_ready();
    let (_, learner) = add_learner(voter.url(), &second, &[&first, &second], folder).await;
    create_users(&voter).await;

    let password = folder.join("password");
    std::fs::write(&password, "root").unwrap();
    let nowhere = format!("http://127.0.0.1:{}", free_port());
    let [standby, empty] = [("west", voter.url()), ("north", &nowhere)].map(|(name, remote)| {
        let member = Member::new(Kind::Cairn, name).with_flags(vec![
            "--cairn-standby".to_owned(),
            format!("--cairn-site={name}"),
            format!("--cairn-remote={remote}"),
            format!("--cairn-remote-password-file={}", password.display()),
        ]);
        member.launch(folder, &[&member], "new")
    });
    [voter, learner, standby, empty]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_obeys_its_row_in_the_manual() {
    let folder = tempfile::tempdir().unwrap();
    let members = start_members(folder.path()).await;
    let [voter, _, standby, empty] = &members;

    // Root comes last, because its calls take effect. The very last one disables authentication.
    let mut rules = documented_rules();
    let pool = DescriptorPool::decode(proto::ALL_DESCRIPTORS).unwrap();
    let mut methods = Vec::new();
    for service in pool.services() {
        for method in service.methods() {
            let name = format!("{}.{}", service.name(), method.name());
            let rule = rules
                .remove(&name)
                .unwrap_or_else(|| panic!("{name} has no row"));
            methods.push((name, method, rule));
        }
    }
    assert!(rules.is_empty(), "no such calls: {rules:?}");
    methods.sort_by_key(|(name, ..)| name == "Auth.AuthDisable");
    eventually("a standby without a copy", async || {
        let answer = call(
            empty,
            &methods
                .iter()
                .find(|(name, ..)| name == "KV.Range")
                .unwrap()
                .1,
            None,
        )
        .await;
        answer.contains(NO_COPY).then_some(()).ok_or(answer)
    })
    .await;

    // The standby has the users when it accepts a login.
    log_in(standby, "ann").await;

    let mut faults = Vec::new();
    for caller in [None, Some("ann"), Some("root")] {
        for (column, member) in members.iter().enumerate().rev() {
            let issuer = if column == 2 { standby } else { voter };
            let token = match caller {
                Some(name) => Some(log_in(issuer, name).await),
                None => None,
            };
            for (name, method, (callers, serves)) in &methods {
                let is_served = column == 0 || serves[column - 1];
                // A standby without a copy has no users.
                let is_permitted = column == 3
                    || matches!(
                        (&callers[..], caller),
                        ("anyone", _) | ("users", Some(_)) | (_, Some("root"))
                    );
                let wait = if is_served && is_permitted {
                    ALLOWED_CALL_WAIT
                } else {
                    LIMIT
                };
                let answer = timeout(wait, call(member, method, token.as_deref()))
                    .await
                    .unwrap_or_default();

                let is_denied = answer.contains(USER_EMPTY) || answer.contains("permission denied");
                let is_turned_away = column > 0
                    && [ROLE_REFUSALS[column - 1], "not leader"]
                        .iter()
                        .any(|words| answer.contains(words));
                let is_right = match (is_served, is_permitted) {
                    _ if answer == ENDED => !(is_served && is_permitted),
                    (true, _) => !is_turned_away && is_denied != is_permitted,
                    (false, true) => is_turned_away,
                    (false, false) => is_turned_away || is_denied,
                };
                if !is_right {
                    faults.push(format!(
                        "{name} by {caller:?} in column {column}: {answer:?}"
                    ));
                }
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[tokio::test]
async fn list_of_clients_needs_root() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--bcrypt-cost=4"]);
    create_users(&server).await;

    let address = server.url().trim_start_matches("http://");
    for (name, expected) in [(None, "403"), (Some("ann"), "403"), (Some("root"), "200")] {
        let mut request = "GET /debug/clients HTTP/1.0\r\n".to_owned();
        if let Some(name) = name {
            request += &format!("Authorization: {}\r\n", log_in(&server, name).await);
        }
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "{request}\r\n").unwrap();
        let response = read_to_string(stream).unwrap();
        assert_eq!(response.split(' ').nth(1), Some(expected), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_that_is_attached_during_the_call_is_not_named() {
    let folder = tempfile::tempdir().unwrap();
    let members = ["a", "b"]
        .map(|name| Member::new(Kind::Cairn, name).with_flags(vec!["--bcrypt-cost=4".to_owned()]));
    let servers = Server::start_cluster(folder.path(), &members);
    create_users(&servers[0]).await;
    let (root, ann) = (
        log_in(&servers[0], "root").await,
        log_in(&servers[0], "ann").await,
    );

    let pool = DescriptorPool::decode(proto::ALL_DESCRIPTORS).unwrap();
    let kv = pool.get_service_by_name("etcdserverpb.KV").unwrap();
    let writes: Vec<_> = kv
        .methods()
        .filter(|method| ["Put", "DeleteRange"].contains(&method.name()))
        .collect();
    let attach_and_delete = async {
        for method in writes.iter().cycle().take(200) {
            assert_eq!(call(&servers[0], method, Some(&root)).await, "");
        }
    };
    let ask = async {
        let clients = [0, 1].map(|index| LeaseClient::new(channel(servers[index].url())));
        for mut client in clients.into_iter().cycle() {
            let mut request = Request::new(LeaseTimeToLiveRequest {
                id: LEASE,
                keys: true,
            });
            request.metadata_mut().insert("token", ann.parse().unwrap());
            if let Ok(response) = client.lease_time_to_live(request).await {
                assert!(response.into_inner().keys.is_empty());
            }
        }
    };
    tokio::select! {
        () = attach_and_delete => {}
        () = ask => {}
    }
}

#[tokio::test]
async fn refused_request_stays_out_of_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--bcrypt-cost=4"]);
    create_users(&server).await;
    let token = log_in(&server, "ann").await;

    let pool = DescriptorPool::decode(proto::ALL_DESCRIPTORS).unwrap();
    let kv = pool.get_service_by_name("etcdserverpb.KV").unwrap();
    for method in kv
        .methods()
        .filter(|method| ["Put", "Txn"].contains(&method.name()))
    {
        assert!(call(&server, &method, None).await.contains(USER_EMPTY));
        assert!(
            call(&server, &method, Some(&token))
                .await
                .contains("permission denied")
        );
    }

    let mut revoke = Request::new(LeaseRevokeRequest { id: LEASE });
    revoke
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    let refusal = LeaseClient::new(channel(server.url()))
        .lease_revoke(revoke)
        .await
        .unwrap_err();
    assert!(refusal.message().contains("permission denied"), "{refusal}");

    // A simple token has the index of the entry before its own.
    let index = |token: &str| token.split_once('.').unwrap().1.parse::<u64>().unwrap();
    assert_eq!(index(&log_in(&server, "ann").await), index(&token) + 1);

    // The server's own log takes only the beginning of a name.
    let login = AuthenticateRequest {
        name: "n".repeat(100_000),
        password: "p".to_owned(),
    };
    AuthClient::new(channel(server.url()))
        .authenticate(login)
        .await
        .unwrap_err();
    let line = eventually("the failed login", async || {
        let log = server.log();
        let line = log.lines().find(|line| line.contains("nnnn"));
        line.map(str::len).ok_or("it is not logged")
    });
    assert!(line.await < 1000);
}

/// A gRPC codec for messages that are encoded already.
struct Unparsed;

impl Encoder for Unparsed {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, bytes: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(bytes);
        Ok(())
    }
}

impl Decoder for Unparsed {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

impl Codec for Unparsed {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}
