//! Generates `docs/reference/flags.md` from the tree of commands, and tests that the page is current.

use std::{fs, path::Path};

use clap::{Arg, Command};
use syntax::{client_flags, pflags::GLOBAL_FLAGS};

use super::COMMAND_TREE;

const INTRODUCTION: &str = "\
# Flags and commands

This page is generated from the definitions of the flags: `make generate` writes it.

`cairn help COMMAND` prints the help of a command. Flags may stand before or after the command. Turn a boolean off with \
`--flag=false`. Write durations as `500ms`, `1h30m` or `14d`, and sizes as `1048576`, `2GB` or `512MiB`.

## The server

`cairn [flags]` starts a server. Each flag also has a variable: `ETCD_DATA_DIR` for `--data-dir`, \
`CAIRN_AUDIT_LOG` for `--cairn-audit-log`. Setting a flag and its variable is an error, except for `--config-file`.
";

const CLIENT_INTRODUCTION: &str = "
## Client flags

These are etcdctl's global flags. Each also has a variable, such as `ETCDCTL_ENDPOINTS` for `--endpoints`. The flag wins \
over its variable.
";

fn render_page() -> String {
    let mut page = INTRODUCTION.to_owned();
    let server_flags: Vec<&Arg> = COMMAND_TREE.get_arguments().collect();
    for section in server_flags.chunk_by(|a, b| a.get_help_heading() == b.get_help_heading()) {
        if let Some(heading) = section[0].get_help_heading() {
            page += &format!("\n### {heading}\n{}", render_table(section));
        }
    }

    let client_flags: Vec<Arg> = client_flags::clap_args().collect();
    page += CLIENT_INTRODUCTION;
    page += &render_table(&client_flags.iter().collect::<Vec<_>>());

    page += "\n## Commands\n";
    let mut commands: Vec<&Command> = COMMAND_TREE.get_subcommands().collect();
    commands.sort_by_key(|command| command.get_name());
    for command in commands {
        page += &render_command("cairn", command);
    }
    page
}

/// The section of a command, or the sections of a group's commands.
fn render_command(parent: &str, command: &Command) -> String {
    let path = format!("{parent} {}", command.get_name());
    if command.has_subcommands() {
        return command
            .get_subcommands()
            .map(|nested| render_command(&path, nested))
            .collect();
    }

    let positionals = command
        .get_positionals()
        .filter_map(Arg::get_value_names)
        .flatten();
    let usage = positionals.fold(path.clone(), |usage, name| format!("{usage} {name}"));
    let summary = escape(&command.get_about().unwrap().to_string());
    let mut text = format!("\n### {path}\n\n");
    if usage != path {
        text += &format!("`{usage}`\n\n");
    }
    text += &format!("{}.", summary.trim_end_matches('.'));

    // Flags under a heading are shared with other commands, and listed once.
    let (own, shared): (Vec<&Arg>, Vec<&Arg>) = command
        .get_arguments()
        .filter(|arg| !arg.is_positional())
        .partition(|arg| arg.get_help_heading().is_none());
    text += match shared.first().and_then(|arg| arg.get_help_heading()) {
        Some(GLOBAL_FLAGS) => " It takes the [client flags](#client-flags).\n",
        Some(_) => " It takes the flags of [the server](#the-server).\n",
        None => "\n",
    };
    if !own.is_empty() {
        text += &render_table(&own);
    }
    text
}

fn render_table(flags: &[&Arg]) -> String {
    let mut table = String::from("\n| flag | default | meaning |\n|---|---|---|\n");
    for flag in flags {
        let shorthand = flag
            .get_short()
            .map(|letter| format!(", `-{letter}`"))
            .unwrap_or_default();
        let default = match flag.get_default_values() {
            [default] if !default.is_empty() => format!("`{}`", default.display()),
            _ if !flag.get_action().takes_values() => "`false`".to_owned(),
            _ => String::new(),
        };
        let name = flag.get_long().unwrap();
        let meaning = escape(&flag.get_help().unwrap().to_string());
        table += &format!("| `--{name}`{shorthand} | {default} | {meaning} |\n");
    }
    table
}

/// Escapes the characters of a help text that Markdown would interpret.
fn escape(text: &str) -> String {
    text.replace('|', "\\|")
        .replace('<', "\\<")
        .replace('*', "\\*")
}

#[test]
fn generated_page_matches_flag_tables() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/flags.md");
    let page = render_page();
    assert!(page.contains("| `--cairn-wal-segment-bytes` | `0` |"));
    if std::env::var("CAIRN_WRITE").is_ok_and(|value| value == "1") {
        fs::write(&path, &page).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == page,
        "docs/reference/flags.md is stale: run `make generate`"
    );
}
