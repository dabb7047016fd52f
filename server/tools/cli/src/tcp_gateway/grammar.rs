//! The command line of `cairn gateway start`.

use std::{path::PathBuf, time::Duration};

use syntax::{
    EarlyExit,
    pflags::{CommandSpec, START, ValueType, bool_flag, duration_flag, flag, text_flag},
};

/// The settings of the TCP gateway, which forwards each client connection to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpGateway {
    /// Where clients connect, as `host:port`.
    pub listen_addr: String,
    /// The members to use without SRV discovery, as `host:port` with an optional scheme.
    pub endpoints: Vec<String>,
    /// The domain whose SRV records list the members; none when empty.
    pub discovery_srv: String,
    /// The suffix of the service name in those records.
    pub discovery_srv_name: String,
    /// Whether to accept discovered members without TLS, and without a test connection.
    pub insecure_discovery: bool,
    /// The delay before an unreachable member is retried; etcd's default when zero.
    pub retry_delay: Duration,
    /// The CA bundle that verifies discovered members.
    pub trusted_ca: Option<PathBuf>,
}

pub(crate) const GATEWAY: &str = "gateway";

pub(crate) const COMMAND: CommandSpec = CommandSpec {
    group: GATEWAY,
    name: START,
    positionals: "",
    global_flags: &[],
    summary: "start the gateway",
    flags: &[
        text_flag(
            "discovery-srv",
            "DNS domain used to bootstrap initial cluster",
        ),
        text_flag(
            "discovery-srv-name",
            "service name to query when using DNS discovery",
        ),
        flag(
            "endpoints",
            ValueType::List,
            "comma separated etcd cluster endpoints",
        )
        .with_default("127.0.0.1:2379"),
        bool_flag("insecure-discovery", "accept insecure SRV records"),
        text_flag("listen-addr", "listen address").with_default("127.0.0.1:23790"),
        duration_flag(
            "retry-delay",
            "duration of delay before retrying failed endpoints",
        )
        .with_default("1m0s"),
        text_flag(
            "trusted-ca-file",
            "path to the client server TLS CA file for verifying the discovered endpoints when \
             discovery-srv is provided.",
        ),
    ],
};

/// Parses the arguments after `gateway`.
pub(crate) fn parse(args: &[String]) -> Result<TcpGateway, EarlyExit> {
    let matches = COMMAND.parse_start(args)?;
    Ok(TcpGateway {
        listen_addr: matches.text("listen-addr"),
        endpoints: matches.list("endpoints"),
        discovery_srv: matches.text("discovery-srv"),
        discovery_srv_name: matches.text("discovery-srv-name"),
        insecure_discovery: matches.bool("insecure-discovery"),
        retry_delay: matches.duration("retry-delay"),
        trusted_ca: matches.path("trusted-ca-file"),
    })
}

#[cfg(test)]
mod tests {
    use syntax::Error;

    use super::*;

    fn parse_gateway(args: &[&str]) -> Result<TcpGateway, EarlyExit> {
        parse(&args.iter().map(|&arg| arg.into()).collect::<Vec<_>>())
    }

    #[test]
    fn flags_and_defaults_match_etcd() {
        let gateway = parse_gateway(&["start"]).unwrap();
        assert_eq!(gateway.endpoints, ["127.0.0.1:2379"]);
        assert_eq!(gateway.retry_delay, Duration::from_secs(60));
        assert_eq!(gateway.trusted_ca, None);

        // Repeated lists are joined, and a stray positional argument is ignored.
        let given = [
            "start",
            "--listen-addr=127.0.0.1:1",
            "--endpoints",
            "a:1,b:2",
            "--endpoints=c:3",
            "--insecure-discovery",
            "--retry-delay=1s500ms",
            "word",
        ];
        let gateway = parse_gateway(&given).unwrap();
        assert_eq!(gateway.listen_addr, "127.0.0.1:1");
        assert_eq!(gateway.endpoints, ["a:1", "b:2", "c:3"]);
        assert!(gateway.insecure_discovery);
        assert_eq!(gateway.retry_delay, Duration::from_millis(1500));
    }

    #[test]
    fn flags_may_precede_start() {
        for args in [
            &["--endpoints=a:1", "start"][..],
            &["--endpoints", "a:1", "start"],
            &["--insecure-discovery=true", "start", "--endpoints=a:1"],
            // The first "start" is the value of the flag, and the second is the command.
            &["--endpoints", "start", "start", "--endpoints=a:1"],
        ] {
            let gateway = parse_gateway(args).unwrap();
            assert_eq!(gateway.endpoints.last().unwrap(), "a:1", "{args:?}");
        }
    }

    #[test]
    fn invalid_flag_error_includes_usage() {
        // (arguments after `gateway`, the error, which etcd prints before and after the usage)
        for (args, expected) in [
            (&["start", "--nonsense"][..], "unknown flag: --nonsense"),
            (
                &["start", "-listen-addr=a"],
                "unknown shorthand flag: 'l' in -listen-addr=a",
            ),
            (
                &["start", "--listen-addr"],
                "flag needs an argument: --listen-addr",
            ),
            (
                &["start", "--retry-delay=5"],
                "invalid argument \"5\" for \"--retry-delay\" flag: time: missing unit in \
                 duration \"5\"",
            ),
            (
                &["start", "--insecure-discovery=x"],
                "invalid argument \"x\" for \"--insecure-discovery\" flag: strconv.ParseBool: \
                 parsing \"x\": invalid syntax",
            ),
        ] {
            let Err(EarlyExit::Error(Error::Command(message))) = parse_gateway(args) else {
                panic!("{args:?} is taken")
            };
            assert!(
                message.starts_with(&format!("Error: {expected}\nUsage:\n")),
                "{message}"
            );
            // The error is printed again after the usage.
            assert!(message.ends_with(expected), "{message}");
        }
    }

    #[test]
    fn boolean_before_start_fails_as_in_etcd() {
        // etcd takes `start` as the value of the boolean flag. Without a command, that flag is then unknown.
        for args in [
            &["--insecure-discovery", "start", "--endpoints=a:1"][..],
            &["--insecure-discovery", "start"],
        ] {
            let Err(EarlyExit::Error(Error::Command(message))) = parse_gateway(args) else {
                panic!("{args:?} is taken")
            };
            let expected =
                "Error: unknown flag: --insecure-discovery\nUsage:\n  cairn gateway [command]";
            assert!(message.starts_with(expected), "{message}");
        }
    }

    #[test]
    fn missing_start_prints_help() {
        // The command must be the first word: a `start` after another word does not count.
        for args in [&[][..], &["-h"], &["word"], &["word", "start"]] {
            let Err(EarlyExit::Help(text)) = parse_gateway(args) else {
                panic!("{args:?}")
            };
            assert!(text.contains("Available Commands"), "{text}");
        }
        let Err(EarlyExit::Help(text)) = parse_gateway(&["start", "--help"]) else {
            panic!("no help")
        };
        assert!(text.starts_with("start the gateway\n\nUsage:\n  cairn gateway start [flags]"));
    }
}
