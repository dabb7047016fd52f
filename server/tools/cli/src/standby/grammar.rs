//! The command lines of `cairn standby`.

use std::collections::{BTreeMap, BTreeSet};

use clap::{ArgMatches, Parser};
use config::{Client, Environment, check_site_name, parse_members};
use syntax::{EarlyExit, clap_parser, client_flags};

use crate::migrate::grammar::FormatArgs;

pub(crate) const STANDBY: &str = "standby";

/// A parsed `cairn standby` command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    /// The members that it is for.
    pub client: Client,
    /// What to do.
    pub task: StandbyTask,
}

/// The sub-commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StandbyTask {
    /// Show roles and lag.
    Status {
        /// Whether the output is JSON.
        json: bool,
    },
    /// Fence a primary for the site with this name.
    Demote(String),
    /// Lift the fence.
    Cancel {
        /// Whether the successor is not asked.
        force: bool,
    },
    /// Make a standby the primary.
    Promote {
        /// How the old primary ends.
        way: PromotionWay,
        /// The peer URLs of the new cluster's members by name; empty for the standby's own list.
        members: BTreeMap<String, BTreeSet<String>>,
        /// Whether the succession is not claimed in the archive.
        without_claim: bool,
    },
    /// Replace the data with a new copy.
    Rejoin {
        /// Whether the old data stays in a folder.
        keep_data: bool,
    },
}

/// How the old primary ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PromotionWay {
    /// The standby fences it.
    Switchover,
    /// It is fenced, and has this token.
    Token(String),
    /// It is given up. The value is its cluster ID.
    Abandon(String),
}

/// Watch a standby cluster, and change the roles of two sites
#[derive(Parser)]
#[command(name = STANDBY)]
pub(crate) enum StandbyArgs {
    /// Show the role of each endpoint, and the lag of standbys. It fails if one has a problem
    #[command(args = client_flags::clap_args())]
    Status {
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Make the standby at --endpoints the primary, and the primary its standby. No write is lost
    #[command(args = client_flags::clap_args())]
    Switchover {
        #[command(flatten)]
        new_cluster: NewClusterArgs,
    },
    /// Stop the writes of the primary at --endpoints, and print the token for its successor
    #[command(args = client_flags::clap_args())]
    Demote {
        /// The site name of the only standby that may succeed
        #[arg(long, value_name = "SITE")]
        successor: Option<String>,
    },
    /// Make the standby at --endpoints the primary, with a token or by force
    #[command(args = client_flags::clap_args())]
    Promote {
        /// The token that 'cairn standby demote' has printed
        #[arg(long, value_name = "TOKEN")]
        promotion_token: Option<String>,
        /// Give up the primary with this cluster ID and its last writes. It must be stopped, or cut off from its clients
        #[arg(long, value_name = "CLUSTER-ID")]
        abandon: Option<String>,
        #[command(flatten)]
        new_cluster: NewClusterArgs,
    },
    /// Let the demoted primary at --endpoints accept writes again, if its successor is still a standby
    #[command(args = client_flags::clap_args())]
    Cancel {
        /// Do not ask the successor. Give it only if you know that it was not promoted
        #[arg(long)]
        force: bool,
    },
    /// Make the superseded members at --endpoints a standby with a new copy
    #[command(args = client_flags::clap_args())]
    Rejoin {
        /// Delete the old data, instead of keeping it in the folder member.superseded
        #[arg(long)]
        discard: bool,
    },
}

#[derive(clap::Args)]
pub(crate) struct NewClusterArgs {
    /// The members of the new primary, as in --initial-cluster, if not all members of the standby are left
    #[arg(long, value_name = "NAME=PEER-URL,…")]
    members: Option<String>,
    /// Do not claim the succession in the primary's archive. Give it if that is out of reach
    #[arg(long)]
    without_claim: bool,
}

/// Parses the arguments after `standby`.
pub(crate) fn parse(args: Vec<String>, env: &Environment) -> Result<Standby, EarlyExit> {
    clap_parser::parse(args, |args: StandbyArgs, matches: &ArgMatches| {
        Ok(Standby {
            client: client_flags::from_clap(matches, env)?,
            task: convert(args)?,
        })
    })
}

fn convert(args: StandbyArgs) -> Result<StandbyTask, String> {
    Ok(match args {
        StandbyArgs::Status { format } => StandbyTask::Status {
            json: format.is_json()?,
        },
        StandbyArgs::Switchover { new_cluster } => new_cluster.promote(PromotionWay::Switchover)?,
        StandbyArgs::Demote { successor } => {
            let successor = successor.ok_or("give the standby's site name in --successor")?;
            check_site_name(&successor)?;
            StandbyTask::Demote(successor)
        }
        StandbyArgs::Promote {
            promotion_token,
            abandon,
            new_cluster,
        } => new_cluster.promote(match (promotion_token, abandon) {
            (Some(token), None) => PromotionWay::Token(token),
            (None, Some(cluster_id)) => PromotionWay::Abandon(cluster_id),
            _ => {
                return Err("give either --promotion-token, which 'cairn standby demote' prints, or --abandon with the \
                            cluster ID that 'cairn standby status' shows. While the primary runs, use 'cairn standby switchover'"
                    .to_owned());
            }
        })?,
        StandbyArgs::Cancel { force } => StandbyTask::Cancel { force },
        StandbyArgs::Rejoin { discard } => StandbyTask::Rejoin {
            keep_data: !discard,
        },
    })
}

impl NewClusterArgs {
    fn promote(self, way: PromotionWay) -> Result<StandbyTask, String> {
        let members = self.members.as_deref().map(parse_members).transpose();
        Ok(StandbyTask::Promote {
            way,
            members: members
                .map_err(|error| format!("--members: {error}"))?
                .unwrap_or_default(),
            without_claim: self.without_claim,
        })
    }
}
