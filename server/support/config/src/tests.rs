//! The command line, the environment and the file, as etcd reads them.

use std::{collections::BTreeSet, time::Duration};

use crate::{Command, Config, Error, FLAGS, parse, values};

/// Parses a command line. `file` is the content of any config file that it names.
pub(crate) fn run(args: &[&str], env: &[(&str, &str)], file: &str) -> Result<Command, Error> {
    let args = args.iter().map(|&arg| arg.to_owned());
    let env = env
        .iter()
        .map(|&(name, value)| (name.to_owned(), value.to_owned()));
    parse(args, env, |_| Ok(file.as_bytes().to_vec()))
}

fn config(args: &[&str]) -> Config {
    match run(args, &[], "").unwrap() {
        Command::Run(config) => *config,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_refused(args: &[&str], expected: &str) {
    let error = run(args, &[], "").unwrap_err().to_string();
    assert!(error.contains(expected), "{args:?}: {error}");
}

#[test]
fn all_etcd_flags_have_valid_defaults() {
    // Besides these there are --config-file, --version and --help.
    let names: BTreeSet<&str> = FLAGS.iter().map(|flag| flag.name).collect();
    assert_eq!(names.len(), FLAGS.len());
    assert_eq!(FLAGS.len(), 113);
    for flag in FLAGS {
        assert_eq!(
            values::value_error(flag.kind, flag.default),
            None,
            "{flag:?}"
        );
    }
}

#[test]
fn defaults_match_etcd() {
    let config = config(&[]);
    assert_eq!(config.data_dir.to_str(), Some("default.etcd"));
    assert_eq!(config.election_ticks, 10);
    assert_eq!(config.heartbeat.as_millis(), 100);
    assert_eq!(config.max_request_bytes, 1_572_864);
    assert_eq!(config.advertise_client, ["http://localhost:2379"]);
    let urls: Vec<&String> = config.initial_cluster["default"].iter().collect();
    assert_eq!(urls, ["http://localhost:2380"]);
    assert!(config.warnings.is_empty(), "{:?}", config.warnings);
}

#[test]
fn check_requires_data_dir_and_valid_format() {
    for args in [
        &["check", "--data-dir=d", "-w", "json"][..],
        &["check", "-w=json", "--data-dir", "d"],
        &["check", "--data-dir", "d", "--write-out=json"],
        &["--data-dir", "d", "check", "-w=json"],
    ] {
        match run(args, &[], "") {
            Ok(Command::Check { config, json: true }) => {
                assert_eq!(config.data_dir.to_str(), Some("d"));
            }
            other => panic!("{args:?}: {other:?}"),
        }
    }
    let simple = run(&["check", "--data-dir=d"], &[], "");
    assert!(matches!(simple, Ok(Command::Check { json: false, .. })));
    for args in [
        &["check"][..],
        &["check", "--data-dir=d", "-w"],
        &["check", "--data-dir=d", "-w", "table"],
        &["check", "--data-dir=d", "--nonsense"],
    ] {
        let refused = run(args, &[], "");
        assert!(
            matches!(refused, Err(Error::Usage(_))),
            "{args:?}: {refused:?}"
        );
    }
}

#[test]
fn feature_gates_enable_corruption_checks() {
    let off = config(&["--compact-hash-check-time=5s"]);
    assert_eq!(off.compact_hash_check_time, None);
    assert!(!off.initial_corrupt_check && off.corrupt_check_time.is_zero());
    let on = config(&[
        "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true,LeaseCheckpoint=true,\
         LeaseCheckpointPersist=true",
        "--corrupt-check-time=1m",
    ]);
    assert!(on.initial_corrupt_check);
    let minute = Duration::from_secs(60);
    assert_eq!(on.corrupt_check_time, minute);
    assert_eq!(on.compact_hash_check_time, Some(minute));
    let expected = ["the feature gate LeaseCheckpointPersist has no effect"];
    assert_eq!(on.warnings, expected);
    assert!(on.lease_checkpoint && !off.lease_checkpoint);
}

#[test]
fn flags_accept_go_syntax() {
    for args in [
        &["--name=n"][..],
        &["-name=n"],
        &["--name", "n"],
        &["-name", "n"],
    ] {
        assert_eq!(config(args).name, "n");
    }
    assert!(!config(&["--pre-vote=false"]).pre_vote);
    assert!(config(&["--unsafe-no-fsync", "--name", "n"]).unsafe_no_fsync);
    assert_eq!(config(&["--snapshot=5", "-v", "--"]).name, "default");
    assert_eq!(run(&["--version"], &[], ""), Ok(Command::Version));
    for args in [&["-h"][..], &["--version", "--help=false", "--nonsense"]] {
        assert_eq!(run(args, &[], ""), Ok(Command::Help));
    }
}

#[test]
fn malformed_flags_are_refused() {
    assert_refused(&["--nonsense"], "flag provided but not defined: -nonsense");
    assert_refused(
        &["--experimental-name=n"],
        "not defined: -experimental-name",
    );
    assert_refused(
        &["--experimental-corrupt-check-time=x"],
        "for flag -experimental-corrupt-check-time",
    );
    assert_refused(&["start"], "\"start\" is not a valid flag");
    assert_refused(&["--", "--name=n"], "\"--name=n\" is not a valid flag");
    assert_refused(&["--snapshot", "5"], "\"5\" is not a valid flag");
    assert_refused(&["--name"], "flag needs an argument: -name");
    assert_refused(
        &["--heartbeat-interval", "x"],
        "invalid value \"x\" for flag -heartbeat-interval: parse error",
    );
    assert_refused(&["--pre-vote", "false"], "\"false\" is not a valid flag");
}

#[test]
fn inconsistent_settings_are_refused() {
    assert_refused(
        &["--election-timeout=400"],
        "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
    );
    assert_refused(&["--election-timeout=60000"], "is too long");
    assert_refused(
        &["--compact-hash-check-time=0s"],
        "--compact-hash-check-time must be >0 (set to 0s)",
    );
    assert_refused(
        &["--listen-client-urls=http://127.0.0.1:1"],
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    );
    assert_refused(
        &["--listen-peer-urls=http://example.com:1"],
        "expected IP in URL for binding",
    );
    assert_refused(
        &["--listen-peer-urls=https://127.0.0.1:1"],
        "cannot listen on TLS for 127.0.0.1:1: KeyFile and CertFile are not presented",
    );
    assert_refused(
        &["--listen-peer-urls=https://example.com:1"],
        "expected IP in URL for binding",
    );
}

#[test]
fn invalid_values_are_refused() {
    assert_refused(
        &["--discovery-proxy=http://a:1"],
        "flag provided but not defined: -discovery-proxy: it was removed",
    );
    assert_refused(
        &["--cors=http://a.example"],
        "URL address does not have the form \"host:port\": http://a.example",
    );
    assert_refused(
        &["--cors=http://a.example:80,*"],
        "invalid value \"http://a.example:80,*\" for flag -cors",
    );
    assert_refused(
        &["--listen-client-http-urls=http://localhost:2379"],
        "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
         http://localhost:2379",
    );
    assert_refused(&["--log-level=loud"], "expected one of: debug, info");
    assert_refused(
        &["--feature-gates=LeaseCheckpointPersist=true"],
        "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
         LeaseCheckpoint",
    );
    assert_refused(
        &["--listen-peer-urls=http://127.0.0.1:1/"],
        "URL must not contain a path: http://127.0.0.1:1/",
    );
}

#[test]
fn invalid_tracing_settings_are_refused() {
    for (rate, expected) in [
        ("-1", "(tracing sampling rate must be positive)"),
        (
            "1000001",
            "(tracing sampling rate must be less than 1000000)",
        ),
    ] {
        let rate = format!("--distributed-tracing-sampling-rate={rate}");
        assert_refused(&["--enable-distributed-tracing", &rate], expected);
        assert_eq!(config(&[&rate]).tracing, None);
    }
    for address in [
        "http://localhost:4317",
        "localhost",
        "",
        "two words:1",
        "a:1,b:2",
    ] {
        let address = format!("--distributed-tracing-address={address}");
        assert_refused(
            &["--enable-distributed-tracing", &address],
            "host and port alone",
        );
    }
}

#[test]
fn variables_set_flags_unless_both_are_given() {
    let env = [
        ("ETCD_DISCOVERY_PASSWORD", "p"),
        ("ETCD_DISCOVERY_PROXY", "http://a:1"),
        ("ETCD_NAME", "n"),
        ("ETCD_ON_K8S", "yes"),
        ("ETCD_SNAPSHOT_COUNT", "5"),
    ];
    match run(&[], &env, "").unwrap() {
        Command::Run(config) => {
            assert_eq!(config.name, "n");
            let used = [
                ("ETCD_SNAPSHOT_COUNT", "5"),
                ("ETCD_NAME", "n"),
                ("ETCD_DISCOVERY_PASSWORD", "***"),
            ];
            assert_eq!(config.variables.len(), used.len());
            for (name, value) in used {
                let used = (name.to_owned(), value.to_owned());
                assert!(config.variables.contains(&used), "{:?}", config.variables);
            }
            assert_eq!(
                config.warnings,
                [
                    "unrecognized environment variable ETCD_DISCOVERY_PROXY: it was removed with \
                     v2 discovery; use --discovery-token and --discovery-endpoints instead",
                    "unrecognized environment variable ETCD_ON_K8S",
                    "--snapshot-count has no effect in Cairn; you can remove it"
                ]
            );
        }
        other => panic!("{other:?}"),
    }

    let error = run(&["--name=m"], &env, "").unwrap_err().to_string();
    assert!(error.starts_with("conflicting environment variable \"ETCD_NAME\" is shadowed"));
    assert!(run(&[], &[("ETCD_PRE_VOTE", "maybe")], "").is_err());
}

#[test]
fn config_file_overrides_flags_and_variables() {
    let file = "name: f\nheartbeat-interval: 50\nwatch-progress-notify-interval: 5000000000\n\
                log-outputs: [stderr]\nauto-compaction-retention: \"0\"\nnonsense: 1\n\
                client-transport-security:\n  client-cert-auth: false\n  cert-file:\n";
    match run(
        &["--name=m", "--config-file=x"],
        &[("ETCD_NAME", "e")],
        file,
    )
    .unwrap()
    {
        Command::Run(config) => {
            assert_eq!(config.name, "f");
            assert_eq!(config.heartbeat.as_millis(), 50);
            assert_eq!(config.progress_interval.as_secs(), 5);
            assert_eq!(config.log.outputs, ["stderr"]);
            assert_eq!(config.file.as_deref(), Some("x"));
            let unknown = ["unrecognized key \"nonsense\" in the config file"];
            assert_eq!(config.warnings, unknown);
        }
        other => panic!("{other:?}"),
    }
    assert!(run(&["--config-file=x"], &[], "name: [").is_err());
}

#[test]
fn empty_and_zero_values_match_etcd() {
    let zeros = config(&[
        "--max-concurrent-streams=0",
        "--watch-progress-notify-interval=0s",
        "--warning-unary-request-duration=0s",
        "--tls-min-version=",
        "--initial-cluster=default=http://localhost:2380,",
    ]);
    assert_eq!(zeros.max_concurrent_streams, u32::MAX);
    assert_eq!(zeros.progress_interval.as_secs(), 600);
    assert_eq!(zeros.warning_unary_request.as_millis(), 300);
    assert_eq!(zeros.check_bootstrap(), Ok(()));

    // What a launcher passes when its variables are not set.
    let urls = "http://127.0.0.1:1";
    let empty = config(&[
        &format!("--listen-client-urls={urls}"),
        "--listen-client-urls=",
        "--advertise-client-urls=",
        "--listen-peer-urls=",
        "--config-file=",
    ]);
    assert_eq!(empty.listen_client, [urls.parse::<crate::Url>().unwrap()]);
    assert_eq!(empty.advertise_client, ["http://localhost:2379"]);
    assert_eq!(empty.listen_peer, zeros.listen_peer);
    assert!(config(&["--name="]).check_bootstrap().is_err());

    // But an empty allowlist allows nothing.
    let closed = config(&["--host-whitelist=", "--peer-cert-allowed-cn="]);
    assert_eq!(closed.host_whitelist, [String::new()].into());
    assert_eq!(closed.peer_tls.allowed_cns, [""]);
    let file = "peer-transport-security: {allowed-cn: [], allowed-hostname: ''}";
    let Ok(Command::Run(open)) = run(&["--config-file=x"], &[], file) else {
        panic!("no configuration")
    };
    assert!(open.peer_tls.allowed_cns.is_empty() && open.peer_tls.allowed_hostnames.is_empty());

    let file = "{listen-client-urls: '', cors: '', host-whitelist: '', log-outputs: []}";
    let Ok(Command::Run(mut empty)) = run(&["--config-file=x"], &[], file) else {
        panic!("no configuration")
    };
    assert_eq!(empty.file.take().as_deref(), Some("x"));
    assert_eq!(*empty, config(&[]));

    let file = "{listen-client-urls: 'http://127.0.0.1:1', initial-cluster-state: '', \
                log-format: '', tls-min-version: ''}";
    let Ok(Command::Run(sparse)) = run(&["--config-file=x"], &[], file) else {
        panic!("no configuration")
    };
    assert_eq!(sparse.advertise_client, ["http://localhost:2379"]);
    assert!(!sparse.join && sparse.log.json);

    // A member with data does not need the flag, so the error is deferred.
    let malformed = config(&["--initial-cluster=x"]);
    let bad = malformed.check_bootstrap().unwrap_err().to_string();
    assert!(bad.contains("does not have the form name=URL"), "{bad}");
}

const KEY_PAIR: [&str; 2] = ["--cert-file=c.pem", "--key-file=k.pem"];
const HTTPS: [&str; 2] = [
    "--listen-client-urls=https://127.0.0.1:1",
    "--advertise-client-urls=https://127.0.0.1:1",
];

#[test]
fn unsafe_tls_settings_are_refused() {
    let check = |groups: &[&[&str]], expected: &str| assert_refused(&groups.concat(), expected);
    check(
        &[&HTTPS],
        "TLS key/cert (--cert-file, --key-file) must be provided for client url \
         https://127.0.0.1:1 with HTTPS scheme",
    );
    check(
        &[&["--listen-metrics-urls=https://127.0.0.1:1"]],
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
    );
    check(
        &[&HTTPS, &KEY_PAIR[..1]],
        "KeyFile and CertFile must both be present[key: , cert: c.pem]: give --cert-file and \
         --key-file together",
    );
    check(
        &[&["--peer-key-file=k"]],
        "KeyFile and CertFile must both be present[key: k, cert: ]: give --peer-cert-file and \
         --peer-key-file together",
    );
    check(
        &[&KEY_PAIR, &["--client-key-file=k"]],
        "ClientKeyFile and ClientCertFile must both be present or both absent[key: k, cert: ]",
    );
    check(
        &[&[
            "--peer-cert-allowed-cn=a",
            "--peer-cert-allowed-hostname=b,c",
        ]],
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\"], \
         hostnames=[\"b\", \"c\"])",
    );

    for extra in [
        "--client-cert-auth",
        "--trusted-ca-file=ca",
        "--client-crl-file=crl",
        "--client-cert-allowed-hostname=h",
    ] {
        check(&[&["--auto-tls", extra]], "--auto-tls accepts any client");
    }
    check(
        &[&["--peer-auto-tls", "--peer-cert-allowed-cn=a"]],
        "--peer-auto-tls accepts any client",
    );
    check(
        &[&["--auto-tls", "--self-signed-cert-validity=0"]],
        "selfSignedCertValidity is invalid,it should be greater than 0",
    );
    check(
        &[&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"]],
        "min version (TLS1.3) is greater than max version (TLS1.2)",
    );
    check(
        &[&["--tls-min-version=TLS1.3", "--cipher-suites=X"]],
        "cipher suites cannot be configured when only TLS1.3 is enabled",
    );

    let file = "client-transport-security: {allowed-cn: [a], allowed-hostname: [b]}";
    let error = run(&["--config-file=x"], &[], file)
        .unwrap_err()
        .to_string();
    assert!(error.contains("mutually exclusive"), "{error}");
    let file = "client-transport-security: {allowed-cn: {a: b}}";
    assert!(run(&["--config-file=x"], &[], file).is_err());
}

#[test]
fn config_file_sets_allowed_client_cns() {
    let file = "client-transport-security: {cert-file: c, key-file: k, client-cert-auth: true, \
                trusted-ca-file: ca, allowed-cn: [a, b]}";
    let Ok(Command::Run(config)) = run(&["--config-file=x"], &[], file) else {
        panic!("no configuration")
    };
    assert_eq!(config.client_tls.allowed_cns, ["a", "b"]);
    assert!(config.peer_tls.allowed_cns.is_empty());
    let unknown = config
        .warnings
        .iter()
        .any(|warning| warning.contains("unrecognized"));
    assert!(!unknown, "{:?}", config.warnings);
}

#[test]
fn config_file_sets_sockets_and_ignores_v2_discovery() {
    let file = "socket-options: {reuse-port: true, reuse-address: true}\n\
                discovery: x\ndiscovery-fallback: proxy\ndiscovery-proxy: x\n";
    let Ok(Command::Run(config)) = run(&["--config-file=x"], &[], file) else {
        panic!("no configuration")
    };
    assert!(config.reuse_port);
    assert_eq!(config.warnings.len(), 3, "{:?}", config.warnings);
}

#[test]
fn log_rotation_requires_single_file() {
    let rotated = config(&["--enable-log-rotation", "--log-outputs=stderr,a.log,a.log"]);
    assert_eq!(rotated.log.outputs, ["stderr", "a.log"]);
    assert_eq!(rotated.log.rotation.unwrap().megabytes, 100);
    assert_eq!(config(&["--log-outputs=a.log,b.log"]).log.rotation, None);
    let single = "--log-outputs requires a single file path when --log-rotate-config-json is \
                  defined";
    for (args, expected) in [
        (&["--enable-log-rotation"][..], single),
        (
            &["--enable-log-rotation", "--log-outputs=a.log,b.log"],
            single,
        ),
        (
            &["--log-outputs=default,a.log"],
            "multi logoutput for \"default\" is not supported yet",
        ),
        (
            &["--log-outputs=systemd/journal,stderr"],
            "running with systemd/journal but other '--log-outputs' values",
        ),
    ] {
        let error = run(args, &[], "").unwrap_err().to_string();
        assert!(error.contains(expected), "{args:?}: {error}");
    }
}

#[test]
fn peer_timeouts_are_raised_to_minimum() {
    let given = config(&["--raft-read-timeout=1s", "--raft-write-timeout=7s"]);
    assert_eq!(given.raft_read_timeout, Duration::from_secs(5));
    assert_eq!(given.raft_write_timeout, Duration::from_secs(7));
    assert!(
        given
            .warnings
            .contains(&"raft-read-timeout increased to minimum value: 5s".to_owned())
    );
}

#[test]
fn extensive_metrics_and_mlock_are_opt_in() {
    let default = config(&[]);
    let extensive = config(&["--metrics=extensive", "--memory-mlock"]);
    assert!(extensive.extensive_metrics && extensive.memory_mlock);
    assert!(!default.extensive_metrics && !default.memory_mlock);
}

#[test]
fn client_and_peer_tls_use_separate_flags() {
    let config = config(&[
        HTTPS[0],
        HTTPS[1],
        KEY_PAIR[0],
        KEY_PAIR[1],
        "--client-cert-auth",
        "--trusted-ca-file=ca.pem",
        "--client-crl-file=crl",
        "--client-cert-allowed-hostname=a, b",
        "--listen-peer-urls=https://127.0.0.1:2",
        "--initial-advertise-peer-urls=https://127.0.0.1:2",
        "--peer-cert-file=pc",
        "--peer-key-file=pk",
        "--peer-client-cert-file=pcc",
        "--peer-client-key-file=pck",
        "--peer-cert-allowed-cn=n",
        "--peer-skip-client-san-verification",
        "--tls-max-version=TLS1.2",
        "--cipher-suites=X,Y",
    ]);
    assert_eq!(config.warnings, [] as [&str; 0]);

    let client = &config.client_tls;
    assert_eq!(
        client.certificate.as_ref().unwrap().key.to_str(),
        Some("k.pem")
    );
    assert_eq!(client.allowed_hostnames, ["a", "b"]);
    assert!(client.client_cert_auth && client.crl.is_some());

    let peer = &config.peer_tls;
    let outgoing = peer.client_certificate.as_ref().unwrap();
    assert_eq!(outgoing.certificate.to_str(), Some("pcc"));
    assert_eq!(peer.allowed_cns, ["n"]);
    assert!(peer.skip_san_check && !peer.client_cert_auth && peer.trusted_ca.is_none());
    assert!(config.tls.max_is_12 && !config.tls.min_is_13);
    assert_eq!(config.tls.cipher_suites, ["X", "Y"]);
}

#[test]
fn tls_flags_on_plaintext_listeners_warn() {
    let ignored = config(&[
        KEY_PAIR[0],
        KEY_PAIR[1],
        "--client-cert-auth",
        "--trusted-ca-file=ca",
        "--auto-tls",
        "--peer-client-cert-auth",
    ]);
    let expected = [
        "ignoring client auto TLS since certs given",
        "scheme is http or unix while key and cert files are present; ignoring key and cert \
         files (http://localhost:2379)",
        "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth \
         for this URL (http://localhost:2379)",
        "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for \
         this URL (http://localhost:2380)",
        "client certificates are required without --peer-trusted-ca-file: any certificate signed \
         by one of the system's CAs is accepted",
    ];
    assert_eq!(ignored.warnings, expected);

    let file = "peer-transport-security: {cert-file: c, key-file: k, client-cert-file: cc, \
                client-key-file: ck, allowed-cn: [a, b], skip-client-san-verification: true}";
    let Ok(Command::Run(config)) = run(&["--config-file=x"], &[], file) else {
        panic!("no configuration")
    };
    assert_eq!(config.peer_tls.allowed_cns, ["a", "b"]);
    assert!(config.peer_tls.skip_san_check);
    assert!(config.peer_tls.client_certificate.is_some());
}

#[test]
fn bootstrap_requires_member_in_initial_cluster() {
    let check = |cluster: &str, expected: &str| {
        let error = config(&[cluster])
            .check_bootstrap()
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    };
    check(
        "--initial-cluster=a=http://a:1",
        "couldn't find local name \"default\" in the initial cluster configuration",
    );
    check(
        "--initial-cluster=default=http://a:1",
        "--initial-cluster has default=http://a:1 but missing from \
         --initial-advertise-peer-urls=http://localhost:2380",
    );
    assert_eq!(config(&[]).check_bootstrap(), Ok(()));
}

#[test]
fn member_may_have_several_peer_urls() {
    let config = config(&[
        "--name=a",
        "--initial-cluster=a=http://a:1,b=http://b:1,a=http://a:2",
        "--initial-advertise-peer-urls=http://a:2,http://a:1",
    ]);
    assert_eq!(config.initial_cluster.len(), 2);
    assert_eq!(config.initial_cluster["a"].len(), 2);
}

#[test]
fn guard_requires_all_its_flags() {
    let env = [
        ("CAIRN_BOOTSTRAP_RECORD", "/record/record.json"),
        ("CAIRN_BOOTSTRAP_MARKS", "/marks"),
        ("CAIRN_POD_UID", "pod"),
        ("CAIRN_CLUSTER_UID", "cluster"),
    ];
    let Ok(Command::Run(config)) = run(&[], &env, "") else {
        panic!("no configuration")
    };
    let guard = config.guard.unwrap();
    assert_eq!(
        (guard.pod_uid.as_str(), guard.cluster_uid.as_str()),
        ("pod", "cluster")
    );
    let Err(error) = run(&[], &env[..3], "") else {
        panic!("three of four are taken")
    };
    assert!(error.to_string().contains("belong together"), "{error}");
}

#[test]
fn export_takes_source_and_destination() {
    let export = |args: &[&str]| run(args, &[], "");
    match export(&["export", "--data-dir=/from", "/to"]) {
        Ok(Command::Export { config, output }) => {
            assert_eq!(config.data_dir.to_str(), Some("/from"));
            assert_eq!(output.to_str(), Some("/to"));
        }
        other => panic!("{other:?}"),
    }

    for args in [
        &["export", "/to", "--data-dir=/from"][..],
        &["--data-dir", "/from", "export", "/to"],
        &["export", "--data-dir", "/from", "/to"],
        &["--data-dir=export", "--data-dir=/from", "export", "/to"],
    ] {
        let parsed = export(args);
        let Ok(Command::Export { config, output }) = parsed else {
            panic!("{args:?}: {parsed:?}")
        };
        let paths = (config.data_dir.to_str(), output.to_str());
        assert_eq!(paths, (Some("/from"), Some("/to")), "{args:?}");
    }

    for args in [&["export"][..], &["export", "--data-dir=/from"]] {
        let error = export(args).unwrap_err();
        assert!(
            error.to_string().contains("cairn export --data-dir"),
            "{error}"
        );
    }
    assert!(export(&["export", "--nonsense", "/to"]).is_err());
}

const DISCOVERY_TOKEN: &str = "--discovery-token=t";
const DISCOVERY_ENDPOINTS: &str = "--discovery-endpoints=b:1,a:1,b:1";

#[test]
fn conflicting_discovery_flags_are_refused() {
    let conflict = "multiple discovery or bootstrap flags are set. Choose one of";
    let member_list = "--initial-cluster=default=http://localhost:2380";
    assert_refused(&["--discovery-srv=example.com", member_list], conflict);
    assert_refused(
        &[DISCOVERY_TOKEN, DISCOVERY_ENDPOINTS, member_list],
        conflict,
    );
    assert_refused(
        &[
            DISCOVERY_TOKEN,
            DISCOVERY_ENDPOINTS,
            "--discovery-srv=example.com",
        ],
        conflict,
    );

    let incomplete = "both --discovery-token and --discovery-endpoints must be set";
    assert_refused(&[DISCOVERY_TOKEN], incomplete);
    assert_refused(&[DISCOVERY_ENDPOINTS], incomplete);
    assert_refused(
        &[DISCOVERY_TOKEN, "--discovery-endpoints="],
        "--discovery-endpoints must not contain empty endpoints",
    );
    assert_refused(
        &[DISCOVERY_TOKEN, DISCOVERY_ENDPOINTS, "--discovery-cert=c"],
        "KeyFile and CertFile must both be present[key: , cert: c]: give --discovery-cert and \
         --discovery-key together",
    );
    assert_refused(
        &["--discovery-fallback=proxy"],
        "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
    );
}

#[test]
fn discovery_flags_replace_member_list() {
    let by_srv = config(&["--discovery-srv=example.com", "--initial-cluster="]);
    assert!(by_srv.initial_cluster.is_empty());
    let without_domain = config(&["--discovery-srv-name=x"]);
    assert_eq!(without_domain.discovery, None);
    assert!(without_domain.check_bootstrap().is_err());

    let given = [
        DISCOVERY_TOKEN,
        DISCOVERY_ENDPOINTS,
        "--discovery-user=u",
        "--discovery-password=p",
    ];
    let by_registry = config(&given);
    assert_eq!(
        (
            by_registry.cluster_token.as_str(),
            by_registry.check_bootstrap()
        ),
        ("t", Ok(()))
    );
    let Some(crate::Discovery::Registry(registry)) = &by_registry.discovery else {
        panic!("{:?}", by_registry.discovery)
    };
    assert_eq!(registry.endpoints, ["a:1", "b:1"]);
    assert_eq!(registry.request_timeout, Duration::from_secs(5));
    assert!(registry.insecure_transport && registry.password.0 == "p");
    assert!(!format!("{by_registry:?}").contains("\"p\""));
}

#[test]
fn config_file_sets_discovery_section() {
    let file = "discovery-config:\n  token: t\n  client:\n    endpoints: [\"a:1\", \"b:1\"]\n    \
                request-timeout: 7000000000\n    secure: {insecure-transport: false, cacert: ca}\n    \
                auth: {username: u, password: p}\n";
    let Ok(Command::Run(config)) = run(&["--config-file=x"], &[], file) else {
        panic!("no configuration")
    };
    let Some(crate::Discovery::Registry(registry)) = &config.discovery else {
        panic!("{:?}", config.discovery)
    };
    assert_eq!(
        (registry.token.as_str(), registry.user.as_str()),
        ("t", "u")
    );
    assert_eq!(registry.endpoints, ["a:1", "b:1"]);
    assert_eq!(registry.request_timeout, Duration::from_secs(7));
    assert!(!registry.insecure_transport && registry.ca.is_some());
}

fn config_from_file(file: &[u8]) -> Config {
    let args = ["--config-file=x".to_owned()];
    match parse(args.into_iter(), std::iter::empty(), |_| Ok(file.to_vec())) {
        Ok(Command::Run(config)) => *config,
        other => panic!("{:?}: {other:?}", String::from_utf8_lossy(file)),
    }
}

#[test]
fn config_file_accepts_generated_notations() {
    // Helm and other programs in Go.
    let numbers = config_from_file(
        b"quota-backend-bytes: 8.589934592e+09\nmax-request-bytes: 3.145728e+06\n\
          grpc-keepalive-interval: 6e+10\nmax-txn-ops: '1e3'\nmax-learners: 0x2\n",
    );
    assert_eq!(numbers.quota_bytes, 8_589_934_592);
    assert_eq!(numbers.max_request_bytes, 3_145_728);
    assert_eq!(numbers.keepalive_interval, Duration::from_secs(60));
    assert_eq!((numbers.max_txn_ops, numbers.max_learners), (1000, 2));

    // PowerShell, and editors on Windows.
    let text = "name: m\r\npre-vote: no\r\nclient-transport-security:\r\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [
        [&b"\xff\xfe"[..], &utf16].concat(),
        [b"\xef\xbb\xbf", text.as_bytes()].concat(),
        b"{\"Name\": \"m\", \"PRE-VOTE\": false}".to_vec(),
        b"name: n\npre-vote: off\nname: m\n".to_vec(),
    ] {
        let config = config_from_file(&file);
        assert_eq!((config.name.as_str(), config.pre_vote), ("m", false));
    }

    // String flags are not parsed as numbers.
    let texts =
        config_from_file(b"name: 0010\ninitial-cluster-token: 1e3\nauto-compaction-retention: 1\n");
    assert_eq!(
        (texts.name.as_str(), texts.cluster_token.as_str()),
        ("0010", "1e3")
    );
}

#[test]
fn invalid_file_values_are_refused() {
    for (file, expected) in [
        (
            "quota-backend-bytes: 8.5",
            "the value of \"quota-backend-bytes\", \"8.5\"",
        ),
        ("quota-backend-bytes: 1e19", "value out of range"),
        ("quota-backend-bytes: 8Gi", "\"8Gi\""),
        ("pre-vote: maybe", "\"maybe\""),
        ("name: {a: b}", "the value of \"name\": a section"),
        (
            "peer-transport-security: x",
            "invalid peer-transport-security",
        ),
        ("name=m", "write name: value"),
        ("- name: m", "write name: value"),
    ] {
        let error = run(&["--config-file=x"], &[], file).unwrap_err();
        assert!(error.to_string().contains(expected), "{file}: {error}");
    }
}

#[test]
fn urls_follow_go_syntax() {
    let member = config(&[
        "--name=a",
        "--listen-peer-urls=http://[fe80::1%25eth0]:2380,HTTP://127.0.0.1:80",
        "--initial-advertise-peer-urls=HTTP://Host:80,http://[fe80::1%25eth0]:2380",
        "--initial-cluster=a=http://[fe80::1%25eth0]:2380,a=http://Host:80,b=unix://b:1",
    ]);
    // IDs are derived from these.
    assert_eq!(
        member.advertise_peer,
        ["http://Host:80", "http://[fe80::1%25eth0]:2380"]
    );
    assert_eq!(member.check_bootstrap(), Ok(()));
    assert!(member.initial_cluster["b"].contains("unix://b:1"));
    let hosts: Vec<_> = member
        .listen_peer
        .iter()
        .map(crate::Url::host_str)
        .collect();
    assert_eq!(hosts, [Some("fe80::1%eth0"), Some("127.0.0.1")]);
}

#[test]
fn invalid_urls_are_refused() {
    for (flag, expected) in [
        (
            "listen-peer-urls=http://127.1:1",
            "expected IP in URL for binding (http://127.1:1)",
        ),
        (
            "listen-peer-urls=http://0x7f.1:1",
            "expected IP in URL for binding",
        ),
        (
            "listen-peer-urls=http://:1",
            "expected IP in URL for binding",
        ),
        (
            "listen-peer-urls=http://[fe80::1%eth0]:1",
            "write %25 before the name of an interface",
        ),
        (
            "initial-advertise-peer-urls=http://:1",
            "unexpected empty host (http://:1)",
        ),
        (
            "initial-advertise-peer-urls=127.0.0.1:1",
            "first path segment in URL cannot contain colon",
        ),
        (
            "initial-advertise-peer-urls=localhost:1",
            "URL scheme must be http, https, unix, or unixs",
        ),
        (
            "initial-advertise-peer-urls=http://a b:1",
            "invalid character \" \" in host name",
        ),
    ] {
        let error = run(&[&format!("--{flag}")], &[], "").unwrap_err();
        assert!(error.to_string().contains(expected), "{flag}: {error}");
    }
}

#[test]
fn experimental_flags_set_their_successors_from_every_source() {
    let env = [
        ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true"),
        ("ETCD_EXPERIMENTAL_SNAPSHOT_CATCHUP_ENTRIES", "7"),
    ];
    let Ok(Command::Run(from_env)) = run(&[], &env, "") else {
        panic!("the variables are refused");
    };
    let file =
        b"experimental-initial-corrupt-check: true\nexperimental-snapshot-catch-up-entries: 7\n";
    let flags = [
        "--experimental-snapshot-catchup-entries",
        "7",
        "--experimental-initial-corrupt-check",
    ];
    for parsed in [config(&flags), *from_env, config_from_file(file)] {
        assert!(parsed.initial_corrupt_check);
        assert_eq!(parsed.catch_up_entries, 7);
        let expected = [
            "--experimental-snapshot-catchup-entries is deprecated; use --snapshot-catchup-entries",
            "--experimental-initial-corrupt-check is deprecated; use --feature-gates=InitialCorruptCheck=true",
        ];
        assert_eq!(parsed.warnings, expected);
    }
}

#[test]
fn successor_overrides_experimental_flag() {
    let parsed = config(&[
        "--snapshot-catchup-entries=9",
        "--feature-gates=InitialCorruptCheck=false,LeaseCheckpoint=true",
        "--experimental-snapshot-catchup-entries=7",
        "--experimental-initial-corrupt-check",
        "--experimental-stop-grpc-service-on-defrag=1",
    ]);
    assert_eq!(parsed.catch_up_entries, 9);
    assert!(
        !parsed.initial_corrupt_check && parsed.lease_checkpoint && parsed.stop_service_on_defrag
    );
    let ignored = parsed
        .warnings
        .iter()
        .filter(|warning| warning.contains("is ignored"));
    assert_eq!(ignored.count(), 2, "{:?}", parsed.warnings);
}

#[test]
fn deprecated_flags_get_etcds_warnings() {
    let deprecated = config(&["--max-snapshots=5", "--v2-deprecation=write-only"]).warnings;
    assert_eq!(deprecated.len(), 2, "{deprecated:?}");
    let file = config_from_file(b"max-snapshots: 7\n").warnings;
    assert_eq!(
        file,
        [
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
            "--max-snapshots has no effect in Cairn; you can remove it"
        ]
    );
}

#[test]
fn public_mcp_listener_needs_tls_and_identity() {
    let parse = |line: &str| {
        let args: Vec<&str> = ["mcp"].into_iter().chain(line.split(' ')).collect();
        run(&args, &[], "").map_err(|error| error.to_string())
    };
    for host in ["127.0.0.2", "localhost", "[::1]", "[::ffff:127.0.0.1]"] {
        parse(&format!("--listen-addr={host}:1")).unwrap();
    }

    let tls = "--cert-file=c --key-file=k";
    for host in ["", "0.0.0.0", "[::]", "192.0.2.1"] {
        let listen = format!("--listen-addr={host}:1 --allowed-hosts=h");
        for extra in ["--user=a:b", "--require-user", tls] {
            let error = parse(&format!("{listen} {extra}")).unwrap_err();
            assert!(error.contains("need TLS and an identity"), "{error}");
        }
        parse(&format!("{listen} --trusted-ca-file=t")).unwrap_err();
        for identity in ["--require-user", "--trusted-ca-file=t"] {
            parse(&format!("{listen} {tls} {identity}")).unwrap();
        }
    }

    for invalid in [
        "hosts=*",
        "hosts=https://h",
        "origins=*",
        "origins=https://*.a",
        "origins=a",
    ] {
        parse(&format!("--listen-addr=localhost:1 --allowed-{invalid}")).unwrap_err();
    }
}
