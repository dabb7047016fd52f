//! The command lines of `cairn get`, `put`, `del` and `watch`, which are those of etcdctl.

use std::collections::BTreeMap;

use crate::{
    Client, Command, Error,
    client::{CLIENT_FLAGS, ClientSettings},
    pflags::{PCommand, PFlag, PValues, ValueType},
};

pub(crate) const GET: &str = "get";
pub(crate) const PUT: &str = "put";
pub(crate) const DEL: &str = "del";
pub(crate) const WATCH: &str = "watch";

/// A command that reads or writes keys. Its arguments are checked when it runs, because each mistake has its own exit code.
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

/// One of the commands.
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

/// The flags of `cairn get`, under their names.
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

/// The flags of `cairn put`, under their names.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the help describes each flag")]
pub struct PutFlags {
    pub ignore_lease: bool,
    pub ignore_value: bool,
    pub lease: String,
    pub prev_kv: bool,
}

/// The flags of `cairn del`, under their names.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the help describes each flag")]
pub struct DelFlags {
    pub from_key: bool,
    pub prefix: bool,
    pub prev_kv: bool,
    pub range: bool,
}

/// The flags of `cairn watch`, under their names.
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

const fn switch(name: &'static str, usage: &'static str) -> PFlag {
    PFlag::new(name, ValueType::Bool, "false", usage)
}

const fn number(name: &'static str, usage: &'static str) -> PFlag {
    PFlag::new(name, ValueType::Int, "0", usage)
}

const fn text(name: &'static str, default: &'static str, usage: &'static str) -> PFlag {
    PFlag::new(name, ValueType::Text, default, usage)
}

const FROM_KEY: PFlag = switch("from-key", "all keys from this one on, in byte order");
const PREFIX: PFlag = switch("prefix", "all keys with this prefix");
const PREV_KV: PFlag = switch("prev-kv", "also print each key as it was before");
const WRITE_OUT: PFlag = text(
    "write-out",
    "simple",
    "the output format (fields, json, protobuf, simple)",
)
.with_shorthand('w');

pub(crate) const COMMANDS: [PCommand; 4] = [
    PCommand {
        group: "",
        name: GET,
        words: "<key> [range_end]",
        shared: CLIENT_FLAGS,
        short: "Print a key, or the keys from <key> up to but not including [range_end]",
        flags: &[
            text(
                "consistency",
                "l",
                "l for a linearizable read; s for a serializable one, which needs no quorum",
            ),
            switch(
                "count-only",
                "print only the number of keys; needs --write-out=fields",
            ),
            FROM_KEY,
            switch("keys-only", "leave out the values"),
            number("limit", "the maximum number of keys"),
            number(
                "max-create-rev",
                "only keys that were created up to this revision",
            ),
            number(
                "max-mod-rev",
                "only keys that were last changed up to this revision",
            ),
            number(
                "min-create-rev",
                "only keys that were created from this revision on",
            ),
            number(
                "min-mod-rev",
                "only keys that were last changed from this revision on",
            ),
            text("order", "", "ASCEND (the default) or DESCEND"),
            PREFIX,
            switch(
                "print-value-only",
                "leave out the keys; needs --write-out=simple",
            ),
            number("rev", "read the keys as they were at this revision"),
            text(
                "sort-by",
                "",
                "CREATE, KEY (the default), MODIFY, VALUE or VERSION",
            ),
            switch("stream", "read by the RangeStream RPC"),
            WRITE_OUT,
        ],
    },
    PCommand {
        group: "",
        name: PUT,
        words: "<key> [value]",
        shared: CLIENT_FLAGS,
        short: "Write a key. Without [value] it is read from standard input. Give -- before a value that begins with a dash",
        flags: &[
            switch("ignore-lease", "keep the lease that the key has"),
            switch("ignore-value", "keep the value that the key has"),
            text("lease", "0", "the ID of the key's lease, in hexadecimal"),
            PREV_KV,
            WRITE_OUT,
        ],
    },
    PCommand {
        group: "",
        name: DEL,
        words: "<key> [range_end]",
        shared: CLIENT_FLAGS,
        short: "Delete a key, or the keys from <key> up to but not including [range_end]",
        flags: &[
            FROM_KEY,
            PREFIX,
            PREV_KV,
            switch(
                "range",
                "delete up to [range_end] without a warning and a pause",
            ),
            WRITE_OUT,
        ],
    },
    PCommand {
        group: "",
        name: WATCH,
        words: "<key> [range_end] [-- program [arguments]]",
        shared: CLIENT_FLAGS,
        short: "Print the changes of a key or a range, and run [program] for each one",
        flags: &[
            switch(
                "interactive",
                "not supported: start one 'cairn watch' for each range",
            )
            .with_shorthand('i'),
            PREFIX,
            PREV_KV,
            switch(
                "progress-notify",
                "also print the revision at intervals while nothing changes",
            ),
            number("rev", "begin at this revision"),
            WRITE_OUT,
        ],
    },
];

/// Parses the arguments after the name of one of the [`COMMANDS`].
pub(crate) fn parse(
    command: &PCommand,
    args: &[String],
    env: &BTreeMap<String, String>,
) -> Result<Command, Error> {
    let separator = args.iter().position(|arg| arg == "--");
    let (args, program) = match separator {
        Some(at) if command.name == WATCH => (&args[..at], Some(args[at + 1..].to_vec())),
        _ => (args, None),
    };
    let values = match command.parse(args)? {
        Ok(values) => values,
        Err(help) => return Ok(help),
    };

    let settings = ClientSettings {
        command,
        values: &values,
        env,
    };
    let hex = settings
        .boolean("hex")
        .map_err(|problem| Error::Command(format!("Error: {problem}")))?;
    Ok(Command::Keys(Box::new(KeyCommand {
        client: Client::of(command, &values, env)?,
        write_out: settings.text("write-out"),
        hex,
        task: read_task(command, &values, env, program),
        words: values.words,
    })))
}

fn read_task(
    command: &PCommand,
    values: &PValues,
    env: &BTreeMap<String, String>,
    program: Option<Vec<String>>,
) -> KeyTask {
    let switch = |name| command.get_bool(values, name);
    let number = |name| command.get_integer(values, name);
    let text = |name| command.text(values, name);
    let variable = |name: &str| env.get(name).cloned().unwrap_or_default();

    match command.name {
        GET => KeyTask::Get(GetFlags {
            consistency: text("consistency"),
            count_only: switch("count-only"),
            from_key: switch("from-key"),
            keys_only: switch("keys-only"),
            limit: number("limit"),
            max_create_rev: number("max-create-rev"),
            max_mod_rev: number("max-mod-rev"),
            min_create_rev: number("min-create-rev"),
            min_mod_rev: number("min-mod-rev"),
            order: text("order"),
            prefix: switch("prefix"),
            print_value_only: switch("print-value-only"),
            rev: number("rev"),
            sort_by: text("sort-by"),
            stream: switch("stream"),
        }),
        PUT => KeyTask::Put(PutFlags {
            ignore_lease: switch("ignore-lease"),
            ignore_value: switch("ignore-value"),
            lease: text("lease"),
            prev_kv: switch("prev-kv"),
        }),
        DEL => KeyTask::Del(DelFlags {
            from_key: switch("from-key"),
            prefix: switch("prefix"),
            prev_kv: switch("prev-kv"),
            range: switch("range"),
        }),
        _ => KeyTask::Watch(WatchFlags {
            interactive: switch("interactive"),
            prefix: switch("prefix"),
            prev_kv: switch("prev-kv"),
            progress_notify: switch("progress-notify"),
            rev: number("rev"),
            program,
            key_variable: variable("ETCDCTL_WATCH_KEY"),
            range_end_variable: variable("ETCDCTL_WATCH_RANGE_END"),
        }),
    }
}
