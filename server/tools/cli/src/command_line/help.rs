//! The help of the program: its commands, and the server's flags.

use config::{Effect, Flag, all_flags};

use crate::offline::{CHECK_SUMMARY, CHECK_USAGE, EXPORT_SUMMARY, EXPORT_USAGE};

/// The usage and the summary of each command.
const COMMANDS: [(&str, &str); 20] = [
    ("[flags]", "Start a cairn server."),
    (
        "get|put|del|watch KEY [--help]",
        "Read, write, delete or watch keys, as etcdctl does.",
    ),
    (
        "txn|lease|lock|elect [--help]",
        "Run a transaction, or use leases, locks and elections, as etcdctl does.",
    ),
    (
        "member|endpoint|alarm|compaction|defrag|move-leader [--help]",
        "Check and maintain a cluster, as etcdctl does.",
    ),
    (
        "user|role|auth [--help]",
        "Manage users and their permissions, as etcdctl does.",
    ),
    (
        "ls|du|top [PREFIX] [--help]",
        "Show the key tree, what fills the database, and which clients use it now.",
    ),
    (
        "history|diff|undo KEY|--prefix PREFIX [--help]",
        "Show how keys have changed, and write their earlier state back.",
    ),
    ("ui [--help]", "Open the console in a browser."),
    (EXPORT_USAGE, EXPORT_SUMMARY),
    (CHECK_USAGE, CHECK_SUMMARY),
    (
        "gateway start [--help]",
        "Start a TCP gateway that forwards client connections to the members of a cluster.",
    ),
    (
        "grpc-proxy start [--help]",
        "Start a gRPC proxy that caches reads and coalesces watches and lease renewals.",
    ),
    (
        "snapshot save|status|verify|restore [--help]",
        "Save, inspect, check and restore snapshots of a cluster.",
    ),
    (
        "backup run|now|list|verify|log|restore [--help]",
        "Back up a cluster, and restore it to any point in time.",
    ),
    (
        "migrate check|status|cutover|abort|back [--help]",
        "Move from a running etcd to Cairn, and back.",
    ),
    (
        "standby status|switchover|demote|promote|cancel|rejoin [--help]",
        "Watch a standby cluster, and change the roles of two sites.",
    ),
    (
        "mcp [--help]",
        "Serve claims, jobs, keys and services to agents, over the Model Context Protocol.",
    ),
    (
        "usage [--help]",
        "Show what each client and prefix uses of the members, beside its limits.",
    ),
    (
        "completion bash|zsh|fish",
        "Print a script that completes commands and flags in a shell.",
    ),
    ("help [COMMAND]", "Print this help, or that of a command."),
];

pub(crate) const CONFIG_FILE_HELP: &str = "Path to a config file in YAML or JSON. If set, other flags and environment variables are ignored.";

/// What `--help` prints.
pub fn help() -> String {
    let mut text = String::from("Usage:\n");
    for (usage, summary) in COMMANDS {
        text += &format!("\n  cairn {usage}\n    {summary}\n");
    }

    let mut section = "";
    for flag in all_flags() {
        if flag.section != section {
            section = flag.section;
            text += &format!("\n{section}:\n");
        }
        let note = match flag.effect {
            Effect::Works => "",
            Effect::Ignored => "  (accepted for compatibility; no effect in Cairn)",
            Effect::Refused => "  (removed; not accepted)",
        };
        let Flag {
            name,
            default,
            about,
            ..
        } = flag;
        text += &format!("  --{name} '{default}'{note}\n    {about}\n");
    }

    text + &format!(
        "\nOther:\n  --config-file ''\n    {CONFIG_FILE_HELP}\n  --version\n    Print the version.\n  --help\n    \
         Print this help.\n"
    )
}
