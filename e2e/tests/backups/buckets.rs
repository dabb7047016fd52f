//! Reaching a bucket: HTTP proxies, and the spelling of hosts and prefixes.

use e2e::{Authority, HttpProxy, Issue};

use super::*;

impl Store {
    pub(super) fn replace_in_endpoint(&mut self, old: &str, new: &str) {
        let endpoint = self.variables.get_mut("AWS_ENDPOINT_URL").unwrap();
        *endpoint = endpoint.replace(old, new);
    }
}

#[test]
fn bucket_is_reached_through_http_proxy() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let (server, _) = start_single(Kind::Cairn, folder, &[]);
    let ca = Authority::new("ca");
    let bundle = folder.join("ca.crt");
    fs::write(&bundle, ca.pem()).unwrap();
    let issue = Issue {
        hosts: vec![HttpProxy::HOST],
        ..Issue::default()
    };
    let pair = ca.issue(folder, "s3", &issue);
    let tls = [
        format!("--cert={}", pair.certificate.display()),
        format!("--key={}", pair.key.display()),
    ];

    for (scheme, flags, variable, request) in [
        ("https", &tls[..], "HTTPS_PROXY", "CONNECT 0.0.0.0:"),
        ("http", &[], "http_proxy", "PUT http://0.0.0.0:"),
    ] {
        let folder = folder.join(scheme);
        let proxy = HttpProxy::start();
        fs::create_dir(&folder).unwrap();
        let mut store = Store::s3(&folder, flags);
        store.replace_in_endpoint(
            "http://127.0.0.1",
            &format!("{scheme}://{}", HttpProxy::HOST),
        );
        store
            .variables
            .insert("AWS_CA_BUNDLE", bundle.display().to_string());
        store.variables.insert(variable, proxy.url());
        store.take_base(&server);
        store.ok(&["verify"]);
        let requests = proxy.take();
        assert!(
            requests.iter().any(|line| line.starts_with(request)),
            "{requests:?}"
        );

        store.variables.insert(variable, "127.0.0.1:1".to_owned());
        store.assert_fails(&["list"], "the proxy 127.0.0.1:1 of HTTP");
        store
            .variables
            .insert("NO_PROXY", "a.test,0.0.0.0/8".to_owned());
        assert_eq!(store.histories().len(), 1);
    }
}

#[test]
fn hosts_and_prefixes_are_used_verbatim() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::s3(folder.path(), &[]);
    store.replace_in_endpoint("http://127.0.0.1", "HTTP://LocalHost");
    store.location = "s3://backups/z\u{fc}rich~1/a*b 100%".to_owned();
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    store.take_base(&server);
    store.ok(&["verify"]);
    let bucket = folder.path().join("buckets/backups");
    assert!(bucket.join("z\u{fc}rich~1/a*b 100%/v1").is_dir());

    // An archive of an earlier release is continued where it is.
    store.location = "s3://backups/z%C3%BCrich%7E2".to_owned();
    let history = store.take_base(&server)["history"].clone();
    store.location = "s3://backups/z\u{fc}rich~2".to_owned();
    store.ok(&["verify"]);
    assert_eq!(store.take_base(&server)["history"], history);
    assert!(!bucket.join("z\u{fc}rich~2").exists());
}
