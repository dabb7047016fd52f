//! The server's configuration: the command line, the environment, the config file and the bootstrap record. Also short
//! texts from peers and disks.

use std::io;

use contract::{Identity, Record};
use state::{Version, auth};

/// Parses a command line. The input has the arguments, an empty line, and the environment variables, one on each line.
pub(super) fn command_line(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let (arguments, variables) = text.split_once("\n\n").unwrap_or((&*text, ""));
    let arguments = arguments.lines().map(str::to_owned);
    let variables = variables.lines().filter_map(|line| {
        let (name, value) = line.split_once('=')?;
        Some((name.to_owned(), value.to_owned()))
    });
    let parsed = cli::parse(
        arguments,
        variables,
        |_| Err(io::ErrorKind::NotFound.into()),
    );
    if let Err(error) = parsed {
        assert!(!error.to_string().is_empty());
    }
}

pub(super) fn command_line_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "--name=m\n--listen-client-urls\nhttp://127.0.0.1:1\n--advertise-client-urls=http://a:1\n\
         --auto-compaction-mode=revision\n--auto-compaction-retention=1h\n-pre-vote=false",
        "--initial-cluster=a=http://10.0.0.1:2380,b=https://[::1]:2380\n--name=a\n\
         --initial-advertise-peer-urls=http://10.0.0.1:2380\n--quota-backend-bytes=5\n\
         --feature-gates=AllAlpha=true,CompactHashCheck=false\n--cors=*\n--log-level=debug",
        "--auth-token=jwt,pub-key=/a,priv-key=/b,sign-method=RS256,ttl=10m\n--tls-min-version=TLS1.2\n\
         --cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\n--cert-file=/c\n--key-file=/k\n\
         --client-cert-auth\n--trusted-ca-file=/t\n\nETCD_NAME=x\nETCD_MAX_TXN_OPS=5\nETCD_X=1",
        "export\n--data-dir=/d\n/out",
        "check\n--data-dir=/d\n--json",
        "--cairn-bootstrap-record=/r\n--cairn-bootstrap-marks=/m\n--cairn-pod-uid=u\n\
         --cairn-cluster-uid=c\n--cairn-wal-segment-bytes=65536\n--heartbeat-interval=100\n\
         --election-timeout=1000\n--host-whitelist=a,b\n--log-outputs=stderr,/x",
        "mcp\n--listen-addr=[::1]:1\n--prefix=a/\n--allowed-origins=https://a,http://b:1\n--allowed-hosts=c",
        "--cairn-site=west\n--cairn-standby\n--cairn-remote=http://a:1,b:2\n--cairn-standby-delay=1h",
        "standby\npromote\n--abandon=1f\n--members=a=http://a:1",
        "--version",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

pub(super) fn config_file(input: &[u8]) {
    let file = input.to_vec();
    let arguments = ["--config-file=/etc/etcd.yml".to_owned()];
    let parsed = config::parse(arguments.into_iter(), std::iter::empty(), |_| Ok(file));
    if let Err(error) = parsed {
        assert!(!error.to_string().is_empty());
    }
}

pub(super) fn config_file_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "name: m\ndata-dir: /d\nlisten-client-urls: http://127.0.0.1:1\n\
         advertise-client-urls: http://a:1\nquota-backend-bytes: 5\npre-vote: false\n",
        "client-transport-security:\n  cert-file: /c\n  key-file: /k\n  client-cert-auth: true\n\
         peer-transport-security:\n  auto-tls: true\nlog-outputs: [stderr, '/x']\n\
         auto-compaction-mode: periodic\nauto-compaction-retention: \"1\"\n",
        "{\"name\": \"m\", \"feature-gates\": \"CompactHashCheck=true\", \"max-txn-ops\": 5}",
        "a: &a [1, 2]\nb: *a\nc: !!int \"3\"\nd: |\n  text\n  text\ne: >-\n  folded\n? key\n: value\n",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

/// Parses the input as a bootstrap record and as a member's identity. Whatever is accepted must survive a round trip.
pub(super) fn record(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    if let Ok(record) = Record::parse(&text) {
        // The record's ID becomes the name of a file.
        assert!(!record.record_id.contains(['/', '\0']) && !record.record_id.is_empty());
        let encoded = serde_json::to_string(&record).unwrap();
        assert_eq!(Record::parse(&encoded), Ok(record));
    }
    if let Ok(identity) = serde_json::from_slice::<Identity>(input) {
        let encoded = serde_json::to_vec(&identity).unwrap();
        assert_eq!(
            serde_json::from_slice::<Identity>(&encoded).unwrap(),
            identity
        );
    }
}

pub(super) fn record_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"recordID":"a-1.2_3","clusterUID":"u","member":"m","action":"new","memberPodUID":"p",
            "initialCluster":"m=http://a:1","token":"t"}"#,
        // A bootstrap record with the unknown field "later", and then an identity file.
        r#"{"recordID":"b","clusterUID":"u","member":"m","action":"force-new","later":[1,{}]}"#,
        r#"{"clusterUID":"u","member":"m","clusterID":"cdf8","lastRecordID":"a",
            "begun":{"join":true,"initialCluster":"m=http://a:1"}}"#,
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

/// Gives the input to the parsers of short texts: tokens, MCP's parameters, stored values, versions, etcd's v2 store,
/// and members.
pub(super) fn texts(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let _ = auth::token_index(&text);
    mcp::check_parsers(input);
    for value in [input, &[b"k8s\0", input].concat()] {
        inspect::value::Shown::new(b"key", value, inspect::value::Secrets::Hidden);
    }
    let _ = Version::of_release(&text);

    let v2_snapshot = proto::raftpb::Snapshot {
        data: Some(input.to_vec().into()),
        metadata: None,
    };
    let mut survey = state::takeover::LogSurvey::new(0);
    survey.add(&proto::raftpb::Entry {
        data: v2_snapshot.data.clone(),
        ..Default::default()
    });
    let _ = survey.old_cluster(&v2_snapshot);

    if let Ok(version) = text.parse::<Version>() {
        assert_eq!(version.to_string().parse(), Ok(version));
    }
    if let Ok(token) = text.parse::<succession::Token>() {
        assert_eq!(token.to_string(), text.trim());
    }
    if let Ok(member) = serde_json::from_slice::<state::Member>(input) {
        let encoded = serde_json::to_vec(&member).unwrap();
        assert_eq!(
            serde_json::from_slice::<state::Member>(&encoded).unwrap(),
            member
        );
    }
}

pub(super) fn text_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        // A simple token, and versions.
        "abcdefghijklmnop.17",
        "3.7.3",
        "3.6.0-rc.1+git",
        "3.6",
        // The token of a fenced primary.
        "v1.cdf818194e3a8c32.41.0000beef.e3069283",
        // Parameters of the MCP server, and an authorization header.
        "claims:1f2e3d:42:jobs/1",
        "42:YQA",
        "Basic YTpi",
        // A v2 request in protobuf (PUT /1/k), a v2 store, and a member.
        "\x12\x03PUT\x1a\x04/1/k",
        r#"{"Root":{"Path":"/","Value":"","Children":{"1":{"Path":"/1/k","Value":"v","Children":null}}}}"#,
        r#"{"id":1,"peerURLs":["http://a:1"],"isLearner":true,"name":"m","clientURLs":["http://b:2"]}"#,
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

/// Parses the input as a file of client limits. Rules that are accepted must work, even with a huge byte count.
pub(super) fn limits(input: &[u8]) {
    match limiter::Rules::parse(input) {
        Ok(rules) => {
            let limiter = limiter::Limiter::default();
            limiter.set_rules(rules);
            let account = limiter.client_account(limiter::Subject::User("a".into()));
            account.count_sent(usize::MAX / 2);
            assert!(!limiter.usage().is_empty());
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

pub(super) fn limits_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "clients:\n- name: a*\n  requestsPerSecond: 0.5\n  burst: 3\n  bytesPerSecond: 1.5MiB\n  weight: 2\n  \
         storedBytes: 1G\n  keyPrefix: '/{user}/'\n  leases: 1\nfairShare:\nmaxWaitSeconds: 1e1\n",
        r#"{"prefixes":[{"prefix":"","concurrentRequests":4,"watches":0,"storedBytes":9}],"fairShare":{"seats":8}}"#,
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}
