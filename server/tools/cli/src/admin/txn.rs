//! `cairn txn`: reads conditions and requests in etcdctl's syntax.

use std::io::{self, BufRead, Read};

use bytes::Bytes;
use encoding_rs::Encoding;
use process::command::CommandError;
use proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    kv_client::KvClient,
    request_op::Request,
    response_op::Response,
};

use super::{
    Result, Session,
    output::{field, print, quote},
};
use crate::{
    Command,
    keys::{grammar::KeyTask, output::Format, requests},
};

/// etcdctl's exit code for input that it cannot parse.
const INVALID_INPUT: u8 = 3;
/// Far above any `--max-request-bytes` in use.
const MAX_INPUT_BYTES: u64 = 256 << 20;

pub(super) async fn run(session: &Session<'_>) -> Result {
    let response = session
        .write(read_request(session)?, rpc!(KvClient, txn))
        .await?;
    let printer = &session.printer;
    session.show(
        &response,
        if response.succeeded {
            "SUCCESS\n"
        } else {
            "FAILURE\n"
        },
        &field("Succeeded", response.succeeded),
    )?;

    for part in response
        .responses
        .iter()
        .filter_map(|part| part.response.as_ref())
    {
        match printer.format {
            Format::Simple => print("\n")?,
            Format::Fields => {}
            Format::Json | Format::Protobuf => break,
        }
        match part {
            Response::ResponseRange(range) => printer.print_range(range, false)?,
            Response::ResponsePut(put) => printer.print_put(put)?,
            Response::ResponseDeleteRange(deleted) => printer.print_delete(deleted)?,
            Response::ResponseTxn(_) => {}
        }
    }
    Ok(())
}

fn read_request(session: &Session<'_>) -> Result<TxnRequest> {
    let input = &mut io::stdin().lock().take(MAX_INPUT_BYTES);
    let compare = |line: &[u8]| {
        parse_compare(line).ok_or_else(|| invalid(line, r#"a condition such as mod("key") > "0""#))
    };
    Ok(TxnRequest {
        compare: read_list(session, input, "compares:\n", compare)?,
        success: read_list(
            session,
            input,
            "success requests (get, put, del):\n",
            parse_request,
        )?,
        failure: read_list(
            session,
            input,
            "failure requests (get, put, del):\n",
            parse_request,
        )?,
    })
}

fn read_list<T>(
    session: &Session<'_>,
    input: &mut impl BufRead,
    prompt: &str,
    parse: impl Fn(&[u8]) -> Result<T>,
) -> Result<Vec<T>> {
    if session.command.is_on("interactive") {
        print(prompt)?;
    }
    let mut items = Vec::new();
    loop {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line)?;
        // Input that is cut off must not run as a shorter transaction.
        if !line.ends_with(b"\n") {
            return Err(CommandError::new(
                INVALID_INPUT,
                "EOF: end each of the three lists with an empty line",
            ));
        }
        // Keys and values are bytes, so the line is not decoded.
        let mark_bytes = Encoding::for_bom(&line).map_or(0, |(_, length)| length);
        match line[mark_bytes..].trim_ascii() {
            [] => return Ok(items),
            line => items.push(parse(line)?),
        }
    }
}

fn invalid(line: &[u8], expected: &str) -> CommandError {
    CommandError::new(
        INVALID_INPUT,
        format!("invalid line {}: give {expected}", quote(line)),
    )
}

fn parse_compare(line: &[u8]) -> Option<Compare> {
    let (target, rest) = line.split_at(line.iter().position(|byte| *byte == b'(')?);
    let (key, rest) = take_quoted(rest[1..].trim_ascii_start())?;
    let rest = rest.strip_prefix(b")")?.trim_ascii_start();
    let (operator, rest) = rest.split_at(rest.iter().position(u8::is_ascii_whitespace)?);
    let (value, _) = &take_quoted(rest.trim_ascii_start()).filter(|(_, rest)| rest.is_empty())?;
    let result = match operator {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b"<" => CompareResult::Less,
        b">" => CompareResult::Greater,
        _ => return None,
    };
    let number = |radix| i64::from_str_radix(str::from_utf8(value).ok()?, radix).ok();
    let (target, expected) = match target {
        b"ver" | b"version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        b"c" | b"create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(number(10)?),
        ),
        b"m" | b"mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        b"val" | b"value" => (
            CompareTarget::Value,
            TargetUnion::Value(value.clone().into()),
        ),
        b"lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        _ => return None,
    };
    Some(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(expected),
    })
}

fn parse_request(line: &[u8]) -> Result<RequestOp> {
    let refusal = || invalid(line, "get, put or del, with their arguments and flags");
    // The parser of flags takes text, so each byte passes it as one character.
    let words = split_words(line)
        .ok_or_else(refusal)?
        .into_iter()
        .map(|word| word.into_iter().map(char::from).collect());
    let Ok(Command::Keys(command)) = crate::parse(words, std::iter::empty(), |_| {
        Err(io::ErrorKind::Unsupported.into())
    }) else {
        return Err(refusal());
    };
    let arguments: Vec<Bytes> = command
        .words
        .iter()
        .map(|word| word.chars().map(|c| c as u8).collect())
        .collect();

    let request = match &command.task {
        _ if arguments.is_empty() => return Err(refusal()),
        KeyTask::Get(flags) => Request::RequestRange(requests::range(&arguments, flags)?),
        KeyTask::Del(flags) => Request::RequestDeleteRange(requests::delete(&arguments, flags)?),
        // Without a value, it would read one from standard input.
        KeyTask::Put(flags) if arguments.len() > 1 || flags.ignore_value => {
            Request::RequestPut(requests::put(&arguments, flags)?)
        }
        _ => return Err(refusal()),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}

/// `None` if a quote is not closed, or an escape is invalid.
fn split_words(mut rest: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    loop {
        let (word, tail) = match rest.trim_ascii_start() {
            [] => return Some(words),
            quoted @ [b'"' | b'\'', ..] => take_quoted(quoted)?,
            plain => {
                let (word, tail) = plain.split_at(
                    plain
                        .iter()
                        .position(u8::is_ascii_whitespace)
                        .unwrap_or(plain.len()),
                );
                (word.to_vec(), tail)
            }
        };
        words.push(word);
        rest = tail;
    }
}

/// Reads a string in single quotes, or in double quotes with Go's escapes. Also returns what follows it.
fn take_quoted(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (&mark, mut rest) = text
        .split_first()
        .filter(|(mark, _)| b"\"'`".contains(mark))?;
    let number = |rest: &mut &[u8], digits, radix| {
        u32::from_str_radix(str::from_utf8(rest.split_off(..digits)?).ok()?, radix).ok()
    };
    let mut word = Vec::new();
    loop {
        match *rest.split_off_first()? {
            byte if byte == mark => return Some((word, rest)),
            b'\\' if mark == b'"' && rest.first()?.is_ascii_digit() => {
                word.push(number(&mut rest, 3, 8)?.try_into().ok()?)
            }
            b'\\' if mark == b'"' => match *rest.split_off_first()? {
                byte @ (b'\\' | b'"') => word.push(byte),
                b'x' => word.push(number(&mut rest, 2, 16)? as u8),
                letter @ (b'u' | b'U') => word.extend(
                    char::from_u32(number(&mut rest, if letter == b'u' { 4 } else { 8 }, 16)?)?
                        .to_string()
                        .bytes(),
                ),
                // These letters stand for the bytes 7 to 13.
                letter => {
                    word.push(7 + b"abtnvfr".iter().position(|known| *known == letter)? as u8)
                }
            },
            byte => word.push(byte),
        }
    }
}
