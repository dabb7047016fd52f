//! The command lines of `cairn get`, `put`, `del` and `watch`, which are those of etcdctl.

use config::{Client, Environment};
use syntax::{
    EarlyExit, Error,
    client_flags::{self, CLIENT_FLAGS, ClientFlagReader},
    pflags::{CommandSpec, FlagSpec, Matches, bool_flag, int_flag, text_flag},
};

pub(crate) const GET: &str = "get";
pub(crate) const PUT: &str = "put";
pub(crate) const DEL: &str = "del";
pub(crate) const WATCH: &str = "watch";

/// A command that reads or writes keys. Its arguments are checked only when it runs: etcdctl has a different exit code
/// for each kind of mistake, and a parse error cannot carry that code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyCommand {
    /// How to connect to the members.
    pub client: Client,
    /// The name of the output format.
    pub write_out: String,
    /// Whether keys, values and IDs are printed in hexadecimal.
    pub hex: bool,
    /// The positional arguments.
    pub words: Vec<String>,
    /// The command, with its own flags.
    pub task: KeyTask,
}

/// Which of the key commands to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyTask {
    /// `cairn get`.
    Get(GetFlags),
    /// `cairn put`.
    Put(PutFlags),
    /// `cairn del`.
    Del(DelFlags),
    /// `cairn watch`.
    Watch(WatchFlags),
}

/// The flags of `cairn get`. Each field is named after its flag.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the help describes each flag")]
pub struct GetFlags {
    pub consistency: String,
    pub count_only: bool,
    pub from_key: bool,
    pub keys_only: bool,
    pub limit: i64,
    pub max_create_rev: i64,
    pub max_mod_rev: i64,
    pub min_create_rev: i64,
    pub min_mod_rev: i64,
    pub order: String,
    pub prefix: bool,
    pub print_value_only: bool,
    pub rev: i64,
    pub sort_by: String,
    pub stream: bool,
}

/// The flags of `cairn put`. Each field is named after its flag.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the help describes each flag")]
pub struct PutFlags {
    pub ignore_lease: bool,
    pub ignore_value: bool,
    pub lease: String,
    pub prev_kv: bool,
}

/// The flags of `cairn del`. Each field is named after its flag.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the help describes each flag")]
pub struct DelFlags {
    pub from_key: bool,
    pub prefix: bool,
    pub prev_kv: bool,
    pub range: bool,
}

/// The flags of `cairn watch`, and its environment variables.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the help describes each flag")]
pub struct WatchFlags {
    pub interactive: bool,
    pub prefix: bool,
    pub prev_kv: bool,
    pub progress_notify: bool,
    pub rev: i64,
    /// The arguments after `--`, if it is given: a program to run for each event.
    pub program: Option<Vec<String>>,
    /// `ETCDCTL_WATCH_KEY`; empty if it is not set.
    pub key_variable: String,
    /// `ETCDCTL_WATCH_RANGE_END`; empty if it is not set.
    pub range_end_variable: String,
}

pub(crate) const FROM_KEY: FlagSpec =
    bool_flag("from-key", "all keys from this one on, in byte order");
pub(crate) const PREFIX: FlagSpec = bool_flag("prefix", "all keys with this prefix");
const PREV_KV: FlagSpec = bool_flag("prev-kv", "also print each key as it was before");
const WRITE_OUT: FlagSpec = text_flag(
    "write-out",
    "the output format (fields, json, protobuf, simple)",
)
.with_default("simple")
.with_shorthand('w');

/// `get`, `put`, `del` and `watch`. They are top-level commands, so their `group` is empty.
pub(crate) const COMMANDS: [CommandSpec; 4] = [
    CommandSpec {
        group: "",
        name: GET,
        positionals: "<key> [range_end]",
        global_flags: CLIENT_FLAGS,
        summary: "Print a key, or the keys from <key> up to but not including [range_end]",
        flags: &[
            text_flag(
                "consistency",
                "l for a linearizable read; s for a serializable one, which needs no quorum",
            )
            .with_default("l"),
            bool_flag(
                "count-only",
                "print only the number of keys; needs --write-out=fields",
            ),
            FROM_KEY,
            bool_flag("keys-only", "leave out the values"),
            int_flag("limit", "the maximum number of keys"),
            int_flag(
                "max-create-rev",
                "only keys that were created up to this revision",
            ),
            int_flag(
                "max-mod-rev",
                "only keys that were last changed up to this revision",
            ),
            int_flag(
                "min-create-rev",
                "only keys that were created from this revision on",
            ),
            int_flag(
                "min-mod-rev",
                "only keys that were last changed from this revision on",
            ),
            text_flag("order", "ASCEND (the default) or DESCEND"),
            PREFIX,
            bool_flag(
                "print-value-only",
                "leave out the keys; needs --write-out=simple",
            ),
            int_flag("rev", "read the keys as they were at this revision"),
            text_flag(
                "sort-by",
                "CREATE, KEY (the default), MODIFY, VALUE or VERSION",
            ),
            bool_flag("stream", "read by the RangeStream RPC"),
            WRITE_OUT,
        ],
    },
    CommandSpec {
        group: "",
        name: PUT,
        positionals: "<key> [value]",
        global_flags: CLIENT_FLAGS,
        summary: "Write a key. Without [value] it is read from standard input. Give -- before a value that begins with a dash",
        flags: &[
            bool_flag("ignore-lease", "keep the lease that the key has"),
            bool_flag("ignore-value", "keep the value that the key has"),
            text_flag("lease", "the ID of the key's lease, in hexadecimal").with_default("0"),
            PREV_KV,
            WRITE_OUT,
        ],
    },
    CommandSpec {
        group: "",
        name: DEL,
        positionals: "<key> [range_end]",
        global_flags: CLIENT_FLAGS,
        summary: "Delete a key, or the keys from <key> up to but not including [range_end]",
        flags: &[
            FROM_KEY,
            PREFIX,
            PREV_KV,
            bool_flag(
                "range",
                "delete up to [range_end] without a warning and a pause",
            ),
            WRITE_OUT,
        ],
    },
    CommandSpec {
        group: "",
        name: WATCH,
        positionals: "<key> [range_end] [-- program [arguments]]",
        global_flags: CLIENT_FLAGS,
        summary: "Print the changes of a key or a range, and run [program] for each one",
        flags: &[
            bool_flag(
                "interactive",
                "not supported: start one 'cairn watch' for each range",
            )
            .with_shorthand('i'),
            PREFIX,
            PREV_KV,
            bool_flag(
                "progress-notify",
                "also print the revision at intervals while nothing changes",
            ),
            int_flag("rev", "begin at this revision"),
            WRITE_OUT,
        ],
    },
];

/// Parses the arguments after the name of one of the [`COMMANDS`].
pub(crate) fn parse(
    command: &CommandSpec,
    args: &[String],
    env: &Environment,
) -> Result<KeyCommand, EarlyExit> {
    // For `watch`, the arguments after `--` are a program to run for each event.
    let separator = args.iter().position(|arg| arg == "--");
    let (args, program) = match separator {
        Some(index) if command.name == WATCH => (&args[..index], Some(args[index + 1..].to_vec())),
        _ => (args, None),
    };
    let matches = command.parse(args)?;

    let settings = ClientFlagReader {
        matches: &matches,
        env,
    };
    let hex = settings
        .boolean("hex")
        .map_err(|problem| Error::Command(format!("Error: {problem}")))?;
    Ok(KeyCommand {
        client: client_flags::from_pflags(&matches, env)?,
        write_out: settings.text("write-out"),
        hex,
        task: read_task(command.name, &matches, env, program),
        words: matches.positionals,
    })
}

fn read_task(
    command: &str,
    matches: &Matches,
    env: &Environment,
    program: Option<Vec<String>>,
) -> KeyTask {
    let variable = |name: &str| env.get(name).cloned().unwrap_or_default();
    match command {
        GET => KeyTask::Get(GetFlags {
            consistency: matches.text("consistency"),
            count_only: matches.bool("count-only"),
            from_key: matches.bool("from-key"),
            keys_only: matches.bool("keys-only"),
            limit: matches.integer("limit"),
            max_create_rev: matches.integer("max-create-rev"),
            max_mod_rev: matches.integer("max-mod-rev"),
            min_create_rev: matches.integer("min-create-rev"),
            min_mod_rev: matches.integer("min-mod-rev"),
            order: matches.text("order"),
            prefix: matches.bool("prefix"),
            print_value_only: matches.bool("print-value-only"),
            rev: matches.integer("rev"),
            sort_by: matches.text("sort-by"),
            stream: matches.bool("stream"),
        }),
        PUT => KeyTask::Put(PutFlags {
            ignore_lease: matches.bool("ignore-lease"),
            ignore_value: matches.bool("ignore-value"),
            lease: matches.text("lease"),
            prev_kv: matches.bool("prev-kv"),
        }),
        DEL => KeyTask::Del(DelFlags {
            from_key: matches.bool("from-key"),
            prefix: matches.bool("prefix"),
            prev_kv: matches.bool("prev-kv"),
            range: matches.bool("range"),
        }),
        _ => KeyTask::Watch(WatchFlags {
            interactive: matches.bool("interactive"),
            prefix: matches.bool("prefix"),
            prev_kv: matches.bool("prev-kv"),
            progress_notify: matches.bool("progress-notify"),
            rev: matches.integer("rev"),
            program,
            key_variable: variable("ETCDCTL_WATCH_KEY"),
            range_end_variable: variable("ETCDCTL_WATCH_RANGE_END"),
        }),
    }
}
