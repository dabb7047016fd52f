//! Typical object store setups, and stores that fail. A proxy in front of the real S3 server injects the faults.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::TcpListener,
    sync::Arc,
    thread,
};

use e2e::{
    Authority, Issue, Volume,
    process::{page, wait_for_page},
};
use parking_lot::Mutex;

use super::*;

/// What happens to a request.
enum Action {
    Pass,
    Slow,
    Respond(u16, &'static str),
    CutRequest,
    CutResponse,
    WrongETag,
}

const UNAVAILABLE: Action = Action::Respond(
    503,
    "<Error><Code>SlowDown</Code><Message>Later.</Message></Error>",
);

/// Chooses an action from the head of a request and the number of earlier requests.
type Rule = fn(&str, usize) -> Action;

/// The rule, and the heads of all requests so far.
#[derive(Clone)]
struct Proxy(Arc<Mutex<(Rule, Vec<String>)>>);

impl Proxy {
    /// Routes all further requests to `store` through the proxy.
    fn start_for(store: &mut Store, rule: Rule) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy_url = format!("http://{}", listener.local_addr().unwrap());
        let server = store
            .variables
            .insert("AWS_ENDPOINT_URL", proxy_url)
            .unwrap()
            .replace("http://", "");
        let proxy = Self(Arc::new(Mutex::new((rule, Vec::new()))));
        let shared = Arc::downgrade(&proxy.0);
        listener.set_nonblocking(true).unwrap();
        thread::spawn(move || {
            while let Some(proxy) = shared.upgrade().map(Self) {
                let server = server.clone();
                match listener.accept() {
                    Ok((client, _)) => drop(thread::spawn(move || proxy.serve(&client, &server))),
                    Err(_) => sleep(Duration::from_millis(5)),
                }
            }
        });
        proxy
    }

    fn set(&self, rule: Rule) {
        self.0.lock().0 = rule;
    }

    fn has_seen(&self, substring: &str) -> bool {
        self.0.lock().1.iter().any(|head| head.contains(substring))
    }

    /// One request for each connection.
    fn serve(&self, mut client: &TcpStream, server: &str) -> io::Result<()> {
        let mut reader = BufReader::new(client);
        let head = read_head(&mut reader)?;
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or_default()];
        reader.read_exact(&mut body)?;

        let action = {
            let (rule, heads) = &mut *self.0.lock();
            heads.push(head.clone());
            rule(&head, heads.len())
        };
        match action {
            Action::Respond(code, body) => {
                return write!(
                    client,
                    "HTTP/1.1 {code} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                );
            }
            Action::Slow => sleep(Duration::from_millis(300)),
            _ => {}
        }

        let mut server = TcpStream::connect(server)?;
        write!(server, "{head}connection: close\r\n\r\n")?;
        if matches!(action, Action::CutRequest) {
            return server.write_all(&body[..body.len() / 2]);
        }
        server.write_all(&body)?;
        let mut response = Vec::new();
        server.read_to_end(&mut response)?;

        let etag = response
            .windows(7)
            .position(|name| name.eq_ignore_ascii_case(b"etag: \""));
        match (action, etag) {
            (Action::CutResponse, _) => response.truncate(response.len().saturating_sub(9)),
            (Action::WrongETag, Some(offset)) => response[offset + 7] = b'x',
            _ => {}
        }
        client.write_all(&response)
    }
}

/// Reads an HTTP head, without its final empty line.
fn read_head(reader: &mut impl BufRead) -> io::Result<String> {
    reader
        .lines()
        .take_while(|line| !line.as_ref().is_ok_and(String::is_empty))
        .map(|line| Ok(line? + "\r\n"))
        .collect()
}

fn start_with_status(store: &Store, server: &Server, folder: &Path) -> (Archiver, u16) {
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
    let proxy = Proxy::start_for(&mut store, |head, count| match count % 7 {
        0 => UNAVAILABLE,
        2 | 3 if head.starts_with("PUT") => Action::CutRequest,
        4 if head.starts_with("PUT") || head.contains(".enc HTTP") => Action::CutResponse,
        5 => Action::Slow,
        // The client sends the ETag of each part back to the store.
        _ if head.contains("partNumber") => Action::Pass,
        _ => Action::WrongETag,
    });

    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[]);
    let (archiver, port) = start_with_status(&store, &server, folder.path());
    wait_healthy(port);
    put(&etcdctl, "key");
    wait_for_page(port, "/metrics", 200, "cairn_backup_log_objects_total 1");
    archiver.stop();

    proxy.set(|_, count| {
        if count % 3 == 0 {
            UNAVAILABLE
        } else {
            Action::WrongETag
        }
    });
    let (_server, restored) = store.start_restored(&folder.path().join("restored"), &[]);
    assert_eq!(ok(restored.run(&["get", "key"])), "key\n1\n");
    // Some compatible stores reject these.
    for header in ["x-amz-checksum", "x-amz-sdk-checksum", "if-none-match"] {
        assert!(!proxy.has_seen(header), "{header}");
    }
}

#[test]
fn store_outage_is_reported_and_gap_closed() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    let proxy = Proxy::start_for(&mut store, |_, _| Action::Pass);
    let flags = short_log_flags(Kind::Cairn);
    let (server, etcdctl) = start_single(Kind::Cairn, folder.path(), &[&flags[0], &flags[1]]);
    let (_archiver, port) = start_with_status(&store, &server, folder.path());
    wait_healthy(port);

    proxy.set(|_, _| UNAVAILABLE);
    // More than the archiver may buffer: a gap shows that it stopped reading.
    let value = "x".repeat(1 << 20);
    for _ in 0..60 {
        ok(etcdctl.run_with(&["put", "long"], &value));
    }
    wait_for_page(port, "/status", 200, "SlowDown");

    let truncations = || server.log().matches("compacted Raft logs").count();
    let before = truncations();
    wait_until("a truncated log", || {
        ok(etcdctl.run_with(&["put", "long"], &value[..100_000]));
        truncations() > before + 1
    });

    let last = put(&etcdctl, "last");
    proxy.set(|_, _| Action::Pass);
    let history = store.wait_restorable(last);
    assert_eq!(
        history["restorable"].as_array().unwrap().len(),
        2,
        "{history}"
    );
    wait_healthy(port);
    assert!(
        !page(port, "/metrics")
            .unwrap()
            .1
            .contains("cairn_backup_gaps_total 0")
    );
}

#[test]
fn store_settings_apply_and_wrong_ones_fail() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    let now = ["now", "--endpoints", server.url()];
    let proxy = Proxy::start_for(&mut store, |_, _| {
        Action::Respond(
            403,
            "<Error><Code>AccessDenied</Code><Message>No.</Message></Error>",
        )
    });
    store.assert_fails(&now, "could not list s3://backups/clusters/a");

    proxy.set(|_, _| Action::Pass);
    store.assert_fails(&["list"], "there is no archive");

    store
        .variables
        .insert("AWS_SSE_KMS_KEY_ID", "alias/backups".to_owned());
    store.ok(&now);
    for head in proxy
        .0
        .lock()
        .1
        .iter()
        .filter(|head| !head.starts_with("GET") && !head.contains("uploadId"))
    {
        assert!(head.contains("aws-kms-key-id: alias/backups"), "{head}");
    }

    store.location = "s3://typo".to_owned();
    store.assert_fails(&now, "NoSuchBucket");

    // A web identity. The proxy is the token service.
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
    proxy.set(|head, _| {
        if head.contains("WebIdentityToken=of-the-pod") {
            Action::Respond(200, "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                 <AccessKeyId>temporary</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>session</SessionToken>\
                 <Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
                 </AssumeRoleWithWebIdentityResponse>")
        } else {
            Action::Respond(200, "<ListBucketResult></ListBucketResult>")
        }
    });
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
    // Amazon's rule. The real store behind the proxy checks the sum and the signature.
    let proxy = Proxy::start_for(&mut store, |head, _| {
        if head.starts_with("PUT") && !head.contains("SignedHeaders=content-md5;") {
            Action::Respond(400, "<Error><Code>InvalidRequest</Code></Error>")
        } else {
            Action::Pass
        }
    });
    store.take_base(&server);
    store.ok(&["verify"]);

    let now = ["now", "--endpoints", server.url()];
    proxy.set(|head, _| match head.split(' ').next() {
        Some("PUT") => Action::Respond(
            403,
            "<Error><Code>AccessDenied</Code><Message>No kms:GenerateDataKey</Message></Error>",
        ),
        _ => Action::Pass,
    });
    store.assert_fails(&now, "No kms:GenerateDataKey (AccessDenied)");
    assert!(proxy.has_seen("DELETE "), "the upload is not aborted");
    proxy.set(|head, _| {
        if head.contains("history.json") {
            Action::Respond(404, "<Error><Code>NoSuchBucket</Code></Error>")
        } else {
            Action::Pass
        }
    });
    store.assert_fails(&["list"], "NoSuchBucket");

    // A policy that allows only the prefix as it was typed.
    store.location = "s3://backups/a~".to_owned();
    proxy.set(|head, _| {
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
    let pair = ca.issue(folder.path(), "s3", &Issue::default());
    let flags = [
        format!("--cert={}", pair.certificate.display()),
        format!("--key={}", pair.key.display()),
    ];
    let mut store = Store::s3(folder.path(), &flags);
    let bundle = folder.path().join("ca.crt");
    fs::write(&bundle, ca.pem()).unwrap();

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

    // Retention also depends on the member's clock, which the member records once a second.
    sleep(Duration::from_secs(2));
    let _archiver = Archiver::start(
        &store,
        &server,
        &folder.path().join("archiver.log"),
        &["--keep-last=2"],
    );
    wait_until("two bases", || {
        store.histories()[0]["bases"].as_array().unwrap().len() == 2
    });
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
    let (_archiver, port) = start_with_status(&store, &server, folder.path());
    store.wait_restorable(1);
    wait_for_page(port, "/status", 200, "ArchiveNearlyFull");
    let filler = volume.path().join("filler");
    fs::write(&filler, vec![0; 8 << 20]).unwrap_err();
    let last = put(&etcdctl, "key");
    store.assert_fails(&["now", "--endpoints", server.url()], "No space left");
    let target = volume.path().join("restored");
    store.assert_fails(
        &["restore", "--data-dir", target.to_str().unwrap()],
        "temporary files need",
    );
    wait_for_page(port, "/status", 200, "StoreFailing");
    fs::remove_file(filler).unwrap();
    assert_eq!(
        store.wait_restorable(last)["bases"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    assert_eq!(fs::read_dir(volume.path()).unwrap().count(), 1);
}
