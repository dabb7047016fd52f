//! The gateway over TLS: HTTP/1.1 and HTTP/2, and client certificates with a common name.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use e2e::{Authority, Issue, KeyFiles, Kind, Member, replace};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tls::{Options, Pair, Tls};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::pki_types::ServerName};

use super::http::{LIMIT, comparable};

/// Connects, with or without a client certificate.
async fn connect(
    ca: &Path,
    key_files: Option<&KeyFiles>,
    port: u16,
    alpn: &str,
) -> TlsStream<TcpStream> {
    let options = Options {
        certificate: key_files.map(|key_files| Pair {
            certificate: key_files.certificate.clone(),
            key: key_files.key.clone(),
        }),
        trusted_ca: Some(ca.to_owned()),
        ..Options::default()
    };
    let tls = Tls::load("test", options).unwrap();
    let mut config = (*tls.client_config().unwrap()).clone();
    config.alpn_protocols = vec![alpn.as_bytes().to_vec()];

    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    connector.connect(name, stream).await.unwrap()
}

/// A plaintext port that forwards HTTP/1.1 connections to a TLS port. It stays open until the tests end.
pub fn plain_port(ca: &Path, port: u16) -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let plain = listener.local_addr().unwrap().port();
    listener.set_nonblocking(true).unwrap();
    let ca = ca.to_owned();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let ca = ca.clone();
                tokio::spawn(async move {
                    let mut secured = connect(&ca, None, port, "http/1.1").await;
                    // Either side may close the connection abruptly.
                    let _ = tokio::io::copy_bidirectional(&mut stream, &mut secured).await;
                });
            }
        });
    });
    plain
}

/// Posts and returns the code and the JSON, or the text.
async fn post(stream: TlsStream<TcpStream>, alpn: &str, path: &str, body: &str) -> (u16, String) {
    let request = hyper::Request::post(format!("https://127.0.0.1{path}"))
        .header("host", "127.0.0.1")
        // Without this header, etcd mistakes its own certificate for the client's.
        .header("accept", "*/*")
        .body(Full::new(Bytes::from(body.to_owned())))
        .unwrap();

    let io = TokioIo::new(stream);
    let response = match alpn {
        "h2" => {
            let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await;
            let (mut sender, connection) = handshake.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await
        }
        _ => {
            let handshake = hyper::client::conn::http1::handshake(io).await;
            let (mut sender, connection) = handshake.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await
        }
    };

    let response = response.unwrap();
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, comparable(std::str::from_utf8(&body).unwrap()))
}

/// etcd calls itself for REST requests, and may have a separate client certificate for that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_only_certificate_works_with_client_cert_file() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let server_only = Issue {
        for_clients: false,
        ..Issue::default()
    };
    let server_only = ca.issue(folder.path(), "answers", &server_only);
    let client_certificate = ca.issue(folder.path(), "calls", &Issue::default());

    let flag = |name: &str, file: &Path| format!("--{name}={}", file.display());
    let flags = vec![
        flag("cert-file", &server_only.certificate),
        flag("key-file", &server_only.key),
        flag("client-cert-file", &client_certificate.certificate),
        flag("client-key-file", &client_certificate.key),
        flag("trusted-ca-file", &bundle),
        "--client-cert-auth".to_owned(),
        flag("peer-cert-file", &client_certificate.certificate),
        flag("peer-key-file", &client_certificate.key),
        flag("peer-trusted-ca-file", &bundle),
    ];

    for kind in [Kind::Etcd, Kind::Cairn] {
        let member = Member::new(kind, &format!("{kind:?}")).with_tls(flags.clone());
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();
        let port = server.url().rsplit_once(':').unwrap().1.parse().unwrap();
        let stream = connect(&bundle, Some(&client_certificate), port, "h2").await;
        let put = r#"{"key":"Zm9v","value":"YmFy"}"#;
        let (status, responses) = post(stream, "h2", "/v3/kv/put", put).await;
        assert_eq!(status, 200, "{kind:?}: {responses}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_common_name_is_refused_by_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let key_files = ca.issue(folder.path(), "member", &Issue::default());
    let root = Issue {
        name: "root",
        ..Issue::default()
    };
    let root = ca.issue(folder.path(), "root", &root);
    let nameless = Issue {
        name: "",
        ..Issue::default()
    };
    let nameless = ca.issue(folder.path(), "nameless", &nameless);

    let flags = |prefix: &str| {
        let path = |path: &Path| path.display().to_string();
        [
            format!("--{prefix}cert-file={}", path(&key_files.certificate)),
            format!("--{prefix}key-file={}", path(&key_files.key)),
            format!("--{prefix}trusted-ca-file={}", path(&bundle)),
            format!("--{prefix}client-cert-auth"),
        ]
    };

    let mut responses = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let all = [flags(""), flags("peer-")].concat();
        let member = Member::new(kind, &format!("{kind:?}")).with_tls(all);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();
        let port = server.url().rsplit_once(':').unwrap().1.parse().unwrap();

        let mut transcript = Vec::new();
        let mut record_post = async |certificate: &KeyFiles, alpn: &str, path: &str, body: &str| {
            let exchange = async {
                let stream = connect(&bundle, Some(certificate), port, alpn).await;
                post(stream, alpn, path, body).await
            };
            let (status, text) = tokio::time::timeout(LIMIT, exchange).await.unwrap();
            // The IDs of the servers differ, so only the status code and the error are compared.
            let text = if status == 200 { String::new() } else { text };
            transcript.push((path.to_owned(), alpn.to_owned(), status, text));
        };

        let put = r#"{"key":"Zm9v","value":"YmFy"}"#;
        for alpn in ["h2", "http/1.1"] {
            record_post(&root, alpn, "/v3/kv/put", put).await;
            record_post(&root, alpn, "/v3beta/kv/put", put).await;
            record_post(&root, alpn, "/v3/kv/put", "{").await;
        }

        for (path, body) in [
            ("/v3/auth/user/add", r#"{"name":"root","password":"r"}"#),
            ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
            ("/v3/auth/enable", "{}"),
        ] {
            record_post(&root, "h2", path, body).await;
        }

        for alpn in ["h2", "http/1.1"] {
            for certificate in [&root, &nameless] {
                record_post(certificate, alpn, "/v3/kv/put", put).await;
                record_post(certificate, alpn, "/v3beta/kv/put", put).await;
                record_post(certificate, alpn, "/version", "").await;
            }
        }
        responses.push(transcript);
    }

    assert_eq!(responses[1], responses[0]);
    let refused = responses[1]
        .iter()
        .filter(|(_, _, status, text)| *status == 400 && text.starts_with("CommonName of client"));
    assert_eq!(refused.count(), 4, "{:?}", responses[1]);
}
