//! `cairn get`, `put`, `del` and `watch`, with the arguments, output and exit codes of etcdctl.

pub(crate) mod grammar;
pub(crate) mod output;
pub(crate) mod requests;
mod watch;

use std::{ffi::OsString, os::unix::ffi::OsStringExt, process::ExitCode, time::Duration};

use bytes::Bytes;
use client::{MAX_MESSAGE_BYTES, Members, describe_status, is_unanswered};
use config::{Client, Credentials};
use process::command::{self, BAD_ARGUMENTS, BAD_CONNECTION, CommandError, FAILED};
use proto::etcdserverpb::{RangeRequest, RangeResponse, kv_client::KvClient};
use tonic::{Request, Response, Status, transport::Channel};

use self::{
    grammar::{DelFlags, GetFlags, KeyCommand, KeyTask, PutFlags},
    output::{Format, Printer, quote},
    requests::bad_arguments,
};

/// The pause before `del KEY END` deletes a range. It lets a user interrupt if END was meant as a second key.
const RANGE_DELETE_PAUSE: Duration = Duration::from_secs(2);

/// Runs `get`, `put`, `del` or `watch`, and returns its exit code.
pub fn start(command: &KeyCommand) -> ExitCode {
    command::run_to_end(async {
        let client = &command.client;
        let printer = Printer::new(&command.write_out, command.hex)?;
        let arguments: Vec<Bytes> = raw_command_line_arguments(&command.words)
            .into_iter()
            .map(|argument| argument.into_vec().into())
            .collect();

        match &command.task {
            KeyTask::Get(flags) => get(client, &arguments, flags, &printer).await,
            KeyTask::Put(flags) => put(client, &arguments, flags, &printer).await,
            KeyTask::Del(flags) => delete(client, &arguments, flags, &printer).await,
            KeyTask::Watch(flags) => watch::run(client, &arguments, flags, &printer).await,
        }
    })
}

/// Returns the parsed arguments as the raw bytes of the command line. The parser replaces invalid UTF-8, but keys and
/// values may have any bytes.
pub(crate) fn raw_command_line_arguments(parsed_arguments: &[String]) -> Vec<OsString> {
    let mut raw_arguments = std::env::args_os().skip(1);
    parsed_arguments
        .iter()
        .map(|parsed| {
            raw_arguments
                .find(|raw| raw.to_string_lossy() == parsed.as_str())
                .unwrap_or_else(|| parsed.into())
        })
        .collect()
}

async fn get(
    client: &Client,
    arguments: &[Bytes],
    flags: &GetFlags,
    printer: &Printer,
) -> Result<(), CommandError> {
    let request = requests::range(arguments, flags)?;
    if flags.count_only && printer.format != Format::Fields {
        return bad_arguments("--count-only is only for `--write-out=fields`");
    }
    if flags.print_value_only && printer.format != Format::Simple {
        return bad_arguments("print-value-only is only for `--write-out=simple`");
    }

    // A read that gets no response has no effect, so its error needs no hint.
    let unanswered_hint = "";
    let response = send(
        client,
        &request,
        unanswered_hint,
        async |mut kv, request| {
            if flags.stream {
                read_stream(kv, request).await
            } else {
                kv.range(request).await.map(Response::into_inner)
            }
        },
    );
    printer.print_range(&response.await?, flags.print_value_only)
}

/// Joins the parts of a `RangeStream`. Only the last one has the header and the count.
async fn read_stream(
    mut kv: KvClient<Channel>,
    request: Request<RangeRequest>,
) -> Result<RangeResponse, Status> {
    let mut parts = kv.range_stream(request).await?.into_inner();
    let mut joined = RangeResponse::default();
    while let Some(part) = parts.message().await? {
        let mut part = part.range_response.unwrap_or_default();
        joined.kvs.append(&mut part.kvs);
        // Keep the keys gathered so far, and take all other fields from the latest part.
        joined = RangeResponse {
            kvs: joined.kvs,
            ..part
        };
    }
    Ok(joined)
}

/// Appended to the error of a write that got no response.
pub(crate) const UNANSWERED_WRITE_HINT: &str = ". The write may be applied all the same";

async fn put(
    client: &Client,
    arguments: &[Bytes],
    flags: &PutFlags,
    printer: &Printer,
) -> Result<(), CommandError> {
    let request = requests::put(arguments, flags)?;
    let response = send(
        client,
        &request,
        UNANSWERED_WRITE_HINT,
        async |mut kv, request| kv.put(request).await,
    );
    printer.print_put(response.await?.get_ref())
}

async fn delete(
    client: &Client,
    arguments: &[Bytes],
    flags: &DelFlags,
    printer: &Printer,
) -> Result<(), CommandError> {
    let request = requests::delete(arguments, flags)?;
    if let [key, end] = arguments
        && !flags.range
    {
        eprintln!(
            "Warning: the keys from {} up to {} are deleted in {RANGE_DELETE_PAUSE:?}. Press Ctrl-C to keep them. With \
             --range there is no pause.",
            quote(key),
            quote(end)
        );
        tokio::time::sleep(RANGE_DELETE_PAUSE).await;
    }

    let response = send(
        client,
        &request,
        UNANSWERED_WRITE_HINT,
        async |mut kv, request| kv.delete_range(request).await,
    );
    printer.print_delete(response.await?.get_ref())
}

/// Sends a request to one reachable member. `unanswered_hint` is appended to the error if the connection fails during
/// the call.
async fn send<R: Clone, T>(
    client: &Client,
    request: &R,
    unanswered_hint: &str,
    call: impl AsyncFn(KvClient<Channel>, Request<R>) -> Result<T, Status>,
) -> Result<T, CommandError> {
    let call_kv = async |channel, request| {
        call(
            KvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES),
            request,
        )
        .await
    };
    send_to_any(&connect(client)?, client, request, unanswered_hint, call_kv).await
}

/// Like [`send`], for any service.
pub(crate) async fn send_to_any<R: Clone, T>(
    members: &Members,
    client: &Client,
    request: &R,
    unanswered_hint: &str,
    call: impl AsyncFn(Channel, Request<R>) -> Result<T, Status>,
) -> Result<T, CommandError> {
    let member = members.reach(client.command_timeout).await.map_err(|why| {
        // With a password, etcdctl fails at its login and exits with `BAD_CONNECTION`, so Cairn does too.
        let code = match client.credentials {
            Some(Credentials::Password { .. }) => BAD_CONNECTION,
            _ => FAILED,
        };
        CommandError { code, why }
    })?;
    let response = members.send(member, request, |channel, request| call(channel, request));

    response.await.map_err(|status| {
        if is_unanswered(&status) {
            CommandError::new(FAILED, describe_status(member, &status) + unanswered_hint)
        } else {
            refusal_error(&status)
        }
    })
}

pub(crate) fn connect(client: &Client) -> Result<Members, CommandError> {
    Members::new(client).map_err(|why| CommandError {
        code: BAD_ARGUMENTS,
        why,
    })
}

/// The error for a call that a member has refused.
fn refusal_error(status: &Status) -> CommandError {
    let is_failed_login = status.message().contains("authentication failed");
    let code = if is_failed_login {
        BAD_CONNECTION
    } else {
        FAILED
    };
    CommandError::new(code, status.message().to_owned())
}
