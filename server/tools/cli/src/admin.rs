//! The commands for administrators, with the arguments, output and exit codes of etcdctl.

/// A method of a generated client, as a function of the channel and the request.
macro_rules! rpc {
    ($client:ident, $method:ident) => {
        async |channel, request| {
            let mut client =
                $client::new(channel).max_decoding_message_size(client::MAX_MESSAGE_BYTES);
            client.$method(request).await
        }
    };
}

mod auth;
mod endpoints;
pub(crate) mod grammar;
mod leases;
mod locks;
mod members;
mod output;
mod txn;

use std::{os::unix::ffi::OsStringExt, process::ExitCode};

use bytes::Bytes;
use client::Members;
use process::command::{self, BAD_FEATURE, CommandError};
use tonic::{Request, Response, Status, transport::Channel};

use self::grammar::Admin;
use crate::keys::{self, UNANSWERED_WRITE_HINT, output::Printer, requests::bad_arguments};

type Result<T = ()> = std::result::Result<T, CommandError>;

/// A command with its connections.
struct Session<'a> {
    command: &'a Admin,
    members: Members,
    printer: Printer,
    /// The exact bytes of `command.words`.
    raw_words: Vec<Bytes>,
}

/// Runs the command, and returns its exit code.
pub fn start(command: &Admin) -> ExitCode {
    command::run_to_end(async {
        // etcdctl finds this out only after its change.
        let format = command.write_out.as_str();
        if !command.formats.contains(&format) {
            return Err(CommandError::new(
                BAD_FEATURE,
                format!(
                    "{format:?} not supported as output format: give one of {}",
                    command.formats.join(", ")
                ),
            ));
        }
        let session = &Session {
            command,
            members: keys::connect(&command.client)?,
            printer: Printer::new(
                if format == "table" { "simple" } else { format },
                command.hex,
            )?,
            raw_words: keys::raw_command_line_arguments(&command.words)
                .into_iter()
                .map(|word| word.into_vec().into())
                .collect(),
        };

        match (command.group, command.name, &command.words[..]) {
            ("member", ..) => members::run(session).await,
            ("user", ..) => auth::run_user(session).await,
            ("role", ..) => auth::run_role(session).await,
            ("auth", _, []) => auth::run(session).await,
            ("lease", ..) => leases::run(session).await,
            ("alarm", _, []) => members::run_alarm(session).await,
            ("endpoint", "health", []) => endpoints::health(session).await,
            ("endpoint", "status", []) => endpoints::status(session).await,
            ("endpoint", "hashkv", []) => endpoints::hash(session).await,
            ("", "defrag", []) => endpoints::defragment(session).await,
            ("", "compaction", [revision]) => endpoints::compact(session, revision).await,
            ("", "move-leader", [id]) => members::move_leader(session, id).await,
            ("", "lock", [_, ..]) => locks::lock(session).await,
            ("", "elect", _) => locks::elect(session).await,
            ("", "txn", []) => txn::run(session).await,
            _ => session.refuse_arguments(),
        }
    })
}

impl Session<'_> {
    async fn read<R: Clone, T>(
        &self,
        request: R,
        call: impl AsyncFn(Channel, Request<R>) -> std::result::Result<Response<T>, Status>,
    ) -> Result<T> {
        Ok(
            keys::send_to_any(&self.members, &self.command.client, &request, "", call)
                .await?
                .into_inner(),
        )
    }

    /// Sends the request only once.
    async fn write<R: Clone, T>(
        &self,
        request: R,
        call: impl AsyncFn(Channel, Request<R>) -> std::result::Result<Response<T>, Status>,
    ) -> Result<T> {
        Ok(keys::send_to_any(
            &self.members,
            &self.command.client,
            &request,
            UNANSWERED_WRITE_HINT,
            call,
        )
        .await?
        .into_inner())
    }

    fn refuse_arguments(&self) -> Result {
        let Admin {
            group,
            name,
            positionals,
            ..
        } = self.command;
        bad_arguments(format!(
            "wrong number of arguments. Usage: cairn {} [flags]",
            format!("{group} {name} {positionals}").trim()
        ))
    }
}
