//! The command line of `cairn gateway start`.

use std::{path::PathBuf, time::Duration};

use crate::{
    Command, Error,
    pflags::{PCommand, PFlag, START, ValueType},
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

/// The sub-command's name.
pub(crate) const GATEWAY: &str = "gateway";

const COMMAND: PCommand = PCommand {
    group: GATEWAY,
    name: START,
    words: "",
    shared: &[],
    short: "start the gateway",
    flags: &[
        PFlag::new(
            "discovery-srv",
            ValueType::Text,
            "",
            "DNS domain used to bootstrap initial cluster",
        ),
        PFlag::new(
            "discovery-srv-name",
            ValueType::Text,
            "",
            "service name to query when using DNS discovery",
        ),
        PFlag::new(
            "endpoints",
            ValueType::Texts,
            "127.0.0.1:2379",
            "comma separated etcd cluster endpoints",
        ),
        PFlag::new(
            "insecure-discovery",
            ValueType::Bool,
            "false",
            "accept insecure SRV records",
        ),
        PFlag::new(
            "listen-addr",
            ValueType::Text,
            "127.0.0.1:23790",
            "listen address",
        ),
        PFlag::new(
            "retry-delay",
            ValueType::Duration,
            "1m0s",
            "duration of delay before retrying failed endpoints",
        ),
        PFlag::new(
            "trusted-ca-file",
            ValueType::Text,
            "",
            "path to the client server TLS CA file for verifying the discovered endpoints when \
             discovery-srv is provided.",
        ),
    ],
};

/// Parses the arguments after `gateway`.
pub(crate) fn parse(args: &[String]) -> Result<Command, Error> {
    let values = match COMMAND.of_group(args)? {
        Ok(values) => values,
        Err(said) => return Ok(said),
    };
    let text = |name| COMMAND.text(&values, name);
    let trusted_ca = text("trusted-ca-file");
    Ok(Command::TcpGateway(TcpGateway {
        listen_addr: text("listen-addr"),
        endpoints: COMMAND.get_list(&values, "endpoints"),
        discovery_srv: text("discovery-srv"),
        discovery_srv_name: text("discovery-srv-name"),
        insecure_discovery: COMMAND.get_bool(&values, "insecure-discovery"),
        retry_delay: COMMAND.duration(&values, "retry-delay"),
        trusted_ca: (!trusted_ca.is_empty()).then(|| PathBuf::from(trusted_ca)),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str]) -> Result<Command, Error> {
        parse(&args.iter().map(|&arg| arg.to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn flags_are_those_of_etcds_command() {
        let Ok(Command::TcpGateway(gateway)) = run(&["start"]) else {
            panic!("no gateway")
        };
        assert_eq!(gateway.endpoints, ["127.0.0.1:2379"]);
        assert_eq!(gateway.retry_delay, Duration::from_secs(60));
        assert_eq!(gateway.trusted_ca, None);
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
        let Ok(Command::TcpGateway(gateway)) = run(&given) else {
            panic!("no gateway")
        };
        assert_eq!(gateway.listen_addr, "127.0.0.1:1");
        assert_eq!(gateway.endpoints, ["a:1", "b:2", "c:3"]);
        assert!(gateway.insecure_discovery);
        assert_eq!(gateway.retry_delay, Duration::from_millis(1500));
        // Flags may come before `start`.
        for before in [
            &["--endpoints=a:1", "start"][..],
            &["--endpoints", "a:1", "start"],
            &["--insecure-discovery=true", "start", "--endpoints=a:1"],
            &["--endpoints", "start", "start", "--endpoints=a:1"],
        ] {
            let Ok(Command::TcpGateway(gateway)) = run(before) else {
                panic!("{before:?}")
            };
            assert_eq!(gateway.endpoints.last().unwrap(), "a:1", "{before:?}");
        }
    }

    #[test]
    fn what_is_not_understood_is_said_with_the_usage() {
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
            let Err(Error::Command(said)) = run(args) else {
                panic!("{args:?} is taken")
            };
            assert!(
                said.starts_with(&format!("Error: {expected}\nUsage:\n")),
                "{said}"
            );
            assert!(said.ends_with(expected), "{said}");
        }
    }

    #[test]
    fn a_switch_before_the_command_hides_it_as_in_etcd() {
        for args in [
            &["--insecure-discovery", "start", "--endpoints=a:1"][..],
            &["--insecure-discovery", "start"],
        ] {
            let Err(Error::Command(said)) = run(args) else {
                panic!("{args:?} is taken")
            };
            let expected =
                "Error: unknown flag: --insecure-discovery\nUsage:\n  cairn gateway [command]";
            assert!(said.starts_with(expected), "{said}");
        }
    }

    #[test]
    fn half_a_command_is_answered_with_help() {
        for args in [&[][..], &["-h"], &["word"], &["word", "start"]] {
            let Ok(Command::Say(text)) = run(args) else {
                panic!("{args:?}")
            };
            assert!(text.contains("Available Commands"), "{text}");
        }
        let Ok(Command::Say(text)) = run(&["start", "--help"]) else {
            panic!("no help")
        };
        assert!(text.starts_with("start the gateway\n\nUsage:\n  cairn gateway start [flags]"));
    }
}
