//! Credentials without static keys. Mocks on loopback play the identity services, and each test names its mock in the
//! provider's own variable, so that no request goes to a real metadata address.

use std::{
    io::{BufReader, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    sync::{Arc, Weak},
    thread,
};

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use e2e::{Authority, CertificateSpec};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::json;

use super::{
    clouds::fill_three_parts,
    stores::{Action, Proxy, read_request},
    *,
};

const AMBIENT: (&str, &str) = ("CAIRN_AMBIENT_CREDENTIALS", "true");
/// A proxy that does not exist. Requests to a metadata service must not use one.
const DEAD_PROXY: (&str, &str) = ("HTTP_PROXY", "http://127.0.0.1:1");
/// The lifetime of the mocks' credentials. Clients renew those that have less than a few minutes left.
const LIFETIME: SignedDuration = SignedDuration::from_secs(120);

/// Returns the body for a request's text and number; `None` refuses it.
type Responder = fn(&str, usize) -> Option<String>;

/// An identity service.
struct Mock {
    address: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    fn start(respond: Responder) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let mock = Self {
            address: listener.local_addr().unwrap().to_string(),
            requests: Arc::default(),
        };
        let requests: Weak<_> = Arc::downgrade(&mock.requests);
        thread::spawn(move || {
            while let Some(requests) = requests.upgrade() {
                let Ok((mut client, _)) = listener.accept() else {
                    sleep(Duration::from_millis(5));
                    continue;
                };
                let (head, body) = read_request(&mut BufReader::new(&client)).unwrap();
                let request = head + &String::from_utf8(body).unwrap();
                let mut requests = requests.lock();
                let (status, body) = respond(&request, requests.len())
                    .map_or((403, "not for you".to_owned()), |body| (200, body));
                requests.push(request);
                let _ = write!(
                    client,
                    "HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}"
                );
            }
        });
        mock
    }

    fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    fn request_count(&self) -> usize {
        self.requests.lock().len()
    }
}

impl Store {
    /// Replaces all variables except the endpoint.
    fn set_identity(&mut self, variables: &[(&'static str, &str)]) {
        let endpoint_variable = self.endpoint_variable;
        self.variables.retain(|name, _| *name == endpoint_variable);
        let variables = variables
            .iter()
            .map(|(name, value)| (*name, (*value).to_owned()));
        self.variables.extend(variables);
    }
}

/// An S3 bucket that takes any credentials, behind a proxy that records them.
fn lenient_s3(folder: &Path) -> (Store, Proxy) {
    let mut store = Store::s3(folder, &[]);
    let url = store.start_google_api(folder);
    store.variables.insert(store.endpoint_variable, url);
    let proxy = Proxy::start_for(&mut store, delay_parts);
    (store, proxy)
}

fn delay_parts(head: &str, _: usize) -> Action {
    if head.contains("partNumber") {
        Action::Delay
    } else {
        Action::Pass
    }
}

/// Takes a base in three parts, and asserts that its last part had newer credentials than its first.
fn assert_renewed_during_upload(store: &Store, proxy: &Proxy, server: &Server, header: &str) {
    proxy.take_heads();
    store.take_base(server);
    let heads = proxy.take_heads();
    let credentials_of = |part: &str| {
        let head = heads.iter().find(|head| head.contains(part)).unwrap();
        head.lines().find(|line| line.starts_with(header)).unwrap()
    };
    assert_ne!(
        credentials_of("partNumber=1"),
        credentials_of("partNumber=3")
    );
}

fn write_file(folder: &Path, name: &str, content: &str) -> String {
    let path = folder.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, content).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    path.display().to_string()
}

fn amazon_credentials(number: usize) -> String {
    let credentials = json!({
        "AccessKeyId": "temporary",
        "SecretAccessKey": "secret",
        "Token": format!("session-{number}"),
        "Expiration": (Timestamp::now() + LIFETIME).to_string(),
    });
    credentials.to_string()
}

#[test]
fn amazon_roles_are_used_when_asked_for_and_renewed() {
    let folder = tempfile::tempdir().unwrap();
    let (mut store, proxy) = lenient_s3(folder.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    fill_three_parts(&etcdctl);

    // Version 2 of the instance metadata service wants a session token first.
    let instance = Mock::start(|request, number| {
        if request.starts_with("PUT /latest/api/token ") {
            return Some("ticket".to_owned());
        }
        let credentials = "GET /latest/meta-data/iam/security-credentials/";
        let role = request
            .strip_prefix(credentials)
            .filter(|_| request.contains("token: ticket"))?;
        Some(if role.starts_with("backups ") {
            amazon_credentials(number)
        } else {
            "backups".to_owned()
        })
    });
    let url = instance.url() + "/";
    let instance_url = ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &url[..]);
    store.set_identity(&[instance_url]);
    store.assert_fails(&["list"], "there are no credentials");
    assert_eq!(instance.request_count(), 0);
    store.set_identity(&[instance_url, AMBIENT]);
    assert_renewed_during_upload(&store, &proxy, &server, "x-amz-security-token");

    // The role of a pod comes before that of its node. Only an address that is not loopback would use a proxy.
    let agent = Mock::start(|request, number| {
        request
            .contains("authorization: of-the-pod")
            .then(|| amazon_credentials(number))
    });
    let agent_url = agent.url().replace("127.0.0.1", e2e::HttpProxy::HOST) + "/v1/credentials";
    let token_file = write_file(folder.path(), "token", "of-the-pod");
    store.set_identity(&[
        instance_url,
        AMBIENT,
        DEAD_PROXY,
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &agent_url),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &token_file),
    ]);
    let requests_before = instance.request_count();
    assert_renewed_during_upload(&store, &proxy, &server, "x-amz-security-token");

    // A refused pod does not fall back to its node, and the error names what has refused.
    fs::write(&token_file, "expired").unwrap();
    store.assert_fails(&["list"], "got no credentials from EKS Pod Identity");
    assert_eq!(instance.request_count(), requests_before);
}

#[test]
fn amazon_profiles_give_keys_programs_and_settings() {
    let folder = tempfile::tempdir().unwrap();
    let home = folder.path();
    let (mut store, proxy) = lenient_s3(home);
    let (server, _) = start_single(Kind::Cairn, home, &[]);
    store.take_base(&server);
    let endpoint = store.variables[store.endpoint_variable].clone();
    let print = |key: &str| {
        format!(r#"echo '{{"Version": 1, "AccessKeyId": "{key}", "SecretAccessKey": "s"}}'"#)
    };
    let settings = format!("region = eu-west-1\nendpoint_url = {endpoint}");
    let config = format!(
        "[profile keys]\n{settings}\n[profile program]\n{settings}\ncredential_process = {}\n\
         [profile sso]\n{settings}\nsso_session = work\n[profile expired]\n{settings}\nsso_session = work\n",
        print("printed")
    );
    write_file(home, ".aws/config", &config);
    write_file(
        home,
        ".aws/credentials",
        "[keys]\naws_access_key_id = stored\naws_secret_access_key = s\n",
    );
    let cli = format!(
        "#!/bin/sh\n[ \"$*\" = 'configure export-credentials --format=process --profile=sso' ] || \
         {{ echo 'Token has expired' >&2; exit 255; }}\n{}\n",
        print("exported")
    );
    write_file(home, "bin/aws", &cli);

    let mut use_profile = |name: &str| {
        let home = home.display();
        store.variables = [
            ("HOME", home.to_string()),
            ("PATH", format!("{home}/bin:/bin")),
            ("AWS_PROFILE", name.to_owned()),
        ]
        .into();
        store.run(&["list"])
    };
    for (profile, key) in [
        ("keys", "stored"),
        ("program", "printed"),
        ("sso", "exported"),
    ] {
        proxy.take_heads();
        let output = use_profile(profile);
        assert!(output.status.success(), "{profile}: {output:?}");
        assert!(proxy.has_seen(&format!("Credential={key}/")) && proxy.has_seen("/eu-west-1/s3/"));
    }
    for (profile, message) in [
        ("expired", "AWS CLI 2: Token has expired"),
        ("typo", "has that profile"),
    ] {
        let errors = String::from_utf8(use_profile(profile).stderr).unwrap();
        assert!(errors.contains(message), "{errors}");
    }
}

#[test]
fn bucket_in_another_region_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let (store, proxy) = lenient_s3(folder.path());
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    proxy.set_rule(|head, _| {
        if head.contains("/eu-north-1/s3/") {
            Action::Pass
        } else {
            Action::RespondWithHeader(301, "x-amz-bucket-region: eu-north-1")
        }
    });
    store.take_base(&server);
    store.run_expecting_success(&["verify"]);

    // A store that redirects again is not followed.
    proxy.set_rule(|head, _| {
        if head.contains("/a/s3/") {
            Action::RespondWithHeader(400, "x-amz-bucket-region: b")
        } else {
            Action::RespondWithHeader(301, "x-amz-bucket-region: a")
        }
    });
    store.assert_fails(&["list"], "the bucket is in the region b");
}

#[test]
fn google_metadata_server_is_used_when_asked_for_and_renews() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::gcs(folder.path());
    let proxy = Proxy::start_for(&mut store, delay_parts);
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    fill_three_parts(&etcdctl);
    let metadata = Mock::start(|request, number| {
        let is_valid = request.contains("/service-accounts/default/token")
            && request.contains("metadata-flavor: Google");
        let token =
            json!({ "access_token": format!("token-{number}"), "expires_in": LIFETIME.as_secs() });
        is_valid.then(|| token.to_string())
    });
    // The client tries the host, and then the address.
    let [host, ip] =
        ["GCE_METADATA_HOST", "GCE_METADATA_IP"].map(|name| (name, &metadata.address[..]));

    store.set_identity(&[host, ip]);
    store.assert_fails(&["list"], "there are no credentials");
    assert_eq!(metadata.request_count(), 0);
    store.set_identity(&[host, ip, AMBIENT]);
    assert_renewed_during_upload(&store, &proxy, &server, "authorization: Bearer token-");

    // A file of a kind that is not supported is an error, and no reason to ask the metadata server.
    let file = write_file(
        folder.path(),
        "federated.json",
        r#"{"type": "external_account"}"#,
    );
    store.set_identity(&[host, ip, AMBIENT, ("GOOGLE_APPLICATION_CREDENTIALS", &file)]);
    store.assert_fails(&["list"], "external_account");
}

/// A response with a token for Azure's storage. Azurite checks its claims, and no signature.
fn azure_token() -> String {
    let now = Timestamp::now().as_second();
    let expiry = now + LIFETIME.as_secs();
    let claims = json!({
        "aud": "https://storage.azure.com",
        "iss": "https://sts.windows.net/tenant/",
        "iat": now - 10,
        "nbf": now - 10,
        "exp": expiry,
    });
    let [header, claims] = [json!({ "alg": "RS256", "typ": "JWT" }), claims]
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
    let token = format!("{header}.{claims}.c2lnbmF0dXJl");
    json!({ "access_token": token, "expires_in": LIFETIME.as_secs(), "expires_on": expiry.to_string() }).to_string()
}

#[test]
#[ignore = "needs Azurite: make full SHARD=clouds"]
fn azure_identities_are_used_when_asked_for_and_renewed() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let ca = Authority::new("private");
    let files = ca.issue(folder, "azurite", &CertificateSpec::default());
    let [certificate, key] = [files.certificate, files.key].map(|path| path.display().to_string());
    let flags = ["--oauth", "basic", "--cert", &certificate, "--key", &key].map(str::to_owned);
    let mut store = Store::azure(folder, &flags);
    let (server, etcdctl) = start_single(Kind::Cairn, folder, &[]);
    fill_three_parts(&etcdctl);

    let entra = Mock::start(|request, _| {
        let has_proof = request.contains("client_assertion=of-the-pod")
            || request.contains("client_secret=password");
        (request.starts_with("POST /tenant/oauth2/v2.0/token ") && has_proof).then(azure_token)
    });
    let machine = Mock::start(|request, _| {
        (request.contains("metadata: true") && request.contains("client_id=app")).then(azure_token)
    });
    let ca_file = write_file(folder, "ca.crt", &ca.pem());
    let token_file = write_file(folder, "token", "of-the-pod");
    let (authority, identity_endpoint) = (entra.url() + "/", machine.url());
    let common = [
        ("SSL_CERT_FILE", &ca_file[..]),
        ("AZURE_STORAGE_ACCOUNT", clouds::AZURE_ACCOUNT),
        ("AZURE_CLIENT_ID", "app"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_AUTHORITY_HOST", &authority),
        ("IDENTITY_ENDPOINT", &identity_endpoint),
    ];

    store.set_identity(&common);
    store.assert_fails(&["list"], "there are no credentials");
    assert_eq!(entra.request_count() + machine.request_count(), 0);
    for (variable, mock) in [
        (("AZURE_FEDERATED_TOKEN_FILE", &token_file[..]), &entra),
        (("AZURE_CLIENT_SECRET", "password"), &entra),
        (AMBIENT, &machine),
    ] {
        store.set_identity(&[&common[..], &[variable]].concat());
        let requests_before = mock.request_count();
        store.take_base(&server);
        assert!(mock.request_count() > requests_before + 1, "{variable:?}");
    }

    let printed = json!({ "accessToken": json(&azure_token())["access_token"], "expiresOn": "2100-01-01 00:00:00.000000", "tokenType": "Bearer" });
    write_file(folder, "bin/az", &format!("#!/bin/sh\necho '{printed}'\n"));
    let path = folder.join("bin").display().to_string();
    store.set_identity(
        &[
            &common[..],
            &[("AZURE_USE_AZURE_CLI", "true"), ("PATH", &path)],
        ]
        .concat(),
    );
    store.run_expecting_success(&["check"]);

    store.set_identity(&[&common[..], &[("AZURE_CLIENT_SECRET", "wrong"), AMBIENT]].concat());
    store.assert_fails(
        &["list"],
        "got no credentials from the service principal app",
    );
}
