//! The command line of `cairn usage`.

use std::collections::BTreeMap;

use crate::{
    Client, Command, Error,
    client::CLIENT_FLAGS,
    pflags::{PCommand, PFlag, ValueType},
};

/// The sub-command's name.
pub(crate) const USAGE: &str = "usage";

pub(crate) const COMMAND: PCommand = PCommand {
    group: "",
    name: USAGE,
    words: "",
    shared: CLIENT_FLAGS,
    short: "Show what each client and prefix uses of the members, beside its limits",
    flags: &[PFlag::new(
        "write-out",
        ValueType::Text,
        "table",
        "set the output format (json, table)",
    )
    .with_shorthand('w')],
};

/// Parses the arguments after `usage`.
pub(crate) fn parse(args: &[String], env: &BTreeMap<String, String>) -> Result<Command, Error> {
    let values = match COMMAND.parse(args)? {
        Ok(values) => values,
        Err(said) => return Ok(said),
    };
    let json = match COMMAND.text(&values, "write-out").as_str() {
        "json" => true,
        "table" => false,
        other => {
            let text = format!("Error: --write-out is {other:?}: give table or json");
            return Err(Error::Command(text));
        }
    };
    let client = Box::new(Client::of(&COMMAND, &values, env)?);
    Ok(Command::Usage { client, json })
}
