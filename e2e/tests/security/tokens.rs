//! Signed tokens (`--auth-token=jwt,…`) with real etcd: each server accepts the other's tokens for every method, also
//! in one cluster, and keys can be rotated.

use std::{
    fmt::Debug,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use e2e::{
    Etcdctl, Kind, Member, Process, Server, client::channel, etcdctl::assert_success, replace, tool,
};
use proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
        AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
        AuthenticateRequest, PutRequest, RangeRequest, WatchCancelRequest, WatchCreateRequest,
        WatchRequest, auth_client::AuthClient, kv_client::KvClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
};
use rcgen::{KeyPair, SignatureAlgorithm};
use tonic::{Code, Request, Status};

/// How long anything may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Each signing method with the algorithm that generates its key pair. `None` means a shared secret.
const METHODS: [(&str, Option<&SignatureAlgorithm>); 13] = [
    ("RS256", Some(&rcgen::PKCS_RSA_SHA256)),
    ("RS384", Some(&rcgen::PKCS_RSA_SHA256)),
    ("RS512", Some(&rcgen::PKCS_RSA_SHA256)),
    ("PS256", Some(&rcgen::PKCS_RSA_SHA256)),
    ("PS384", Some(&rcgen::PKCS_RSA_SHA256)),
    ("PS512", Some(&rcgen::PKCS_RSA_SHA256)),
    ("ES256", Some(&rcgen::PKCS_ECDSA_P256_SHA256)),
    ("ES384", Some(&rcgen::PKCS_ECDSA_P384_SHA384)),
    ("ES512", Some(&rcgen::PKCS_ECDSA_P521_SHA512)),
    ("EdDSA", Some(&rcgen::PKCS_ED25519)),
    ("HS256", None),
    ("HS384", None),
    ("HS512", None),
];

/// The files of a signing key. A shared secret is stored in `private`.
struct Keys {
    public: PathBuf,
    private: PathBuf,
}

impl Keys {
    fn new(folder: &Path, algorithm: Option<&'static SignatureAlgorithm>) -> Self {
        let keys = Self {
            public: folder.join("token.pub"),
            private: folder.join("token.key"),
        };
        keys.generate(algorithm);
        keys
    }

    /// Writes a new key pair to the files, or a fixed shared secret of 64 bytes if there is no algorithm.
    fn generate(&self, algorithm: Option<&'static SignatureAlgorithm>) {
        let Some(algorithm) = algorithm else {
            return replace(&self.private, &[1; 64]);
        };
        let pair = if algorithm == &rcgen::PKCS_RSA_SHA256 {
            KeyPair::generate_rsa_for(algorithm, rcgen::RsaKeySize::_2048)
        } else {
            KeyPair::generate_for(algorithm)
        };
        let pair = pair.unwrap();
        replace(&self.public, pair.public_key_pem().as_bytes());
        replace(&self.private, pair.serialize_pem().as_bytes());
    }

    /// The flag that signs tokens with these keys.
    fn flag(&self, method: &str) -> String {
        let private = self.private.display();
        if method.starts_with("HS") {
            format!("--auth-token=jwt,priv-key={private},sign-method={method},ttl=5m")
        } else {
            format!(
                "--auth-token=jwt,pub-key={},priv-key={private},sign-method={method},ttl=5m",
                self.public.display()
            )
        }
    }
}

/// Creates root, and ann with read and write access to the prefix `a/`, and enables authentication. Each user's
/// password is its name.
async fn create_users(server: &Server) {
    let mut auth = AuthClient::new(channel(server.url()));
    for name in ["root", "ann"] {
        let user = AuthUserAddRequest {
            name: name.to_owned(),
            password: name.to_owned(),
            ..AuthUserAddRequest::default()
        };
        auth.user_add(user).await.unwrap();
    }

    let role = AuthRoleAddRequest {
        name: "r".to_owned(),
    };
    auth.role_add(role).await.unwrap();
    let permission = AuthRoleGrantPermissionRequest {
        name: "r".to_owned(),
        perm: Some(Permission {
            perm_type: Type::Readwrite.into(),
            key: "a/".into(),
            range_end: "a0".into(),
        }),
    };
    auth.role_grant_permission(permission).await.unwrap();

    for (user, role) in [("root", "root"), ("ann", "r")] {
        let grant = AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role: role.to_owned(),
        };
        auth.user_grant_role(grant).await.unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

async fn login(server: &Server, name: &str, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: name.to_owned(),
        password: password.to_owned(),
    };
    let mut auth = AuthClient::new(channel(server.url()));
    Ok(auth.authenticate(request).await?.into_inner().token)
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    request
}

/// Writes and reads a key with a token.
async fn put_and_get(server: &Server, token: &str, key: &'static str) -> Result<(), Status> {
    let mut kv = KvClient::new(channel(server.url()));
    let put = PutRequest {
        key: key.into(),
        ..PutRequest::default()
    };
    kv.put(with_token(token, put)).await?;
    let range = RangeRequest {
        key: key.into(),
        ..RangeRequest::default()
    };
    let found = kv.range(with_token(token, range)).await?;
    assert_eq!(found.into_inner().count, 1);
    Ok(())
}

/// The code and the message of a result that must be an error.
fn code_and_message<T: Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

/// Retries a call until a key reload or another member's entry has taken effect.
async fn retry_until<T: Debug>(
    what: &str,
    mut call: impl AsyncFnMut() -> Result<T, Status>,
    is_expected: impl Fn(&Result<T, Status>) -> bool,
) -> Result<T, Status> {
    let began = Instant::now();
    loop {
        let result = call().await;
        if is_expected(&result) {
            return result;
        }
        assert!(began.elapsed() < TIMEOUT, "{what}: {result:?}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test]
async fn cairn_and_etcd_accept_each_others_tokens() {
    let etcdctl = tool("etcdctl");
    for (method, algorithm) in METHODS {
        let folder = tempfile::tempdir().unwrap();
        let keys = Keys::new(folder.path(), algorithm);
        let flag = keys.flag(method);
        let servers = [Kind::Cairn, Kind::Etcd].map(|kind| {
            let folder = folder.path().join(format!("{kind:?}"));
            std::fs::create_dir(&folder).unwrap();
            let flags = [flag.as_str(), "--bcrypt-cost=4", "--unsafe-no-fsync=true"];
            Server::start(kind, &folder, &flags)
        });
        for server in &servers {
            create_users(server).await;
        }

        // Both servers accept the token of either, and enforce ann's permissions. A JWT has three parts.
        for signer in &servers {
            let token = login(signer, "ann", "ann").await.unwrap();
            assert_eq!(token.split('.').count(), 3, "{method}: {token}");
            for verifier in &servers {
                let result = put_and_get(verifier, &token, "a/1").await;
                result.unwrap_or_else(|error| panic!("{method}: {error:?}"));
                let denied = (
                    Code::PermissionDenied,
                    "etcdserver: permission denied".to_owned(),
                );
                assert_eq!(
                    code_and_message(put_and_get(verifier, &token, "b").await),
                    denied,
                    "{method}"
                );
            }

            // Change one character of the claims, 20 bytes after the first dot. Both servers refuse that alike.
            let mut tampered = token.into_bytes();
            let claims_offset = tampered.iter().position(|&c| c == b'.').unwrap() + 20;
            tampered[claims_offset] ^= 1;
            let tampered = String::from_utf8(tampered).unwrap();
            let [cairn, etcd] = [&servers[0], &servers[1]].map(|server| {
                let tampered = tampered.clone();
                async move { code_and_message(put_and_get(server, &tampered, "a/1").await) }
            });
            let cairn = cairn.await;
            let etcd = etcd.await;
            assert_eq!(cairn, etcd, "{method}");
            let (code, _) = cairn;
            assert_eq!(code, Code::Unauthenticated);
        }

        // A token carries the revision of the auth store, so any later change of roles makes it outdated.
        for server in &servers {
            let token = login(server, "ann", "ann").await.unwrap();
            let root_token = login(server, "root", "root").await.unwrap();
            let role = AuthRoleAddRequest {
                name: "late".to_owned(),
            };
            let mut auth = AuthClient::new(channel(server.url()));
            auth.role_add(with_token(&root_token, role)).await.unwrap();
            let outdated = (
                Code::InvalidArgument,
                "etcdserver: revision of auth store is old".to_owned(),
            );
            assert_eq!(
                code_and_message(put_and_get(server, &token, "a/1").await),
                outdated,
                "{method}"
            );
            // etcdctl still works with a password, because Go's client gets a new token by itself.
            let etcdctl = Etcdctl::new(&etcdctl, server.url());
            assert_success(etcdctl.run(&["put", "a/2", "v", "--user=ann:ann"]));
        }
    }
}

#[tokio::test]
async fn stalled_streams_of_a_deleted_user_get_no_later_value() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(Kind::Cairn, folder.path(), &["--bcrypt-cost=4"]);
    create_users(&server).await;
    let root = login(&server, "root", "root").await.unwrap();
    let ann = login(&server, "ann", "ann").await.unwrap();
    let mut kv = KvClient::new(channel(server.url()));
    let mut put = async |key: String, value: Vec<u8>| {
        let request = PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        };
        kv.put(with_token(&root, request)).await.unwrap();
    };

    // Neither stream is read, so the server stops sending after their first responses.
    let narrow = e2e::client::endpoint(server.url()).initial_stream_window_size(1000);
    let narrow = narrow.connect_lazy();
    let (requests, outbound) = tokio::sync::mpsc::unbounded_channel();
    let send = |request| {
        let request_union = Some(request);
        requests.send(WatchRequest { request_union }).unwrap();
    };
    send(RequestUnion::CreateRequest(WatchCreateRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        ..WatchCreateRequest::default()
    }));
    let outbound = tokio_stream::wrappers::UnboundedReceiverStream::new(outbound);
    let watch = WatchClient::new(narrow.clone())
        .watch(with_token(&ann, outbound))
        .await;
    let mut events = watch.unwrap().into_inner();
    assert!(events.message().await.unwrap().unwrap().created);
    for number in 0..40 {
        put(
            format!("a/{number:02}"),
            vec![0; if number < 5 { 300_000 } else { 50_000 }],
        )
        .await;
    }
    let newest = RangeRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        revision: -1,
        ..RangeRequest::default()
    };
    let listing = KvClient::new(narrow)
        .range_stream(with_token(&ann, newest))
        .await;
    let mut chunks = listing.unwrap().into_inner();
    tokio::time::sleep(POLL_INTERVAL).await;

    let name = "ann".to_owned();
    let mut auth = AuthClient::new(channel(server.url()));
    auth.user_delete(with_token(&root, AuthUserDeleteRequest { name }))
        .await
        .unwrap();
    put("a/later".to_owned(), Vec::new()).await;
    send(RequestUnion::CancelRequest(WatchCancelRequest {
        watch_id: 0,
    }));
    tokio::time::sleep(POLL_INTERVAL).await;

    while let Some(response) = events
        .message()
        .await
        .unwrap()
        .filter(|response| !response.canceled)
    {
        let mut changed = response.events.iter().flat_map(|event| &event.kv);
        assert!(changed.all(|kv| kv.key != "a/later"));
    }
    while let Ok(Some(chunk)) = chunks.message().await {
        let listed = chunk.range_response.unwrap().kvs;
        assert!(listed.iter().all(|kv| kv.key != "a/later"));
    }
}

#[tokio::test]
async fn new_password_ends_the_sessions_of_the_old_one() {
    let folder = tempfile::tempdir().unwrap();
    let jwt = Keys::new(folder.path(), None).flag("HS256");
    for flag in ["--auth-token=simple", &jwt] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(Kind::Cairn, folder.path(), &[flag, "--bcrypt-cost=4"]);
        create_users(&server).await;
        let token = login(&server, "root", "root").await.unwrap();
        let create = WatchCreateRequest {
            key: "a/1".into(),
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let mut watch = WatchClient::new(channel(server.url()));
        let mut responses = watch
            .watch(with_token(&token, tokio_stream::once(request)))
            .await
            .unwrap()
            .into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);

        // The password of another user concerns neither the watch nor the token.
        let mut auth = AuthClient::new(channel(server.url()));
        let mut change_password = async |name: &str| {
            let request = AuthUserChangePasswordRequest {
                name: name.to_owned(),
                password: "new".to_owned(),
                ..AuthUserChangePasswordRequest::default()
            };
            auth.user_change_password(with_token(&token, request)).await
        };
        let write = async || {
            let token = login(&server, "ann", "new").await.unwrap();
            put_and_get(&server, &token, "a/1").await.unwrap();
        };
        change_password("ann").await.unwrap();
        write().await;
        assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);

        change_password("root").await.unwrap();
        write().await;
        let last = responses.message().await.unwrap().unwrap();
        assert!(last.canceled && last.events.is_empty(), "{flag}: {last:?}");
        change_password("ann").await.unwrap_err();
    }
}

#[tokio::test]
async fn mixed_cluster_accepts_tokens_of_all_members() {
    let folder = tempfile::tempdir().unwrap();
    let algorithm = Some(&rcgen::PKCS_ECDSA_P256_SHA256);
    let keys = Keys::new(folder.path(), algorithm);
    let flags = vec![keys.flag("ES256"), "--bcrypt-cost=4".to_owned()];
    let members = [(Kind::Etcd, "a"), (Kind::Cairn, "b"), (Kind::Cairn, "c")]
        .map(|(kind, name)| Member::new(kind, name).with_flags(flags.clone()));
    let servers = Server::start_cluster(folder.path(), &members);
    create_users(&servers[0]).await;
    for signer in &servers {
        let token = retry_until(
            "log in",
            async || login(signer, "ann", "ann").await,
            Result::is_ok,
        )
        .await
        .unwrap();
        for verifier in &servers {
            // Retry, because this member may not have applied the users yet.
            let accepted = retry_until(
                "use",
                async || put_and_get(verifier, &token, "a/1").await,
                Result::is_ok,
            );
            accepted.await.unwrap();
        }
    }
}

#[tokio::test]
async fn keys_rotate_without_restart() {
    let folder = tempfile::tempdir().unwrap();
    let algorithm = Some(&rcgen::PKCS_ED25519);
    let keys = Keys::new(folder.path(), algorithm);
    let flags = [&keys.flag("EdDSA"), "--bcrypt-cost=4"];
    let server = Server::start(Kind::Cairn, folder.path(), &flags);
    create_users(&server).await;
    let old_token = login(&server, "ann", "ann").await.unwrap();
    put_and_get(&server, &old_token, "a/1").await.unwrap();

    // A private key that does not match the public key is reported and not used.
    let private = std::fs::read(&keys.private).unwrap();
    let other = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    replace(&keys.private, other.serialize_pem().as_bytes());
    let began = Instant::now();
    while !server.log().contains("could not use the new JWT keys") {
        assert!(began.elapsed() < TIMEOUT, "{}", server.log());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    put_and_get(&server, &old_token, "a/1").await.unwrap();
    replace(&keys.private, &private);

    // With a new key pair, the old token becomes invalid and a new one works.
    keys.generate(algorithm);
    let refused = retry_until(
        "the old token",
        async || put_and_get(&server, &old_token, "a/1").await,
        Result::is_err,
    );
    let invalid = (
        Code::Unauthenticated,
        "etcdserver: invalid auth token".to_owned(),
    );
    assert_eq!(code_and_message(refused.await), invalid);
    let new_token = login(&server, "ann", "ann").await.unwrap();
    put_and_get(&server, &new_token, "a/1").await.unwrap();
    assert!(server.log().contains("reloaded the JWT keys"));
    assert!(!server.log().contains(&new_token), "a token is in the log");
}

#[tokio::test]
async fn member_without_private_key_only_verifies() {
    let folder = tempfile::tempdir().unwrap();
    let keys = Keys::new(folder.path(), Some(&rcgen::PKCS_ECDSA_P384_SHA384));
    let signing_flag = keys.flag("ES384");
    let verify_only_flag = format!(
        "--auth-token=jwt,pub-key={},sign-method=ES384",
        keys.public.display()
    );
    let mut refusals = Vec::new();
    for kind in [Kind::Cairn, Kind::Etcd] {
        let folder = folder.path().join(format!("{kind:?}"));
        std::fs::create_dir(&folder).unwrap();
        let start = |flag: &str| Server::start(kind, &folder, &[flag, "--bcrypt-cost=4"]);
        let mut server = start(&signing_flag);
        create_users(&server).await;
        let token = login(&server, "ann", "ann").await.unwrap();
        // After a restart with only the public key, the token still works, but a login fails.
        server.stop();
        let server = start(&verify_only_flag);
        put_and_get(&server, &token, "a/1").await.unwrap();
        refusals.push(code_and_message(login(&server, "ann", "ann").await));
    }
    assert_eq!(refusals[0], refusals[1], "cairn left, etcd right");
    let (_, message) = &refusals[0];
    assert!(message.contains("verify-only key"), "{refusals:?}");
}

#[test]
fn unusable_keys_fail_start() {
    let folder = tempfile::tempdir().unwrap();
    let keys = Keys::new(folder.path(), Some(&rcgen::PKCS_ECDSA_P256_SHA256));
    let public = keys.public.display();
    let private = keys.private.display();
    let other_folder = folder.path().join("other");
    std::fs::create_dir(&other_folder).unwrap();
    let other_keys = Keys::new(&other_folder, Some(&rcgen::PKCS_ECDSA_P256_SHA256));
    let empty = folder.path().join("empty");
    std::fs::write(&empty, "").unwrap();

    // (JWT options, a part of the expected error)
    for (options, expected) in [
        (format!("pub-key={public}"), "sign-method must be one of"),
        (
            format!("priv-key={private},sign-method=RS256"),
            "priv-key: it is no private key for this sign-method",
        ),
        (
            format!("pub-key={public},sign-method=EdDSA"),
            "pub-key is no key for this sign-method",
        ),
        (
            format!("pub-key={public},sign-method=ES384"),
            "pub-key is no key for this sign-method",
        ),
        (
            format!(
                "pub-key={public},priv-key={},sign-method=ES256",
                other_keys.private.display()
            ),
            "pub-key and priv-key do not match",
        ),
        (
            format!("priv-key={},sign-method=HS256", empty.display()),
            "priv-key is empty",
        ),
        (
            "pub-key=/nowhere,sign-method=ES256".to_owned(),
            "could not read /nowhere",
        ),
    ] {
        let data = folder.path().join("data");
        let flags = [
            format!("--data-dir={}", data.display()),
            format!("--auth-token=jwt,{options}"),
            "--listen-client-urls=http://127.0.0.1:0".to_owned(),
            "--advertise-client-urls=http://127.0.0.1:1".to_owned(),
            "--listen-peer-urls=http://127.0.0.1:0".to_owned(),
        ];
        let mut process = Process::cairn(&folder.path().join("log"), &flags, &[]);
        let exit_status = process.wait_for_exit();
        assert!(!exit_status.success(), "{options}: {exit_status}");
        assert!(
            process.log().contains(expected),
            "{options}: {}",
            process.log()
        );
    }
}
