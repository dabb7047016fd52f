//! The command line, the environment and the file, as etcd reads them.

use std::{collections::BTreeSet, time::Duration};

use crate::{Command, Config, Error, FLAGS, parse, values};

/// Parses a command line with these environment variables. `file` is the content of any config file that it names.
fn parse_all_sources(args: &[&str], env: &[(&str, &str)], file: &str) -> Result<Command, Error> {
    let args = args.iter().map(|&arg| arg.to_owned());
    let env = env
        .iter()
        .map(|&(name, value)| (name.to_owned(), value.to_owned()));
    parse(args, env, |_| Ok(file.as_bytes().to_vec()))
}

/// Parses a command line without environment variables.
fn parse_args(args: &[&str]) -> Result<Command, Error> {
    parse_with_env(args, &[])
}

fn parse_with_env(args: &[&str], env: &[(&str, &str)]) -> Result<Command, Error> {
    let no_file = "";
    parse_all_sources(args, env, no_file)
}

/// Parses a config file with this content. Its path is `x`.
fn parse_file(content: &str) -> Result<Command, Error> {
    parse_all_sources(&["--config-file=x"], &[], content)
}

/// The server configuration of a command line that must be valid.
fn config_from_args(args: &[&str]) -> Config {
    match parse_args(args).unwrap() {
        Command::Run(config) => *config,
        other => panic!("{other:?}"),
    }
}

/// Asserts that parsing `args` fails with an error that contains `expected`.
#[track_caller]
fn assert_refused(args: &[&str], expected: &str) {
    let error = parse_args(args).unwrap_err().to_string();
    assert!(error.contains(expected), "{args:?}: {error}");
}

#[test]
fn all_etcd_flags_have_valid_defaults() {
    // etcd 3.7 has 113 flags, besides --config-file, --version and --help.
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
    let config = config_from_args(&[]);
    assert_eq!(config.data_dir.to_str(), Some("default.etcd"));
    // An election timeout of 1000 ms is 10 heartbeats.
    assert_eq!(config.election_ticks, 10);
    assert_eq!(config.heartbeat.as_millis(), 100);
    assert_eq!(config.max_request_bytes, 1_572_864);
    assert_eq!(config.advertise_client, ["http://localhost:2379"]);
    let urls: Vec<&String> = config.initial_cluster["default"].iter().collect();
    assert_eq!(urls, ["http://localhost:2380"]);
    assert!(config.warnings.is_empty(), "{:?}", config.warnings);
}

#[test]
fn feature_gates_enable_corruption_checks() {
    // The interval alone does not enable the hash check.
    let gates_off = config_from_args(&["--compact-hash-check-time=5s"]);
    assert_eq!(gates_off.compact_hash_check_time, None);
    assert!(!gates_off.initial_corrupt_check && gates_off.corrupt_check_time.is_zero());

    let gates_on = config_from_args(&[
        "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true,LeaseCheckpoint=true,\
         LeaseCheckpointPersist=true",
        "--corrupt-check-time=1m",
    ]);
    assert!(gates_on.initial_corrupt_check);
    let minute = Duration::from_secs(60);
    assert_eq!(gates_on.corrupt_check_time, minute);
    assert_eq!(gates_on.compact_hash_check_time, Some(minute));
    let expected = ["the feature gate LeaseCheckpointPersist has no effect"];
    assert_eq!(gates_on.warnings, expected);
    assert!(gates_on.lease_checkpoint && !gates_off.lease_checkpoint);
}

#[test]
fn flags_accept_go_syntax() {
    for args in [
        &["--name=n"][..],
        &["-name=n"],
        &["--name", "n"],
        &["-name", "n"],
    ] {
        assert_eq!(config_from_args(args).name, "n");
    }
    assert!(!config_from_args(&["--pre-vote=false"]).pre_vote);
    assert!(config_from_args(&["--unsafe-no-fsync", "--name", "n"]).unsafe_no_fsync);
    // Obsolete flags are ignored.
    assert_eq!(
        config_from_args(&["--snapshot=5", "-v", "--"]).name,
        "default"
    );
    assert_eq!(parse_args(&["--version"]), Ok(Command::Version));
    // Go's flag package stops at `--help`, whatever its value, and does not look at later flags.
    for args in [&["-h"][..], &["--version", "--help=false", "--nonsense"]] {
        assert_eq!(parse_args(args), Ok(Command::Help));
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
    // The obsolete `--snapshot` takes no separate value, so "5" is a stray argument.
    assert_refused(&["--snapshot", "5"], "\"5\" is not a valid flag");
    assert_refused(&["--name"], "flag needs an argument: -name");
    assert_refused(
        &["--heartbeat-interval", "x"],
        "invalid value \"x\" for flag -heartbeat-interval: parse error",
    );
    // A boolean takes its value only after an equals sign.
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
        // While tracing is disabled, the rate is not checked.
        assert_eq!(config_from_args(&[&rate]).tracing, None);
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
    match parse_with_env(&[], &env).unwrap() {
        Command::Run(config) => {
            assert_eq!(config.name, "n");
            // The variables that were used are recorded for the log, without the password.
            let used = [
                ("ETCD_SNAPSHOT_COUNT", "5"),
                ("ETCD_NAME", "n"),
                ("ETCD_DISCOVERY_PASSWORD", "***"),
            ];
            assert_eq!(config.variables.len(), used.len());
            for (name, value) in used {
                let variable = (name.to_owned(), value.to_owned());
                assert!(
                    config.variables.contains(&variable),
                    "{:?}",
                    config.variables
                );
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

    // A flag together with its variable is refused, and so is an invalid value in a variable.
    let error = parse_with_env(&["--name=m"], &env).unwrap_err().to_string();
    assert!(error.starts_with("conflicting environment variable \"ETCD_NAME\" is shadowed"));
    assert!(parse_with_env(&[], &[("ETCD_PRE_VOTE", "maybe")]).is_err());
}

#[test]
fn config_file_overrides_flags_and_variables() {
    // A duration without a unit counts nanoseconds. The member names in the flag and in the variable are ignored.
    let file = "name: f\nheartbeat-interval: 50\nwatch-progress-notify-interval: 5000000000\n\
                log-outputs: [stderr]\nauto-compaction-retention: \"0\"\nnonsense: 1\n\
                client-transport-security:\n  client-cert-auth: false\n  cert-file:\n";
    match parse_all_sources(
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
    assert!(parse_file("name: [").is_err());
}

#[test]
fn misspelled_key_in_config_file_is_explained() {
    let warnings = |file| match parse_all_sources(&["--config-file=x"], &[], file).unwrap() {
        Command::Run(config) => config.warnings.join("\n"),
        other => panic!("{other:?}"),
    };
    let spelling = "unless you write \"trusted-ca-file\"";
    for (file, hint, open_port) in [
        (
            "client-transport-security:\n  trusted_ca_file: ca\n",
            spelling,
            Some("client"),
        ),
        (
            "peer-transport-security:\n  trusted_ca_file: ca\n",
            spelling,
            Some("peer"),
        ),
        (
            "client_transport_security:\n  trusted-ca-file: ca\n",
            "\"client-transport-security\"",
            Some("client"),
        ),
        (
            "client-transport-security:\n\u{a0} client-cert-auth: true\n",
            "line 2 has a no-break space",
            Some("client"),
        ),
        (
            "client-transport-security:\n  client_cert_auth: true\n  trusted-ca-file: ca\n",
            "\"client-cert-auth\"",
            None,
        ),
        (
            "peer-transport-security:\n\u{a0}\u{a0}trusted-ca-file: ca\n",
            "line 2 has a no-break space",
            Some("peer"),
        ),
        (
            "peer-transport-security:\n  trustedCAFile: ca\n",
            "trustedcafile",
            Some("peer"),
        ),
        ("data_dir: d\n", "\"data-dir\"", None),
        ("data-dir: d\u{a0}\n", "line 1 has a no-break space", None),
    ] {
        let text = warnings(file);
        let port = ["client", "peer"]
            .into_iter()
            .find(|port| text.contains(&format!("the {port} port is open to anyone")));
        assert!(text.contains(hint) && port == open_port, "{file}: {text}");
    }

    let error = |file| {
        parse_all_sources(&["--config-file=x"], &[], file)
            .unwrap_err()
            .to_string()
    };
    assert!(error("# a\u{a0}comment\nname:\u{a0}m\n").contains("line 2 has a no-break space"));
    assert!(error("pre-vote: true\u{a0}\n").contains("line 1 has a no-break space"));
    assert!(
        error("election-timeout: 100\nheartbeat_interval: 10\n")
            .contains("write \"heartbeat-interval\"")
    );
}

#[test]
fn empty_and_zero_values_match_etcd() {
    // Zero selects the default, or no limit. An empty value and a trailing comma are accepted.
    let zeros = config_from_args(&[
        "--max-concurrent-streams=0",
        "--watch-progress-notify-interval=0s",
        "--warning-unary-request-duration=0s",
        "--tls-min-version=",
        "--initial-cluster=default=http://localhost:2380,",
    ]);
    assert_eq!(zeros.max_concurrent_streams, u32::MAX);
    assert_eq!(zeros.progress_interval.as_secs(), 600);
    assert_eq!(zeros.slow_unary_threshold.as_millis(), 300);
    assert_eq!(zeros.check_bootstrap(), Ok(()));

    // A script passes empty values when its variables are unset. An empty value keeps the earlier one or the default.
    let urls = "http://127.0.0.1:1";
    let empty = config_from_args(&[
        &format!("--listen-client-urls={urls}"),
        "--listen-client-urls=",
        "--advertise-client-urls=",
        "--listen-peer-urls=",
        "--config-file=",
    ]);
    assert_eq!(empty.listen_client, [urls.parse::<crate::Url>().unwrap()]);
    assert_eq!(empty.advertise_client, ["http://localhost:2379"]);
    assert_eq!(empty.listen_peer, zeros.listen_peer);
    assert!(config_from_args(&["--name="]).check_bootstrap().is_err());

    // But an empty allowlist allows nothing.
    let allows_nothing = config_from_args(&["--host-whitelist=", "--peer-cert-allowed-cn="]);
    assert_eq!(allows_nothing.host_whitelist, [String::new()].into());
    assert_eq!(allows_nothing.peer_tls.allowed_cns, [""]);

    // In a config file, an empty allowlist is the default, which allows everything.
    let allows_all =
        config_from_file(b"peer-transport-security: {allowed-cn: [], allowed-hostname: ''}");
    assert!(
        allows_all.peer_tls.allowed_cns.is_empty()
            && allows_all.peer_tls.allowed_hostnames.is_empty()
    );

    // Other empty values in a config file select the defaults too. Only the recorded path of the file differs.
    let file = "{listen-client-urls: '', cors: '', host-whitelist: '', log-outputs: []}";
    let mut empty = config_from_file(file.as_bytes());
    assert_eq!(empty.file.take().as_deref(), Some("x"));
    assert_eq!(empty, config_from_args(&[]));

    // In a config file, listen URLs do not require advertise URLs.
    let file = "{listen-client-urls: 'http://127.0.0.1:1', initial-cluster-state: '', \
                log-format: '', tls-min-version: ''}";
    let sparse = config_from_file(file.as_bytes());
    assert_eq!(sparse.advertise_client, ["http://localhost:2379"]);
    assert!(!sparse.join && sparse.log.json);

    // A malformed --initial-cluster fails only at bootstrap, because a member with data does not need the flag.
    let malformed = config_from_args(&["--initial-cluster=x"]);
    let bad = malformed.check_bootstrap().unwrap_err().to_string();
    assert!(bad.contains("does not have the form name=URL"), "{bad}");
}

const KEY_PAIR_FLAGS: [&str; 2] = ["--cert-file=c.pem", "--key-file=k.pem"];
const HTTPS_FLAGS: [&str; 2] = [
    "--listen-client-urls=https://127.0.0.1:1",
    "--advertise-client-urls=https://127.0.0.1:1",
];

#[test]
fn unsafe_tls_settings_are_refused() {
    // Joins groups of flags to one command line, which must fail with the expected error.
    let assert_groups_refused =
        |groups: &[&[&str]], expected: &str| assert_refused(&groups.concat(), expected);
    assert_groups_refused(
        &[&HTTPS_FLAGS],
        "TLS key/cert (--cert-file, --key-file) must be provided for client url \
         https://127.0.0.1:1 with HTTPS scheme",
    );
    assert_groups_refused(
        &[&["--listen-metrics-urls=https://127.0.0.1:1"]],
        "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
    );
    assert_groups_refused(
        &[&HTTPS_FLAGS, &KEY_PAIR_FLAGS[..1]],
        "KeyFile and CertFile must both be present[key: , cert: c.pem]: give --cert-file and \
         --key-file together",
    );
    assert_groups_refused(
        &[&["--peer-key-file=k"]],
        "KeyFile and CertFile must both be present[key: k, cert: ]: give --peer-cert-file and \
         --peer-key-file together",
    );
    assert_groups_refused(
        &[&KEY_PAIR_FLAGS, &["--client-key-file=k"]],
        "ClientKeyFile and ClientCertFile must both be present or both absent[key: k, cert: ]",
    );
    assert_groups_refused(
        &[&[
            "--peer-cert-allowed-cn=a",
            "--peer-cert-allowed-hostname=b,c",
        ]],
        "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\"], \
         hostnames=[\"b\", \"c\"])",
    );

    // Auto TLS cannot be combined with any flag that restricts access.
    for extra in [
        "--client-cert-auth",
        "--trusted-ca-file=ca",
        "--client-crl-file=crl",
        "--client-cert-allowed-hostname=h",
    ] {
        assert_groups_refused(&[&["--auto-tls", extra]], "--auto-tls accepts any client");
    }
    assert_groups_refused(
        &[&["--peer-auto-tls", "--peer-cert-allowed-cn=a"]],
        "--peer-auto-tls accepts any client",
    );
    assert_groups_refused(
        &[&["--auto-tls", "--self-signed-cert-validity=0"]],
        "selfSignedCertValidity is invalid,it should be greater than 0",
    );
    assert_groups_refused(
        &[&["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"]],
        "min version (TLS1.3) is greater than max version (TLS1.2)",
    );
    assert_groups_refused(
        &[&["--tls-min-version=TLS1.3", "--cipher-suites=X"]],
        "cipher suites cannot be configured when only TLS1.3 is enabled",
    );

    // Allowed common names of clients exist only in the config file. They must be a list, and cannot be combined with
    // allowed host names.
    let file = "client-transport-security: {allowed-cn: [a], allowed-hostname: [b]}";
    let error = parse_file(file).unwrap_err().to_string();
    assert!(error.contains("mutually exclusive"), "{error}");
    let file = "client-transport-security: {allowed-cn: {a: b}}";
    assert!(parse_file(file).is_err());
}

#[test]
fn config_file_sets_allowed_client_cns() {
    let file = "client-transport-security: {cert-file: c, key-file: k, client-cert-auth: true, \
                trusted-ca-file: ca, allowed-cn: [a, b]}";
    let config = config_from_file(file.as_bytes());
    assert_eq!(config.client_tls.allowed_cns, ["a", "b"]);
    assert!(config.peer_tls.allowed_cns.is_empty());
    let has_unrecognized_key = config
        .warnings
        .iter()
        .any(|warning| warning.contains("unrecognized"));
    assert!(!has_unrecognized_key, "{:?}", config.warnings);
}

#[test]
fn config_file_sets_sockets_and_ignores_v2_discovery() {
    let file = "socket-options: {reuse-port: true, reuse-address: true}\n\
                discovery: x\ndiscovery-fallback: proxy\ndiscovery-proxy: x\n";
    let config = config_from_file(file.as_bytes());
    assert!(config.reuse_port);
    // Each of the three discovery keys gets a warning.
    assert_eq!(config.warnings.len(), 3, "{:?}", config.warnings);
}

#[test]
fn log_rotation_requires_single_file() {
    let rotated = config_from_args(&["--enable-log-rotation", "--log-outputs=stderr,a.log,a.log"]);
    assert_eq!(rotated.log.outputs, ["stderr", "a.log"]);
    assert_eq!(rotated.log.rotation.unwrap().max_megabytes, 100);
    assert_eq!(
        config_from_args(&["--log-outputs=a.log,b.log"])
            .log
            .rotation,
        None
    );

    let needs_single_file = "--log-outputs requires a single file path when --log-rotate-config-json is \
                  defined";
    for (args, expected) in [
        (&["--enable-log-rotation"][..], needs_single_file),
        (
            &["--enable-log-rotation", "--log-outputs=a.log,b.log"],
            needs_single_file,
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
        let error = parse_args(args).unwrap_err().to_string();
        assert!(error.contains(expected), "{args:?}: {error}");
    }
}

#[test]
fn peer_timeouts_are_raised_to_minimum() {
    let given = config_from_args(&["--raft-read-timeout=1s", "--raft-write-timeout=7s"]);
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
    let default = config_from_args(&[]);
    let extensive = config_from_args(&["--metrics=extensive", "--memory-mlock"]);
    assert!(extensive.extensive_metrics && extensive.memory_mlock);
    assert!(!default.extensive_metrics && !default.memory_mlock);
}

#[test]
fn client_and_peer_tls_use_separate_flags() {
    let config = config_from_args(&[
        HTTPS_FLAGS[0],
        HTTPS_FLAGS[1],
        KEY_PAIR_FLAGS[0],
        KEY_PAIR_FLAGS[1],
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
    assert!(config.tls.max_is_tls12 && !config.tls.min_is_tls13);
    assert_eq!(config.tls.cipher_suites, ["X", "Y"]);
}

#[test]
fn tls_flags_on_plaintext_listeners_warn() {
    let ignored = config_from_args(&[
        KEY_PAIR_FLAGS[0],
        KEY_PAIR_FLAGS[1],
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

    // The peer section of a config file sets the same TLS settings.
    let file = "peer-transport-security: {cert-file: c, key-file: k, client-cert-file: cc, \
                client-key-file: ck, allowed-cn: [a, b], skip-client-san-verification: true}";
    let config = config_from_file(file.as_bytes());
    assert_eq!(config.peer_tls.allowed_cns, ["a", "b"]);
    assert!(config.peer_tls.skip_san_check);
    assert!(config.peer_tls.client_certificate.is_some());
}

#[test]
fn bootstrap_requires_member_in_initial_cluster() {
    let assert_bootstrap_error = |cluster: &str, expected: &str| {
        let error = config_from_args(&[cluster])
            .check_bootstrap()
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    };
    assert_bootstrap_error(
        "--initial-cluster=a=http://a:1",
        "couldn't find local name \"default\" in the initial cluster configuration",
    );
    assert_bootstrap_error(
        "--initial-cluster=default=http://a:1",
        "--initial-cluster has default=http://a:1 but missing from \
         --initial-advertise-peer-urls=http://localhost:2380",
    );
    assert_eq!(config_from_args(&[]).check_bootstrap(), Ok(()));
}

#[test]
fn member_may_have_several_peer_urls() {
    let config = config_from_args(&[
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
    let Ok(Command::Run(config)) = parse_with_env(&[], &env) else {
        panic!("no configuration")
    };
    let guard = config.guard.unwrap();
    assert_eq!(guard.pod_uid, "pod");
    assert_eq!(guard.cluster_uid, "cluster");

    // Three of the four variables are not enough.
    let Err(error) = parse_with_env(&[], &env[..3]) else {
        panic!("three of four are taken")
    };
    assert!(error.to_string().contains("belong together"), "{error}");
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
    let by_srv = config_from_args(&["--discovery-srv=example.com", "--initial-cluster="]);
    assert!(by_srv.initial_cluster.is_empty());
    // A service name without a domain discovers nothing, and leaves no members to bootstrap with.
    let without_domain = config_from_args(&["--discovery-srv-name=x"]);
    assert_eq!(without_domain.discovery, None);
    assert!(without_domain.check_bootstrap().is_err());

    let given = [
        DISCOVERY_TOKEN,
        DISCOVERY_ENDPOINTS,
        "--discovery-user=u",
        "--discovery-password=p",
    ];
    let by_registry = config_from_args(&given);
    // With v3 discovery, its token becomes the cluster token. Its endpoints are sorted, without duplicates.
    assert_eq!(by_registry.cluster_token, "t");
    assert_eq!(by_registry.check_bootstrap(), Ok(()));
    let Some(crate::Discovery::Registry(registry)) = &by_registry.discovery else {
        panic!("{:?}", by_registry.discovery)
    };
    assert_eq!(registry.endpoints, ["a:1", "b:1"]);
    assert_eq!(registry.request_timeout, Duration::from_secs(5));
    assert!(registry.insecure_transport && registry.password.0 == "p");
    // The password is hidden from debug output.
    assert!(!format!("{by_registry:?}").contains("\"p\""));
}

#[test]
fn config_file_sets_discovery_section() {
    let file = "discovery-config:\n  token: t\n  client:\n    endpoints: [\"a:1\", \"b:1\"]\n    \
                request-timeout: 7000000000\n    secure: {insecure-transport: false, cacert: ca}\n    \
                auth: {username: u, password: p}\n";
    let config = config_from_file(file.as_bytes());
    let Some(crate::Discovery::Registry(registry)) = &config.discovery else {
        panic!("{:?}", config.discovery)
    };
    assert_eq!(registry.token, "t");
    assert_eq!(registry.user, "u");
    assert_eq!(registry.endpoints, ["a:1", "b:1"]);
    assert_eq!(registry.request_timeout, Duration::from_secs(7));
    assert!(!registry.insecure_transport && registry.ca.is_some());
}

/// The server configuration of a config file that must be valid. Its path is `x`.
fn config_from_file(file: &[u8]) -> Config {
    let args = ["--config-file=x".to_owned()];
    match parse(args.into_iter(), std::iter::empty(), |_| Ok(file.to_vec())) {
        Ok(Command::Run(config)) => *config,
        other => panic!("{:?}: {other:?}", String::from_utf8_lossy(file)),
    }
}

#[test]
fn config_file_accepts_generated_notations() {
    // Helm and other Go programs write large numbers with an exponent. A duration counts nanoseconds.
    let numbers = config_from_file(
        b"quota-backend-bytes: 8.589934592e+09\nmax-request-bytes: 3.145728e+06\n\
          grpc-keepalive-interval: 6e+10\nmax-txn-ops: '1e3'\nmax-learners: 0x2\n",
    );
    assert_eq!(numbers.quota_bytes, 8_589_934_592);
    assert_eq!(numbers.max_request_bytes, 3_145_728);
    assert_eq!(numbers.keepalive_interval, Duration::from_secs(60));
    assert_eq!(numbers.max_txn_ops, 1000);
    assert_eq!(numbers.max_learners, 2);

    // Each file sets the same two values: as UTF-16 (PowerShell), as UTF-8 with a byte order mark (editors on Windows),
    // as JSON with keys in another case, and with a duplicate key.
    let text = "name: m\r\npre-vote: no\r\nclient-transport-security:\r\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for file in [
        [&b"\xff\xfe"[..], &utf16].concat(),
        [b"\xef\xbb\xbf", text.as_bytes()].concat(),
        b"{\"Name\": \"m\", \"PRE-VOTE\": false}".to_vec(),
        b"name: n\npre-vote: off\nname: m\n".to_vec(),
    ] {
        let config = config_from_file(&file);
        assert_eq!(config.name, "m");
        assert!(!config.pre_vote);
    }

    // String flags are not parsed as numbers.
    let texts =
        config_from_file(b"name: 0010\ninitial-cluster-token: 1e3\nauto-compaction-retention: 1\n");
    assert_eq!(texts.name, "0010");
    assert_eq!(texts.cluster_token, "1e3");
}

#[test]
fn invalid_file_values_are_refused() {
    // (content of the file, part of the expected error)
    for (file, expected) in [
        (
            "quota-backend-bytes: 8.5",
            "the value of \"quota-backend-bytes\", \"8.5\"",
        ),
        ("quota-backend-bytes: 1e19", "value out of range"),
        ("quota-backend-bytes: 8Gx", "\"8Gx\""),
        ("pre-vote: maybe", "\"maybe\""),
        ("name: {a: b}", "the value of \"name\": a section"),
        (
            "peer-transport-security: x",
            "invalid peer-transport-security",
        ),
        ("name=m", "write name: value"),
        ("- name: m", "write name: value"),
    ] {
        let error = parse_file(file).unwrap_err();
        assert!(error.to_string().contains(expected), "{file}: {error}");
    }
}

#[test]
fn urls_follow_go_syntax() {
    let member = config_from_args(&[
        "--name=a",
        "--listen-peer-urls=http://[fe80::1%25eth0]:2380,HTTP://127.0.0.1:80",
        "--initial-advertise-peer-urls=HTTP://Host:80,http://[fe80::1%25eth0]:2380",
        "--initial-cluster=a=http://[fe80::1%25eth0]:2380,a=http://Host:80,b=unix://b:1",
    ]);
    // Member IDs are derived from the advertised URLs, so only the scheme is normalized. `%25` is an escaped `%`.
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
    // (flag without its dashes, part of the expected error)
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
        let error = parse_args(&[&format!("--{flag}")]).unwrap_err();
        assert!(error.to_string().contains(expected), "{flag}: {error}");
    }
}

#[test]
fn experimental_flags_set_their_successors_from_every_source() {
    let env = [
        ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true"),
        ("ETCD_EXPERIMENTAL_SNAPSHOT_CATCHUP_ENTRIES", "7"),
    ];
    let Ok(Command::Run(from_env)) = parse_with_env(&[], &env) else {
        panic!("the variables are refused");
    };
    let file =
        b"experimental-initial-corrupt-check: true\nexperimental-snapshot-catch-up-entries: 7\n";
    let flags = [
        "--experimental-snapshot-catchup-entries",
        "7",
        "--experimental-initial-corrupt-check",
    ];
    // Flags, variables and the config file give the same settings and the same warnings.
    for parsed in [config_from_args(&flags), *from_env, config_from_file(file)] {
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
    let parsed = config_from_args(&[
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
    // Newer flags override two of the three experimental flags. Nothing overrides the one for defragmentation.
    let ignored = parsed
        .warnings
        .iter()
        .filter(|warning| warning.contains("is ignored"));
    assert_eq!(ignored.count(), 2, "{:?}", parsed.warnings);
}

#[test]
fn deprecated_flags_get_etcds_warnings() {
    let deprecated =
        config_from_args(&["--max-snapshots=5", "--v2-deprecation=write-only"]).warnings;
    assert_eq!(deprecated.len(), 2, "{deprecated:?}");

    // A value other than the default also gets the warning that the flag has no effect.
    let file = config_from_file(b"max-snapshots: 7\n").warnings;
    assert_eq!(
        file,
        [
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
            "--max-snapshots has no effect in Cairn; you can remove it"
        ]
    );
}
