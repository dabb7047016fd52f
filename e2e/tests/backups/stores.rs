//! Typical object store setups, and stores that fail. A proxy in front of the real S3 server injects the faults.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpListener,
    sync::Arc,
    thread,
};

use e2e::{
    Authority, CertificateSpec, Volume,
    process::{page, wait_for_page},
};
use parking_lot::Mutex;

use super::*;

/// What the proxy does with a request.
pub(super) enum Action {
    Pass,
    Delay,
    /// Responds with this HTTP status and body, without asking the S3 server.
    Respond(u16, &'static str),
    /// Responds with this HTTP status and header line.
    RespondWithHeader(u16, &'static str),
    /// Adds a header line to the response.
    AddHeader(&'static str),
    TruncateRequest,
    TruncateResponse,
    WrongETag,
    /// Responds with 403 in place of 404, as older Ceph does if a policy limits listings to a prefix.
    DenyIfMissing,
}

pub(super) const ACCESS_DENIED: &str = "<Error><Code>AccessDenied</Code></Error>";

const RESPOND_SLOW_DOWN: Action = Action::Respond(
    503,
    "<Error><Code>SlowDown</Code><Message>Later.</Message></Error>",
);

/// Chooses an action from a request's HTTP head and the number of requests so far, including this one.
type FaultRule = fn(&str, usize) -> Action;

/// An HTTP proxy in front of the S3 server, which injects faults by a rule.
#[derive(Clone)]
pub(super) struct Proxy(Arc<Mutex<ProxyState>>);

struct ProxyState {
    rule: FaultRule,
    /// The HTTP heads of all requests so far.
    request_heads: Vec<String>,
}

impl Proxy {
    /// Routes all further requests to `store` through the proxy.
    pub fn start_for(store: &mut Store, rule: FaultRule) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server_address = store.address();
        store.replace_in_endpoint(&server_address, &listener.local_addr().unwrap().to_string());
        let state = ProxyState {
            rule,
            request_heads: Vec::new(),
        };
        let proxy = Self(Arc::new(Mutex::new(state)));
        // The thread holds a weak reference, so it ends when the test drops the proxy.
        let weak_state = Arc::downgrade(&proxy.0);
        listener.set_nonblocking(true).unwrap();
        thread::spawn(move || {
            while let Some(proxy) = weak_state.upgrade().map(Self) {
                let server_address = server_address.clone();
                match listener.accept() {
                    Ok((client, _)) => {
                        drop(thread::spawn(move || proxy.serve(&client, &server_address)))
                    }
                    Err(_) => sleep(Duration::from_millis(5)),
                }
            }
        });
        proxy
    }

    pub fn set_rule(&self, rule: FaultRule) {
        self.0.lock().rule = rule;
    }

    pub fn has_seen(&self, substring: &str) -> bool {
        self.0
            .lock()
            .request_heads
            .iter()
            .any(|head| head.contains(substring))
    }

    /// Returns and forgets the heads of the requests so far.
    pub fn take_heads(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().request_heads)
    }

    /// Serves one request, after which the connection closes.
    fn serve(&self, mut client: &TcpStream, server_address: &str) -> io::Result<()> {
        let (head, body) = read_request(&mut BufReader::new(client))?;
        let action = {
            let ProxyState {
                rule,
                request_heads,
            } = &mut *self.0.lock();
            request_heads.push(head.clone());
            rule(&head, request_heads.len())
        };
        match action {
            Action::Respond(code, body) => {
                return write!(
                    client,
                    "HTTP/1.1 {code} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                );
            }
            Action::RespondWithHeader(code, header) => {
                return write!(
                    client,
                    "HTTP/1.1 {code} X\r\nconnection: close\r\n{header}\r\n\r\n"
                );
            }
            Action::Delay => sleep(Duration::from_millis(300)),
            _ => {}
        }

        let mut server = TcpStream::connect(server_address)?;
        write!(server, "{head}connection: close\r\n\r\n")?;
        if matches!(action, Action::TruncateRequest) {
            return server.write_all(&body[..body.len() / 2]);
        }
        server.write_all(&body)?;
        let mut response = Vec::new();
        server.read_to_end(&mut response)?;

        let etag_prefix = b"etag: \"";
        let etag_offset = response
            .windows(etag_prefix.len())
            .position(|window| window.eq_ignore_ascii_case(etag_prefix));
        match (action, etag_offset) {
            // The last few bytes of the response are lost.
            (Action::TruncateResponse, _) => response.truncate(response.len().saturating_sub(9)),
            (Action::AddHeader(header), Some(offset)) => {
                response.splice(offset..offset, format!("{header}\r\n").into_bytes());
            }
            (Action::DenyIfMissing, _) if response.starts_with(b"HTTP/1.1 404") => {
                response = format!("HTTP/1.1 403 X\r\nconnection: close\r\n\r\n{ACCESS_DENIED}")
                    .into_bytes();
            }
            (Action::WrongETag, Some(offset)) => response[offset + etag_prefix.len()] = b'x',
            _ => {}
        }
        client.write_all(&response)
    }
}

/// Reads an HTTP request. Returns its head without the final empty line, and its body.
pub(super) fn read_request(reader: &mut impl BufRead) -> io::Result<(String, Vec<u8>)> {
    let head: String = reader
        .lines()
        .take_while(|line| !line.as_ref().is_ok_and(String::is_empty))
        .map(|line| Ok(line? + "\r\n"))
        .collect::<io::Result<_>>()?;
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or_default()];
    reader.read_exact(&mut body)?;
    Ok((head, body))
}

/// Starts an archiver, and returns it with the port of its status and metrics pages.
pub(super) fn start_archiver_with_status_port(
    store: &Store,
    server: &Server,
    folder: &Path,
) -> (Archiver, u16) {
    let port = free_port();
    let flag = format!("--listen-metrics-url=http://127.0.0.1:{port}");
    (
        Archiver::start(store, server, &folder.join("archiver.log"), &[&flag]),
        port,
    )
}

fn wait_healthy(port: u16) {
    wait_for_page(port, "/status", 200, r#""problems":[]"#);
}

#[test]
fn flaky_store_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    // While the archiver runs, the requests rotate through all kinds of faults.
    let proxy = Proxy::start_for(&mut store, |head, request_number| {
        match request_number % 7 {
            0 => RESPOND_SLOW_DOWN,
            2 | 3 if head.starts_with("PUT") => Action::TruncateRequest,
            4 if head.starts_with("PUT") || head.contains(".enc HTTP") => Action::TruncateResponse,
            5 => Action::Delay,
            // The client sends each part's ETag back to complete an upload, so a part must keep its true ETag.
            _ if head.contains("partNumber") => Action::Pass,
            _ => Action::WrongETag,
        }
    });

    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let (archiver, port) = start_archiver_with_status_port(&store, &server, folder.path());
    wait_healthy(port);
    put(&etcdctl, "key");
    wait_for_page(port, "/metrics", 200, "cairn_backup_log_objects_total 1");
    archiver.stop();

    // The restore must succeed although every third request fails and all ETags are wrong.
    proxy.set_rule(|_, request_number| {
        if request_number % 3 == 0 {
            RESPOND_SLOW_DOWN
        } else {
            Action::WrongETag
        }
    });
    let (_server, restored_etcdctl) = store.start_restored(&folder.path().join("restored"), &[]);
    assert_eq!(
        assert_success(restored_etcdctl.run(&["get", "key"])),
        "key\n1\n"
    );
    // Cairn must not send these headers, because some S3-compatible stores reject them.
    for header in ["x-amz-checksum", "x-amz-sdk-checksum", "if-none-match"] {
        assert!(!proxy.has_seen(header), "{header}");
    }
}

#[test]
#[ignore = "it waits out an outage: make full SHARD=clouds"]
fn store_outage_is_reported_and_gap_closed() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    let proxy = Proxy::start_for(&mut store, |_, _| Action::Pass);
    let flags = short_log_flags(Kind::Cairn);
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[&flags[0], &flags[1]]);
    let (_archiver, port) = start_archiver_with_status_port(&store, &server, folder.path());
    wait_healthy(port);

    proxy.set_rule(|_, _| RESPOND_SLOW_DOWN);
    // Write 60 MiB during the outage. That is more than the archiver may buffer, so it stops reading the journal.
    let value = "x".repeat(1 << 20);
    for _ in 0..60 {
        assert_success(etcdctl.run_with_input(&["put", "long"], &value));
    }
    wait_for_page(port, "/status", 200, "SlowDown");

    // Write until the member has truncated its log twice, and so has lost entries that the archiver still needs.
    let truncations = || server.log().matches("compacted Raft logs").count();
    let before = truncations();
    wait_until("a truncated log", || {
        assert_success(etcdctl.run_with_input(&["put", "long"], &value[..100_000]));
        truncations() > before + 1
    });

    // After the outage the archive has two ranges with a gap between them, and the gap is counted.
    let last_revision = put(&etcdctl, "last");
    proxy.set_rule(|_, _| Action::Pass);
    let history = store.wait_restorable(last_revision);
    assert_eq!(
        history["restorable"].as_array().unwrap().len(),
        2,
        "{history}"
    );
    wait_healthy(port);
    let (_, metrics) = page(port, "/metrics").unwrap();
    assert!(!metrics.contains("cairn_backup_gaps_total 0"));
}

#[test]
fn store_settings_apply_and_wrong_ones_fail() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    let backup_now = ["now", "--endpoints", server.url()];
    // A store that denies access gives another error than a store without an archive.
    let proxy = Proxy::start_for(&mut store, |_, _| {
        Action::Respond(
            403,
            "<Error><Code>AccessDenied</Code><Message>No.</Message></Error>",
        )
    });
    store.assert_fails(&backup_now, "could not list s3://backups/clusters/a");

    proxy.set_rule(|_, _| Action::Pass);
    store.assert_fails(&["list"], "there is no archive");

    // Each request that creates an object must name the configured KMS key. Later steps of a multipart upload need not.
    store
        .variables
        .insert("AWS_SSE_KMS_KEY_ID", "alias/backups".to_owned());
    store.run_expecting_success(&backup_now);
    for head in proxy
        .0
        .lock()
        .request_heads
        .iter()
        .filter(|head| !head.starts_with("GET") && !head.contains("uploadId"))
    {
        assert!(head.contains("aws-kms-key-id: alias/backups"), "{head}");
    }

    store.location = "s3://typo".to_owned();
    store.assert_fails(&backup_now, "NoSuchBucket");

    // With a web identity, Cairn exchanges its token for temporary credentials. The proxy plays the token service.
    let token = folder.path().join("token");
    fs::write(&token, "of-the-pod").unwrap();
    store
        .variables
        .retain(|name, _| *name == "AWS_ENDPOINT_URL");
    store.variables.extend([
        (
            "AWS_ENDPOINT_URL_STS",
            store.variables["AWS_ENDPOINT_URL"].clone(),
        ),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.display().to_string()),
        ("AWS_ROLE_ARN", "arn:aws:iam::1:role/backups".to_owned()),
    ]);
    proxy.set_rule(|head, _| {
        if head.contains("WebIdentityToken=of-the-pod") {
            Action::Respond(200, "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                 <AccessKeyId>temporary</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>session</SessionToken>\
                 <Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
                 </AssumeRoleWithWebIdentityResponse>")
        } else {
            Action::Respond(200, "<ListBucketResult></ListBucketResult>")
        }
    });
    // The login succeeds, so the command gets as far as finding the bucket empty.
    store.assert_fails(&["list"], "there is no archive");
    assert!(
        proxy.has_seen("Credential=temporary/") && proxy.has_seen("x-amz-security-token: session")
    );
}

#[test]
fn object_lock_uploads_work_and_errors_keep_reason() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    // Like Amazon S3 with Object Lock, the proxy refuses uploads without a signed Content-MD5 header. The real store
    // behind the proxy checks the checksum and the signature.
    let proxy = Proxy::start_for(&mut store, |head, _| {
        if head.starts_with("PUT") && !head.contains("SignedHeaders=content-md5;") {
            Action::Respond(400, "<Error><Code>InvalidRequest</Code></Error>")
        } else {
            Action::Pass
        }
    });
    store.take_base(&server);
    store.run_expecting_success(&["verify"]);

    // Errors must include the store's reason, and a refused upload must be aborted.
    let backup_now = ["now", "--endpoints", server.url()];
    proxy.set_rule(|head, _| match head.split(' ').next() {
        Some("PUT") => Action::Respond(
            403,
            "<Error><Code>AccessDenied</Code><Message>No kms:GenerateDataKey</Message></Error>",
        ),
        _ => Action::Pass,
    });
    store.assert_fails(&backup_now, "No kms:GenerateDataKey (AccessDenied)");
    assert!(proxy.has_seen("DELETE "), "the upload is not aborted");
    proxy.set_rule(|head, _| {
        if head.contains("history.json") {
            Action::Respond(404, "<Error><Code>NoSuchBucket</Code></Error>")
        } else {
            Action::Pass
        }
    });
    store.assert_fails(&["list"], "NoSuchBucket");

    // Cairn also looks for an archive under the percent-encoded prefix of earlier releases: "a%7E", which a URL
    // encodes again as "a%257E". A policy that denies that prefix must not fail the backup.
    store.location = "s3://backups/a~".to_owned();
    proxy.set_rule(|head, _| {
        if head.contains("a%257E") {
            Action::Respond(403, "<Error><Code>AccessDenied</Code></Error>")
        } else {
            Action::Pass
        }
    });
    store.take_base(&server);
    assert!(proxy.has_seen("a%257E"));
}

#[test]
fn store_with_private_ca_is_used_and_pruned() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("private");
    let key_files = ca.issue(folder.path(), "s3", &CertificateSpec::default());
    let flags = [
        format!("--cert={}", key_files.certificate.display()),
        format!("--key={}", key_files.key.display()),
    ];
    let mut store = Store::s3(folder.path(), &flags);
    let bundle = folder.path().join("ca.crt");
    fs::write(&bundle, ca.pem()).unwrap();

    // The store's certificate is refused until its CA is configured.
    store.replace_in_endpoint("http://", "https://");
    store.assert_fails(&["list"], "certificate");
    store
        .variables
        .insert("AWS_CA_BUNDLE", bundle.display().to_string());

    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    for key in ["a", "b", "c", "d"] {
        put(&etcdctl, key);
        store.take_base(&server);
    }

    // Retention also depends on the member's clock. Wait until the member has recorded it, which it does every second.
    sleep(Duration::from_secs(2));
    let _archiver = Archiver::start(
        &store,
        &server,
        &folder.path().join("archiver.log"),
        &["--keep=0s", "--keep-last=2"],
    );
    wait_until("two bases", || {
        store.histories()[0]["bases"].as_array().unwrap().len() == 2
    });
    // The bases had revisions 2 to 5, so the older of the remaining two has revision 4.
    let bases = &store.histories()[0]["bases"];
    assert!(
        bases[0]["revision"] == 4 && bases[1]["verified"].is_string(),
        "{bases}"
    );
}

#[test]
fn full_disk_is_reported_without_partial_objects() {
    let folder = tempfile::tempdir().unwrap();
    let volume = Volume::new(4 << 20);
    let store = Store::folder(volume.path());
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let (_archiver, port) = start_archiver_with_status_port(&store, &server, folder.path());
    store.wait_restorable(1);
    wait_for_page(port, "/status", 200, "ArchiveNearlyFull");

    // Fill the 4 MiB volume with a write that cannot fit. Backups and restores then fail with a clear message.
    let filler = volume.path().join("filler");
    fs::write(&filler, vec![0; 8 << 20]).unwrap_err();
    let last_revision = put(&etcdctl, "key");
    store.assert_fails(&["now", "--endpoints", server.url()], "No space left");
    let target = volume.path().join("restored");
    store.assert_fails(
        &["restore", "--data-dir", target.to_str().unwrap()],
        "temporary files need",
    );
    wait_for_page(port, "/status", 200, "StoreFailing");

    // With free space the archiver catches up. The failed backup and restore have left no base and no folder behind.
    fs::remove_file(filler).unwrap();
    assert_eq!(
        store.wait_restorable(last_revision)["bases"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    assert_eq!(fs::read_dir(volume.path()).unwrap().count(), 1);
}
