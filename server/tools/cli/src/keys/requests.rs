//! Turns arguments and flags into requests. Input that etcdctl also refuses gets etcdctl's exit code, and in most cases
//! its message.

use std::io::{self, Read};

use bytes::Bytes;
use client::MAX_MESSAGE_BYTES;
use process::command::{BAD_ARGUMENTS, BAD_FEATURE, CommandError, IO_FAILED};
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest,
        range_request::{SortOrder, SortTarget},
    },
    keys::range_end,
};

use super::{
    grammar::{DelFlags, GetFlags, PutFlags, WatchFlags},
    output::quote,
};

/// The key `\0`. As the start of a range it is the smallest key; as the end it means that the range has no end.
const NUL_KEY: Bytes = Bytes::from_static(&[0]);

pub(crate) fn bad_arguments<T>(problem: impl Into<String>) -> Result<T, CommandError> {
    Err(CommandError::new(BAD_ARGUMENTS, problem.into()))
}

/// An error for an unsupported value of a flag. Its exit code differs from that of [`bad_arguments`].
fn unsupported_flag_value<T>(problem: String) -> Result<T, CommandError> {
    Err(CommandError::new(BAD_FEATURE, problem))
}

/// The `key` and `range_end` of a request, from its arguments and the flags `--prefix` and `--from-key`.
pub(crate) fn key_range(
    command: &str,
    arguments: &[Bytes],
    prefix: bool,
    from_key: bool,
) -> Result<(Bytes, Bytes), CommandError> {
    match arguments {
        // No argument, or more than two.
        [] | [_, _, _, ..] => bad_arguments(format!(
            "{command} command needs one argument as key and an optional argument as range_end"
        )),
        _ if prefix && from_key => {
            bad_arguments("`--prefix` and `--from-key` cannot be set at the same time, choose one")
        }
        [_, _] if prefix || from_key => bad_arguments(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        ),
        [key, end] => Ok((key.clone(), end.clone())),
        // An empty key with either flag selects all keys.
        [key] if key.is_empty() && (prefix || from_key) => Ok((NUL_KEY, NUL_KEY)),
        [key] if prefix => Ok((key.clone(), range_end(key).into())),
        [key] if from_key => Ok((key.clone(), NUL_KEY)),
        [key] => Ok((key.clone(), Bytes::new())),
    }
}

/// Builds the request of `get`.
pub(crate) fn range(arguments: &[Bytes], flags: &GetFlags) -> Result<RangeRequest, CommandError> {
    let (key, range_end) = key_range("get", arguments, flags.prefix, flags.from_key)?;
    if flags.keys_only && flags.count_only {
        return bad_arguments(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        );
    }
    // "l" is linearizable and "s" is serializable.
    let serializable = match flags.consistency.as_str() {
        "l" => false,
        "s" => true,
        other => return unsupported_flag_value(format!("unknown consistency flag {other:?}")),
    };

    let sort_target = match flags.sort_by.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return unsupported_flag_value(format!("bad sort target {}", flags.sort_by)),
    };
    let sort_order = match flags.order.to_uppercase().as_str() {
        "" => SortOrder::None,
        // Keys are returned in this order anyway, and an explicit order makes etcd read the whole range to sort it.
        "ASCEND" if sort_target == SortTarget::Key => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return unsupported_flag_value(format!("bad sort order {}", flags.order)),
    };

    for (name, min, max) in [
        ("create", flags.min_create_rev, flags.max_create_rev),
        ("mod", flags.min_mod_rev, flags.max_mod_rev),
    ] {
        // A maximum of 0 means that there is none.
        if max > 0 && min > max {
            return unsupported_flag_value(format!(
                "--min-{name}-rev={min} is above --max-{name}-rev={max}"
            ));
        }
    }

    // A negative revision is sent as 0, which means that it is not set.
    Ok(RangeRequest {
        key,
        range_end,
        limit: flags.limit,
        revision: flags.rev.max(0),
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable,
        keys_only: flags.keys_only,
        count_only: flags.count_only,
        min_mod_revision: flags.min_mod_rev.max(0),
        max_mod_revision: flags.max_mod_rev.max(0),
        min_create_revision: flags.min_create_rev.max(0),
        max_create_revision: flags.max_create_rev.max(0),
    })
}

const PUT_USAGE_ERROR: &str = "put command needs 1 argument and input from stdin or 2 arguments";

pub(crate) fn put(arguments: &[Bytes], flags: &PutFlags) -> Result<PutRequest, CommandError> {
    let Ok(lease) = i64::from_str_radix(&flags.lease, 16) else {
        return bad_arguments(format!(
            "bad lease ID {:?}: give it in hexadecimal",
            flags.lease
        ));
    };
    let (key, value) = match arguments {
        [] => return bad_arguments(PUT_USAGE_ERROR),
        [key] if flags.ignore_value => (key, Bytes::new()),
        _ if flags.ignore_value => {
            return bad_arguments("put command needs only 1 argument when 'ignore-value' is set");
        }
        [key] => (key, read_value_from_stdin()?),
        [key, value] => (key, value.clone()),
        [_, _, extra, ..] => {
            return bad_arguments(format!(
                "unexpected argument {}: put a value with spaces in quotes",
                quote(extra)
            ));
        }
    };

    Ok(PutRequest {
        key: key.clone(),
        value,
        lease,
        prev_kv: flags.prev_kv,
        ignore_value: flags.ignore_value,
        ignore_lease: flags.ignore_lease,
    })
}

/// Reads a value from standard input. Empty input is refused, because most likely the command before the pipe failed.
fn read_value_from_stdin() -> Result<Bytes, CommandError> {
    let mut value = Vec::new();
    let read = io::stdin()
        .take(MAX_MESSAGE_BYTES as u64)
        .read_to_end(&mut value);
    match read {
        Ok(0) => bad_arguments(PUT_USAGE_ERROR),
        Ok(MAX_MESSAGE_BYTES) => bad_arguments(format!(
            "standard input has {MAX_MESSAGE_BYTES} bytes or more, which no member takes as a value"
        )),
        Ok(_) => Ok(value.into()),
        Err(error) => {
            let problem = format!("could not read the value from standard input: {error}");
            Err(CommandError::new(IO_FAILED, problem))
        }
    }
}

pub(crate) fn delete(
    arguments: &[Bytes],
    flags: &DelFlags,
) -> Result<DeleteRangeRequest, CommandError> {
    let (key, range_end) = key_range("del", arguments, flags.prefix, flags.from_key)?;
    Ok(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: flags.prev_kv,
    })
}

pub(super) fn watch(
    arguments: &[Bytes],
    flags: &WatchFlags,
) -> Result<WatchCreateRequest, CommandError> {
    if flags.interactive {
        let problem = "--interactive is not supported: start one 'cairn watch' for each range";
        return unsupported_flag_value(problem.to_owned());
    }
    if flags.program.as_ref().is_some_and(Vec::is_empty) {
        return bad_arguments("bad number of arguments (found separator --, but no commands)");
    }

    // The range comes from the arguments or from ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END, but not from both.
    let arguments: Vec<Bytes> = match (&flags.key_variable[..], &flags.range_end_variable[..]) {
        ("", "") => arguments.to_vec(),
        ("", end) => {
            return bad_arguments(format!(
                "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end:?}"
            ));
        }
        _ if !arguments.is_empty() => {
            return bad_arguments("bad number of arguments (found conflicting environment key)");
        }
        (key, "") => vec![key.to_owned().into()],
        (key, end) => vec![key.to_owned().into(), end.to_owned().into()],
    };
    let (key, range_end) = match &arguments[..] {
        [] | [_, _, _, ..] => return bad_arguments("bad number of arguments"),
        [_, _] if flags.prefix => {
            return bad_arguments("`range_end` and `--prefix` are mutually exclusive");
        }
        arguments => {
            let from_key = false;
            key_range("watch", arguments, flags.prefix, from_key)?
        }
    };

    Ok(WatchCreateRequest {
        key,
        range_end,
        start_revision: flags.rev,
        progress_notify: flags.progress_notify,
        prev_kv: flags.prev_kv,
        ..WatchCreateRequest::default()
    })
}
