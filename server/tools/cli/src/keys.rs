//! `cairn get`, `put`, `del` and `watch`, with the arguments, output and exit codes of etcdctl.

mod output;
mod requests;
mod watch;

use std::{ffi::OsString, os::unix::ffi::OsStringExt, process::ExitCode, time::Duration};

use bytes::Bytes;
use client::{MAX_MESSAGE_BYTES, Members, describe_status, is_unanswered};
use config::{Client, Credentials, DelFlags, GetFlags, KeyCommand, KeyTask, PutFlags};
use process::command::{self, BAD_ARGUMENTS, BAD_CONNECTION, CommandError, FAILED};
use proto::etcdserverpb::{RangeRequest, RangeResponse, kv_client::KvClient};
use tonic::{Request, Response, Status, transport::Channel};

use self::{
    output::{Format, Printer, quote},
    requests::bad_arguments,
};

/// The time that a user has to interrupt the delete of a range, whose end may have been meant as a second key.
const RANGE_DELETE_PAUSE: Duration = Duration::from_secs(2);

/// Runs one of the commands.
pub fn start(command: &KeyCommand) -> ExitCode {
    command::run_to_end(async {
        let client = &command.client;
        let printer = Printer::new(&command.write_out, command.hex)?;
        let words: Vec<Bytes> = original_bytes(&command.words)
            .into_iter()
            .map(|word| word.into_vec().into())
            .collect();

        match &command.task {
            KeyTask::Get(flags) => get(client, &words, flags, &printer).await,
            KeyTask::Put(flags) => put(client, &words, flags, &printer).await,
            KeyTask::Del(flags) => delete(client, &words, flags, &printer).await,
            KeyTask::Watch(flags) => watch::run(client, &words, flags, &printer).await,
        }
    })
}

/// The original bytes of arguments. Flags are parsed from text in which invalid UTF-8 is replaced, but keys and values
/// may have any bytes.
fn original_bytes(words: &[String]) -> Vec<OsString> {
    let mut arguments = std::env::args_os().skip(1);
    words
        .iter()
        .map(|word| {
            arguments
                .find(|argument| argument.to_string_lossy() == word.as_str())
                .unwrap_or_else(|| word.into())
        })
        .collect()
}

async fn get(
    client: &Client,
    words: &[Bytes],
    flags: &GetFlags,
    printer: &Printer,
) -> Result<(), CommandError> {
    let request = requests::range(words, flags)?;
    if flags.count_only && printer.format != Format::Fields {
        return bad_arguments("--count-only is only for `--write-out=fields`");
    }
    if flags.print_value_only && printer.format != Format::Simple {
        return bad_arguments("print-value-only is only for `--write-out=simple`");
    }

    let response = send(client, &request, "", async |mut kv, request| {
        if flags.stream {
            read_stream(kv, request).await
        } else {
            kv.range(request).await.map(Response::into_inner)
        }
    });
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
        joined = RangeResponse {
            kvs: joined.kvs,
            ..part
        };
    }
    Ok(joined)
}

/// What follows the error of a write that got no answer.
const MAY_BE_APPLIED: &str = ". The write may be applied all the same";

async fn put(
    client: &Client,
    words: &[Bytes],
    flags: &PutFlags,
    printer: &Printer,
) -> Result<(), CommandError> {
    let request = requests::put(words, flags)?;
    let response = send(client, &request, MAY_BE_APPLIED, async |mut kv, request| {
        kv.put(request).await
    });
    printer.print_put(response.await?.get_ref())
}

async fn delete(
    client: &Client,
    words: &[Bytes],
    flags: &DelFlags,
    printer: &Printer,
) -> Result<(), CommandError> {
    let request = requests::delete(words, flags)?;
    if let [key, end] = words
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

    let response = send(client, &request, MAY_BE_APPLIED, async |mut kv, request| {
        kv.delete_range(request).await
    });
    printer.print_delete(response.await?.get_ref())
}

/// Sends a request to one member. `unanswered_hint` is added to the error if the connection fails during the call.
async fn send<R: Clone, T>(
    client: &Client,
    request: &R,
    unanswered_hint: &str,
    call: impl AsyncFn(KvClient<Channel>, Request<R>) -> Result<T, Status>,
) -> Result<T, CommandError> {
    let members = connect(client)?;
    let member = members.reach(client.command_timeout).await.map_err(|why| {
        // etcdctl logs in first, so with a password it is the login that fails.
        let code = match client.credentials {
            Some(Credentials::Password { .. }) => BAD_CONNECTION,
            _ => FAILED,
        };
        CommandError { code, why }
    })?;
    let answer = members.send(member, request, async |channel, request| {
        let kv = KvClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        call(kv, request).await
    });

    answer.await.map_err(|status| {
        if is_unanswered(&status) {
            CommandError::new(FAILED, describe_status(member, &status) + unanswered_hint)
        } else {
            refusal_error(&status)
        }
    })
}

fn connect(client: &Client) -> Result<Members, CommandError> {
    Members::new(client).map_err(|why| CommandError {
        code: BAD_ARGUMENTS,
        why,
    })
}

/// The error for a call that a member has refused.
fn refusal_error(status: &Status) -> CommandError {
    let is_login = status.message().contains("authentication failed");
    let code = if is_login { BAD_CONNECTION } else { FAILED };
    CommandError::new(code, status.message().to_owned())
}
