//! The command lines for administrators, which are those of etcdctl: members, endpoints, alarms, users, leases and locks.

use std::collections::BTreeMap;

use config::{Client, Environment, values};
use syntax::{
    EarlyExit, Error,
    client_flags::{self, CLIENT_FLAGS, ClientFlagReader},
    pflags::{CommandSpec, FlagSpec, GroupSpec, bool_flag, int_flag, text_flag},
};

use crate::keys::grammar::{FROM_KEY, PREFIX};

/// A command for administrators. As for a `KeyCommand`, its arguments are checked when it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admin {
    /// How to connect to the members.
    pub client: Client,
    /// The group, such as `member`; empty for a command without one.
    pub group: &'static str,
    /// The command, such as `add`.
    pub name: &'static str,
    /// The positional arguments that it takes, as its help shows them.
    pub positionals: &'static str,
    /// The positional arguments that it was given.
    pub words: Vec<String>,
    /// The name of the output format.
    pub write_out: String,
    /// The formats that it has.
    pub formats: Vec<&'static str>,
    /// Whether keys, values and IDs are printed in hexadecimal.
    pub hex: bool,
    flags: BTreeMap<&'static str, String>,
}

impl Admin {
    /// The value of one of the command's own flags; empty if it has no such flag.
    pub fn text(&self, flag: &str) -> &str {
        self.flags.get(flag).map_or("", String::as_str)
    }

    /// Like [`Admin::text`], for a boolean.
    pub fn is_on(&self, flag: &str) -> bool {
        values::parse_bool(self.text(flag)).unwrap_or_default()
    }

    /// Like [`Admin::text`], for an integer.
    pub fn integer(&self, flag: &str) -> i64 {
        values::parse_integer(self.text(flag)).unwrap_or_default()
    }
}

/// The help of this flag is also the list of a command's formats.
const fn write_out(formats: &'static str) -> FlagSpec {
    text_flag("write-out", formats)
        .with_default("simple")
        .with_shorthand('w')
}

const ANY_FORMAT: FlagSpec = write_out("fields, json, protobuf, simple, table");
const NO_TABLE: FlagSpec = write_out("fields, json, protobuf, simple");
const NO_FIELDS: FlagSpec = write_out("json, protobuf, simple");
const NO_PROTOBUF: FlagSpec = write_out("fields, json, simple, table");
const TEXT_FORMATS: FlagSpec = write_out("fields, json, simple");
const CLUSTER: FlagSpec = bool_flag(
    "cluster",
    "use all members of the member list, not only the endpoints",
);
const PEER_URLS: FlagSpec = text_flag("peer-urls", "the member's peer URLs, separated by commas");
const ASKS: FlagSpec = bool_flag(
    "interactive",
    "ask for the password twice; if false, read one line of standard input",
)
.with_default("true");
const PERMISSION_FLAGS: &[FlagSpec] = &[FROM_KEY, PREFIX, NO_TABLE];

const fn command(
    group: &'static str,
    name: &'static str,
    positionals: &'static str,
    summary: &'static str,
    flags: &'static [FlagSpec],
) -> CommandSpec {
    CommandSpec {
        group,
        name,
        positionals,
        global_flags: CLIENT_FLAGS,
        summary,
        flags,
    }
}

#[rustfmt::skip]
pub(crate) const GROUPS: [GroupSpec; 7] = [
    GroupSpec { name: "member", summary: "List and change the members of a cluster", commands: &[
        command("member", "add", "<name>", "Add a member, and print the settings for its first start",
            &[bool_flag("learner", "it gets no vote until it is promoted"), PEER_URLS, NO_FIELDS]),
        command("member", "list", "", "Print each member's ID, state, name, URLs, and whether it is a learner",
            &[text_flag("consistency", "l needs a quorum, and s does not").with_default("l"), ANY_FORMAT]),
        command("member", "promote", "<ID>", "Give a vote to a learner that has caught up", &[NO_FIELDS]),
        command("member", "remove", "<ID>", "Remove a member", &[NO_FIELDS]),
        command("member", "update", "<ID>", "Change the peer URLs of a member", &[PEER_URLS, NO_FIELDS]),
    ] },
    GroupSpec { name: "endpoint", summary: "Ask each endpoint about itself", commands: &[
        command("endpoint", "hashkv", "", "Print the hash of each endpoint's keys and history",
            &[CLUSTER, int_flag("rev", "hash up to this revision; by default the newest"), NO_PROTOBUF]),
        command("endpoint", "health", "", "Check that each endpoint reaches a quorum, and that there is no alarm",
            &[CLUSTER, NO_PROTOBUF]),
        command("endpoint", "status", "", "Print each endpoint's ID, version, size, role and errors",
            &[CLUSTER, NO_PROTOBUF]),
    ] },
    GroupSpec { name: "alarm", summary: "List and clear alarms", commands: &[
        command("alarm", "disarm", "", "Clear all alarms, and print them", &[NO_TABLE]),
        command("alarm", "list", "", "Print the alarms", &[NO_TABLE]),
    ] },
    GroupSpec { name: "user", summary: "List and change users", commands: &[
        command("user", "add", "<name>[:password]", "Add a user", &[
            ASKS,
            text_flag("new-user-password", "the password; with it, all of the argument is the name"),
            bool_flag("no-password", "it logs in only with a certificate or a token"),
            NO_TABLE,
        ]),
        command("user", "delete", "<name>", "Delete a user", &[NO_TABLE]),
        command("user", "get", "<name>", "Print the roles of a user",
            &[bool_flag("detail", "also print their permissions"), NO_FIELDS]),
        command("user", "grant-role", "<name> <role>", "Give a role to a user", &[NO_TABLE]),
        command("user", "list", "", "Print the names of all users", &[NO_FIELDS]),
        command("user", "passwd", "<name>", "Change the password of a user", &[ASKS, NO_TABLE]),
        command("user", "revoke-role", "<name> <role>", "Take a role from a user", &[NO_TABLE]),
    ] },
    GroupSpec { name: "role", summary: "List and change roles", commands: &[
        command("role", "add", "<name>", "Add a role", &[NO_TABLE]),
        command("role", "delete", "<name>", "Delete a role", &[NO_TABLE]),
        command("role", "get", "<name>", "Print the permissions of a role", &[NO_TABLE]),
        command("role", "grant-permission", "<name> <read|write|readwrite> <key> [range_end]",
            "Let a role use a key or a range", PERMISSION_FLAGS),
        command("role", "list", "", "Print the names of all roles", &[NO_TABLE]),
        command("role", "revoke-permission", "<name> <key> [range_end]", "Take a key or a range from a role",
            PERMISSION_FLAGS),
    ] },
    GroupSpec { name: "auth", summary: "Switch authentication on and off", commands: &[
        command("auth", "disable", "", "Let all clients do everything", &[ANY_FORMAT]),
        command("auth", "enable", "", "Require a user of each client. The user root must exist", &[ANY_FORMAT]),
        command("auth", "status", "", "Print whether authentication is enabled", &[NO_FIELDS]),
    ] },
    GroupSpec { name: "lease", summary: "Grant, renew and revoke leases", commands: &[
        command("lease", "grant", "<seconds>", "Create a lease", &[TEXT_FORMATS]),
        command("lease", "keep-alive", "<ID>", "Renew a lease until it ends",
            &[bool_flag("once", "renew it once, and exit"), TEXT_FORMATS]),
        command("lease", "list", "", "Print the IDs of all leases", &[TEXT_FORMATS]),
        command("lease", "revoke", "<ID>", "End a lease, and delete its keys", &[TEXT_FORMATS]),
        command("lease", "timetolive", "<ID>", "Print the remaining time of a lease",
            &[bool_flag("keys", "also print its keys"), TEXT_FORMATS]),
    ] },
];

#[rustfmt::skip]
pub(crate) const COMMANDS: [CommandSpec; 6] = [
    command("", "compaction", "<revision>", "Drop the history before a revision",
        &[bool_flag("physical", "wait until it is removed from the database"), ANY_FORMAT]),
    command("", "defrag", "", "Give free space back, at one endpoint after the other", &[CLUSTER, ANY_FORMAT]),
    command("", "elect", "<name> [proposal]", "Lead an election until ctrl-C, or print its leaders",
        &[bool_flag("listen", "print each leader, instead of taking part").with_shorthand('l'), NO_TABLE]),
    command("", "lock", "<name> [-- program [arguments]]", "Hold a lock while a program runs, or until ctrl-C",
        &[int_flag("ttl", "the seconds after which the lock of a dead holder is free").with_default("10"), NO_TABLE]),
    command("", "move-leader", "<ID>", "Transfer leadership. The endpoints must include the leader", &[NO_FIELDS]),
    command("", "txn", "", "Run a transaction from standard input: conditions, requests if they hold, and requests \
        if not. An empty line ends each of the three lists",
        &[bool_flag("interactive", "prompt for each list").with_shorthand('i'), NO_TABLE]),
];

/// The first words of these commands.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    GROUPS
        .map(|group| group.name)
        .into_iter()
        .chain(COMMANDS.map(|command| command.name))
}

/// Parses the arguments after one of the [`names`].
pub(crate) fn parse(name: &str, args: Vec<String>, env: &Environment) -> Result<Admin, EarlyExit> {
    let find = |commands: &[CommandSpec], name: &str| {
        *commands
            .iter()
            .find(|command| command.name == name)
            .expect("the name is from this list")
    };
    let (command, matches) = match GROUPS.iter().find(|group| group.name == name) {
        Some(group) => group
            .parse(args)
            .map(|(name, matches)| (find(group.commands, name), matches))?,
        None => (find(&COMMANDS, name), find(&COMMANDS, name).parse(&args)?),
    };

    let settings = ClientFlagReader {
        matches: &matches,
        env,
    };
    let formats = command.flags.iter().filter(|flag| flag.name == "write-out");
    Ok(Admin {
        client: client_flags::from_pflags(&matches, env)?,
        group: command.group,
        name: command.name,
        positionals: command.positionals,
        write_out: settings.text("write-out"),
        formats: formats.flat_map(|flag| flag.help.split(", ")).collect(),
        hex: settings
            .boolean("hex")
            .map_err(|problem| Error::Command(format!("Error: {problem}")))?,
        flags: command
            .flags
            .iter()
            .map(|flag| (flag.name, matches.text(flag.name)))
            .collect(),
        words: matches.positionals,
    })
}
