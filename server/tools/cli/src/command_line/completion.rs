//! `cairn completion`, and the tree of all commands and flags that its scripts are generated from.

use std::sync::LazyLock;

use clap::{Arg, ArgAction, CommandFactory, Parser};
use clap_complete::Shell;
use config::{Effect, Flag, Kind, all_flags};
use syntax::{
    EarlyExit, clap_parser,
    pflags::{CommandSpec, GroupSpec},
};

use super::{
    VERSION, admin, backup, grpc_proxy, help::CONFIG_FILE_HELP, inspect, keys, mcp::McpArgs,
    migrate::MigrateArgs, snapshot, standby::StandbyArgs, tcp_gateway, usage::UsageArgs,
};
use crate::offline::{CHECK, CHECK_SUMMARY, EXPORT, EXPORT_SUMMARY};

pub(crate) const COMPLETION: &str = "completion";

/// Print a script that completes commands and flags in a shell
#[derive(Parser)]
#[command(name = COMPLETION, after_help = "To load it in bash: source <(cairn completion bash)")]
struct CompletionArgs {
    /// The shell
    #[arg(value_name = "bash|zsh|fish", value_parser = ["bash", "zsh", "fish"], hide_possible_values = true)]
    shell: Option<String>,
}

/// Parses the arguments after `completion`, and returns the script.
pub(crate) fn parse(args: Vec<String>) -> Result<String, EarlyExit> {
    clap_parser::parse(args, |args: CompletionArgs, _| {
        let shell: Shell = args
            .shell
            .ok_or("give the shell: bash, zsh or fish")?
            .parse()?;
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut COMMAND_TREE.clone(), "cairn", &mut script);
        Ok(String::from_utf8_lossy(&script).into_owned())
    })
}

/// A description of all commands and flags, whichever parser reads them.
///
/// The parser also uses this tree, to learn whether a flag before the command's name takes a value. The first command
/// with that flag decides, so `mcp`, whose `--prefix` takes a value, must come before `get`, whose `--prefix` does not.
pub(crate) static COMMAND_TREE: LazyLock<clap::Command> = LazyLock::new(|| {
    let write_out = Arg::new("write-out")
        .long("write-out")
        .short('w')
        .value_parser(["simple", "json"])
        .default_value("simple")
        .help("The output format (simple, json)");
    let new_directory = Arg::new("output").value_name("NEW-DIRECTORY");
    let version = Arg::new(VERSION)
        .long(VERSION)
        .action(ArgAction::SetTrue)
        .help("Print the version.");

    command_with_server_flags("cairn")
        .arg(version)
        .subcommands([
            snapshot::COMMANDS.to_clap(),
            backup::command(),
            McpArgs::command(),
            MigrateArgs::command(),
            StandbyArgs::command(),
            UsageArgs::command(),
        ])
        .subcommands(keys::COMMANDS.map(CommandSpec::to_clap))
        .subcommands(inspect::commands())
        .subcommands(admin::GROUPS.map(GroupSpec::to_clap))
        .subcommands(admin::COMMANDS.map(CommandSpec::to_clap))
        .subcommands([
            group_with_start_command(tcp_gateway::COMMAND)
                .about("Forward client connections to members"),
            group_with_start_command(grpc_proxy::COMMAND)
                .about("Cache reads, and coalesce watches and lease renewals"),
            command_with_server_flags(CHECK)
                .about(CHECK_SUMMARY)
                .arg(write_out),
            command_with_server_flags(EXPORT)
                .about(EXPORT_SUMMARY)
                .arg(new_directory),
            CompletionArgs::command(),
            clap::Command::new(VERSION).about("Print the version"),
        ])
});

/// A group whose only command is `start`.
fn group_with_start_command(start: CommandSpec) -> clap::Command {
    clap::Command::new(start.group).subcommand(start.to_clap())
}

/// A command with this name that takes all flags that the server accepts.
fn command_with_server_flags(name: &'static str) -> clap::Command {
    let config_file = Arg::new("config-file")
        .long("config-file")
        .help(CONFIG_FILE_HELP)
        .help_heading("Other");
    clap::Command::new(name)
        .args(
            all_flags()
                .filter(|flag| flag.effect != Effect::Refused)
                .map(server_flag_to_clap),
        )
        .arg(config_file)
}

fn server_flag_to_clap(flag: &Flag) -> Arg {
    let note = match flag.effect {
        Effect::Ignored => " No effect in Cairn.",
        Effect::Works | Effect::Refused => "",
    };
    let arg = Arg::new(flag.name)
        .long(flag.name)
        .default_value(flag.default)
        .help(format!("{}{note}", flag.about))
        .help_heading(flag.section);
    match flag.kind {
        Kind::Bool => arg.action(ArgAction::SetTrue),
        Kind::OneOf(choices) => arg.value_parser(choices.to_vec()),
        _ => arg,
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write, process::Stdio};

    use crate::{Command, command_line::tests::parse_args};

    fn script(shell: &str) -> String {
        match parse_args(&["completion", shell]) {
            Ok(Command::Print(script)) => script,
            other => panic!("{shell}: {other:?}"),
        }
    }

    /// The words that bash offers when the user presses Tab at the end of `line`.
    fn complete_in_bash(script: &str, line: &str) -> String {
        let words: Vec<String> = line.split(' ').map(|word| format!("'{word}'")).collect();
        // Set the variables that bash sets on Tab, call the script's completion function, and print its result.
        let press_tab = format!(
            r#"COMP_WORDS=({}); COMP_CWORD={}
            _cairn cairn "${{COMP_WORDS[-1]}}" "${{COMP_WORDS[-2]}}"
            echo "${{COMPREPLY[*]}}""#,
            words.join(" "),
            words.len() - 1
        );

        let mut bash = std::process::Command::new("bash")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        writeln!(bash.stdin.take().unwrap(), "{script}\n{press_tab}").unwrap();
        let output = bash.wait_with_output().unwrap();
        assert!(output.status.success(), "{line}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    #[test]
    fn bash_completes_commands_flags_and_values() {
        let script = script("bash");
        // (typed text, offered completion)
        for (line, expected) in [
            ("cairn ba", "backup"),
            ("cairn --cairn-wal", "--cairn-wal-segment-bytes"),
            ("cairn --initial-cluster-state e", "existing"),
            ("cairn backup re", "restore"),
            ("cairn backup now --cluster --endp", "--endpoints"),
            ("cairn backup run --keep-d", "--keep-daily"),
            // `list` reads only the archive, so it has no `--endpoints`.
            ("cairn backup list --endp", ""),
            ("cairn mcp --allow-d", "--allow-delete"),
            ("cairn undo --only", "--only-missing"),
            ("cairn --endpoints a:1 snapshot sa", "save"),
            ("cairn snapshot restore f --skip", "--skip-hash-check"),
            ("cairn grpc-proxy start --names", "--namespace"),
            ("cairn gateway start --retry", "--retry-delay"),
            ("cairn get key --keys", "--keys-only"),
            ("cairn check --data", "--data-dir"),
            ("cairn help sn", "snapshot"),
            ("cairn completion z", "zsh"),
        ] {
            assert_eq!(complete_in_bash(&script, line), expected, "{line}");
        }

        // For a key, only flags are offered, and no placeholder such as `<key>`.
        let offered = complete_in_bash(&script, "cairn get ");
        assert!(
            offered.split(' ').all(|word| word.starts_with('-')),
            "{offered}"
        );
    }

    #[test]
    fn zsh_and_fish_scripts_cover_all_parsers() {
        for shell in ["zsh", "fish"] {
            let script = script(shell);
            for flag in ["cairn-wal-segment-bytes", "resolver-ttl", "keep-daily"] {
                assert!(script.contains(flag), "{shell}: {flag}");
            }
        }
    }

    #[test]
    fn missing_or_unknown_shell_is_refused() {
        for args in [&["completion"][..], &["completion", "csh"]] {
            let error = parse_args(args).unwrap_err().to_string();
            assert!(error.contains("zsh"), "{error}");
        }
    }
}
