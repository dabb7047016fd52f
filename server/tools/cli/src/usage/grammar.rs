//! The command line of `cairn usage`.

use clap::Parser;
use config::{Client, Environment};
use syntax::{EarlyExit, clap_parser, client_flags};

use crate::inspect::grammar::parse_format;

pub(crate) const USAGE: &str = "usage";

/// Show what each client and prefix uses of the members, beside its limits
#[derive(Parser)]
#[command(name = USAGE, args = client_flags::clap_args())]
pub(crate) struct UsageArgs {
    /// The output format (json, table)
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    write_out: String,
}

/// Parses the arguments after `usage`. Returns how to connect, and whether the output is JSON.
pub(crate) fn parse(
    args: Vec<String>,
    env: &Environment,
) -> Result<(Box<Client>, bool), EarlyExit> {
    clap_parser::parse(args, |args: UsageArgs, matches| {
        let json = parse_format(&args.write_out)?;
        let client = Box::new(client_flags::from_clap(matches, env)?);
        Ok((client, json))
    })
}
