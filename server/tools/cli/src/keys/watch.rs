//! `cairn watch`. After a lost connection it continues at any member, without missing or repeating an event.

use std::{ffi::OsString, process::Command, time::Duration};

use anyhow::{Context, ensure};
use bytes::Bytes;
use client::{MAX_MESSAGE_BYTES, Member, Members, describe_status, is_unanswered};
use config::Client;
use futures::{StreamExt, stream};
use process::{
    command::{CommandError, INTERRUPTED},
    format_error,
};
use proto::HAS_LEADER;
use proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tonic::{Code, Request, Status, Streaming, metadata::MetadataValue, transport::Channel};

use super::{
    connect,
    grammar::WatchFlags,
    output::{Printer, event_type, quote},
    raw_command_line_arguments, refusal_error, requests,
};

/// The pause before a watch is created again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Why a watch at one member ended.
enum WatchEnd {
    /// The call failed. Depending on the status, the watch is created again.
    Failed(Status),
    /// The command must exit with this error.
    Fatal(CommandError),
}

struct Watcher<'a> {
    /// The request that creates the watch. Its start revision advances, so that a new watch continues after the last
    /// printed event.
    create_request: WatchCreateRequest,
    printer: &'a Printer,
    /// The program to run for each event, followed by its arguments. Empty if there is none.
    program: Vec<OsString>,
}

/// Prints events until the server cancels the watch, and reconnects after temporary failures.
pub(super) async fn run(
    client: &Client,
    arguments: &[Bytes],
    flags: &WatchFlags,
    printer: &Printer,
) -> Result<(), CommandError> {
    let mut watcher = Watcher {
        create_request: requests::watch(arguments, flags)?,
        printer,
        program: raw_command_line_arguments(flags.program.as_deref().unwrap_or_default()),
    };
    let members = connect(client)?;

    let mut last_warning = String::new();
    loop {
        let warning = match members.reach(client.command_timeout).await {
            Err(error) => format_error(&error),
            Ok(member) => match watcher.follow(&members, member).await {
                WatchEnd::Fatal(error) => return Err(error),
                WatchEnd::Failed(status) if is_temporary(&status) => {
                    describe_status(member, &status)
                }
                WatchEnd::Failed(status) => return Err(refusal_error(&status)),
            },
        };
        if warning != last_warning {
            eprintln!("Warning: {warning}. The watch continues when a member answers.");
            last_warning = warning;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn is_temporary(status: &Status) -> bool {
    is_unanswered(status)
        || matches!(
            status.code(),
            Code::Unavailable | Code::Cancelled | Code::Internal | Code::Unknown
        )
}

/// Creates a watch. Returns the server's response to the creation, and the stream of later responses.
async fn open_watch(
    channel: Channel,
    request: Request<WatchCreateRequest>,
) -> Result<(WatchResponse, Streaming<WatchResponse>), Status> {
    let mut request = request.map(|create_request| {
        let request_union = Some(RequestUnion::CreateRequest(create_request));
        stream::iter([WatchRequest { request_union }]).chain(stream::pending())
    });
    // Require a leader. Otherwise a partitioned member would keep the watch open and send nothing.
    request
        .metadata_mut()
        .insert(HAS_LEADER, MetadataValue::from_static("true"));

    let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let mut responses = client.watch(request).await?.into_inner();
    let created = next_response(&mut responses).await?;
    // A member reports an expired token in a response, and not by the status of the call.
    if created
        .cancel_reason
        .contains(state::Error::InvalidAuthToken.text())
    {
        return Err(Status::unauthenticated(created.cancel_reason));
    }
    Ok((created, responses))
}

/// Receives the next response and joins its fragments, so that a lost connection never leaves a revision half printed.
async fn next_response(responses: &mut Streaming<WatchResponse>) -> Result<WatchResponse, Status> {
    let mut events = Vec::new();
    loop {
        let Some(mut response) = responses.message().await? else {
            return Err(Status::unavailable("the member closed the stream"));
        };
        events.append(&mut response.events);
        if response.canceled {
            return Ok(response);
        }
        if !response.fragment {
            return Ok(WatchResponse { events, ..response });
        }
    }
}

fn revision_of(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

impl Watcher<'_> {
    /// Creates the watch at one member, and prints its events until it ends.
    async fn follow(&mut self, members: &Members, member: &Member) -> WatchEnd {
        let (created, mut responses) =
            match members.send(member, &self.create_request, open_watch).await {
                Ok(opened) => opened,
                Err(status) => return WatchEnd::Failed(status),
            };
        if created.canceled {
            let refused = WatchResponse {
                canceled: true,
                ..WatchResponse::default()
            };
            return WatchEnd::Fatal(self.report_cancellation(&refused, &created.cancel_reason));
        }
        // A watch without a start revision begins after the current one. Record that, so that a reconnect misses
        // nothing.
        if self.create_request.start_revision == 0 {
            self.create_request.start_revision = revision_of(&created) + 1;
        }

        loop {
            let response = match next_response(&mut responses).await {
                Ok(response) => response,
                Err(status) => return WatchEnd::Failed(status),
            };
            if let Err(error) = self.handle_response(&response) {
                return WatchEnd::Fatal(error);
            }
        }
    }

    fn handle_response(&mut self, response: &WatchResponse) -> Result<(), CommandError> {
        if response.compact_revision > 0 {
            return Err(self.report_cancellation(response, state::Error::Compacted.text()));
        }
        if response.canceled {
            return Err(self.report_cancellation(response, &response.cancel_reason));
        }

        self.printer.print_watch(response)?;
        self.run_program(response)?;

        // Continue after the last event, because the header's revision can be ahead of it. Without events, use the
        // header.
        let last_event = response.events.last().and_then(|event| event.kv.as_ref());
        let printed_revision = last_event.map_or(revision_of(response), |kv| kv.mod_revision);
        self.create_request.start_revision =
            self.create_request.start_revision.max(printed_revision + 1);
        Ok(())
    }

    fn report_cancellation(&self, response: &WatchResponse, reason: &str) -> CommandError {
        eprintln!("watch was canceled ({reason})");
        match self.printer.print_watch(response) {
            Ok(()) => CommandError::new(INTERRUPTED, "watch is canceled by the server"),
            Err(error) => error,
        }
    }

    /// Runs the program once for each event, in order, with the environment variables that etcdctl sets. As in etcdctl,
    /// the event type, the key and the value are enclosed in double quotes.
    fn run_program(&self, response: &WatchResponse) -> anyhow::Result<()> {
        let Some((program, arguments)) = self.program.split_first() else {
            return Ok(());
        };
        for event in &response.events {
            let kv = event.kv.clone().unwrap_or_default();
            let status = Command::new(program)
                .args(arguments)
                .env("ETCD_WATCH_REVISION", revision_of(response).to_string())
                .env("ETCD_WATCH_EVENT_TYPE", quote(event_type(event).as_bytes()))
                .env("ETCD_WATCH_KEY", quote(&kv.key))
                .env("ETCD_WATCH_VALUE", quote(&kv.value))
                .stdin(std::process::Stdio::null())
                .status()
                .with_context(|| format!("could not run {program:?}"))?;
            ensure!(status.success(), "{program:?} failed: {status}");
        }
        Ok(())
    }
}
