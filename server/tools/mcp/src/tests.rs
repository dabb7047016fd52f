//! Tests that need no store. The others are in `e2e/tests/clients/mcp`.

use proto::mvccpb::{Event, KeyValue};
use serde_json::{Value, json};
use tonic::Status;

use crate::{
    arguments::Arguments,
    batch::Batch,
    entry::json_bytes,
    error::{Code, Error},
    handle::Handle,
    identity::parse_basic,
    layout::{KeyLayout, Space},
    limits::{MAX_ANSWER_BYTES, MAX_VALUE_BYTES},
    tools,
};

/// The size of a value in events where the size does not matter.
const SMALL_VALUE_BYTES: usize = 1;
/// Answers show the keys of these tests in full.
const HIDDEN_PREFIX_LEN: usize = 0;
fn put_event(key: &str, revision: i64, value_bytes: usize) -> Event {
    let kv = KeyValue {
        key: key.to_owned().into(),
        mod_revision: revision,
        value: vec![b'v'; value_bytes].into(),
        ..KeyValue::default()
    };
    Event {
        kv: Some(kv),
        ..Event::default()
    }
}

fn collect_batch(
    after_revision: i64,
    events: impl IntoIterator<Item = Event>,
) -> Result<Batch, Error> {
    let mut batch = Batch::new(after_revision, HIDDEN_PREFIX_LEN);
    for event in events {
        batch.push(&event)?;
    }
    batch.close_revision()?;
    Ok(batch)
}

fn keys(batch: &Batch) -> Vec<&str> {
    batch
        .changes
        .iter()
        .map(|changed| changed.entry.key.as_str())
        .collect()
}

#[test]
fn overflowing_revision_moves_to_next_answer() {
    // Three large values fit in an answer, but four do not. So revision 3 does not fit after revision 2.
    let large = |key, revision| put_event(key, revision, MAX_ANSWER_BYTES * 2 / 7);
    let events = || {
        let large_events = [large("a", 2), large("b", 2), large("c", 3), large("d", 3)];
        large_events
            .into_iter()
            .chain([put_event("e", 4, SMALL_VALUE_BYTES)])
    };
    let after_revision = 1;
    let first = collect_batch(after_revision, events()).unwrap();
    assert_eq!((keys(&first), first.revision), (vec!["a", "b"], 2));
    let second = collect_batch(first.revision, events()).unwrap();
    assert_eq!((keys(&second), second.revision), (vec!["c", "d", "e"], 4));
}

#[test]
fn oversized_revision_drops_values_then_needs_resync() {
    let (after_revision, revision) = (1, 2);
    let events = |count, value_bytes| {
        (0..count).map(move |n| put_event(&format!("{n}"), revision, value_bytes))
    };

    // Ten large values of one revision do not fit, so the answer has only their keys and sizes.
    let batch = collect_batch(after_revision, events(10, MAX_VALUE_BYTES)).unwrap();
    assert_eq!((batch.changes.len(), batch.revision), (10, revision));
    assert_eq!(batch.changes[0].entry.omitted_bytes, Some(MAX_VALUE_BYTES));
    assert!(json_bytes(&batch.changes) < MAX_ANSWER_BYTES);
    // 20,000 keys do not fit even without values.
    let error = collect_batch(after_revision, events(20_000, 0))
        .err()
        .unwrap();
    assert_eq!(error.code, Code::Resync);
    // A single change keeps its value, although it exceeds the limit.
    let single = collect_batch(after_revision, events(1, MAX_VALUE_BYTES)).unwrap();
    assert!(single.changes[0].entry.value.is_some());
}

#[test]
fn broken_stream_discards_partial_revision() {
    let put_at = |key, revision| put_event(key, revision, SMALL_VALUE_BYTES);
    let after_revision = 1;
    let mut batch = Batch::new(after_revision, HIDDEN_PREFIX_LEN);
    // The stream breaks in the middle of revision 3, so only revision 2 remains.
    batch.push(&put_at("a", 2)).unwrap();
    batch.push(&put_at("b", 3)).unwrap();
    batch.discard_open_revision();
    assert_eq!((keys(&batch), batch.revision), (vec!["a"], 2));
    // The next stream repeats revision 2, which is skipped, and sends all of revision 3.
    for event in [put_at("a", 2), put_at("b", 3), put_at("c", 3)] {
        batch.push(&event).unwrap();
    }
    batch.close_revision().unwrap();
    assert_eq!((keys(&batch), batch.revision), (vec!["a", "b", "c"], 3));
}

#[test]
fn keys_and_ranges_stay_in_their_folder() {
    let layout = KeyLayout::new("p/".to_owned());
    let key = layout.key(Space::Keys, "key", "../claims/a").unwrap();
    assert_eq!(key.start, "p/keys/../claims/a");
    // '0' is the character after '/'.
    let all = layout.range(Space::Claims, "").unwrap();
    assert_eq!(
        (all.start, all.end),
        ("p/claims/".into(), "p/claims0".into())
    );
    // Even the range of the highest character ends inside the folder.
    let last = layout.range(Space::Keys, "\u{10ffff}").unwrap();
    assert!(last.start < last.end && last.end.starts_with(b"p/keys/"));
    // Invalid names: empty, with a control character, one byte above the maximum of 512.
    for name in ["", "a\0", &"a".repeat(513)] {
        assert!(layout.key(Space::Keys, "key", name).is_err(), "{name:?}");
    }
}

#[test]
fn handle_needs_lease_and_revision() {
    // The format is SPACE:LEASE:REVISION:NAME, with the lease in hexadecimal.
    let handle: Handle = "claims:ff:7:a:b".parse().unwrap();
    assert_eq!((handle.lease, handle.revision), (0xff, 7));
    assert_eq!(handle.name, "a:b");
    // The lease and the revision must be positive, and plain keys have no handles.
    for text in [
        "",
        "claims:0:7:a",
        "claims:1:0:a",
        "claims:-1:7:a",
        "keys:1:7:a",
    ] {
        assert!(text.parse::<Handle>().is_err(), "{text}");
    }
}

#[test]
fn only_basic_credentials_are_read() {
    // In base64, "YTpiOmM=" is "a:b:c", and "YQ==" is "a", which has no password.
    let expected = Some(("a".to_owned(), "b:c".to_owned()));
    assert_eq!(parse_basic(b"basic YTpiOmM="), expected);
    for header in ["Bearer YTpiOmM=", "Basic YQ==", "Basic !", "Basic"] {
        assert_eq!(parse_basic(header.as_bytes()), None, "{header}");
    }
}

#[test]
fn only_transient_errors_have_retry_delay() {
    let full = Status::resource_exhausted("etcdserver: mvcc: database space exceeded");
    let busy = Status::resource_exhausted("etcdserver: too many requests");
    let denied = Status::permission_denied("etcdserver: permission denied");
    for (status, code, is_retried) in [
        (full, Code::StoreFull, false),
        (busy, Code::Busy, true),
        (denied, Code::PermissionDenied, false),
        (Status::unavailable("away"), Code::Unavailable, true),
    ] {
        let error = Error::from(status);
        let actual = (error.code, error.retry_after_ms.is_some());
        assert_eq!(actual, (code, is_retried));
    }
}

#[test]
fn schemas_are_plain_and_describe_each_argument() {
    let allow_delete = true;
    for tool in tools::all(allow_delete) {
        let tool = json!(tool.definition);
        // Google's SDK fails on a schema that is a boolean.
        for boolean in ["true", "false"] {
            let text = format!("\"additionalProperties\":{boolean}");
            assert!(!tool.to_string().contains(&text), "{tool}");
        }
        assert_eq!(tool["outputSchema"]["type"], "object", "{tool}");
        for (name, argument) in tool["inputSchema"]["properties"].as_object().unwrap() {
            assert!(argument["description"].is_string(), "{name} of {tool}");
        }
        // The tool interfaces of some models refuse references, unions and number formats.
        for word in ["$ref", "anyOf", "oneOf", "null", "\"format\""] {
            assert!(!tool.to_string().contains(word), "{word} in {tool}");
        }
    }
}

#[test]
fn store_pushback_sets_retry_delay() {
    // A negative pushback means that a retry does not help.
    for (pushback_ms, code, retry_after_ms) in
        [(2500, Code::Busy, Some(2500)), (-1, Code::StoreFull, None)]
    {
        let mut status = Status::resource_exhausted("a limit");
        let metadata = status.metadata_mut();
        metadata.insert("grpc-retry-pushback-ms", i64::into(pushback_ms));
        let error = Error::from(status);
        assert_eq!((error.code, error.retry_after_ms), (code, retry_after_ms));
    }
}

/// Converts the arguments of a call with the schema of the named tool.
fn convert(tool_name: &str, raw_arguments: Value) -> Result<Arguments, Error> {
    let allow_delete = true;
    let tool = tools::all(allow_delete)
        .into_iter()
        .find(|entry| entry.definition.name == tool_name)
        .unwrap();
    let raw_arguments = serde_json::from_value(raw_arguments).unwrap();
    Arguments::convert(&tool.definition.input_schema, raw_arguments)
}

#[test]
fn arguments_are_converted_and_text_stays_text() {
    // (tool, arguments as an MCP client sends them, arguments after the conversion). Empty optional arguments are
    // dropped. Empty required arguments and empty map values are kept.
    for (tool, raw_arguments, expected) in [
        (
            "claim",
            json!({"name": 42, "holder": "60.0", "ttl_seconds": 60.0, "wait_seconds": "5", "idempotency_key": ""}),
            json!({"name": "42", "holder": "60.0", "ttl_seconds": 60, "wait_seconds": 5}),
        ),
        (
            "write",
            json!({"key": "null", "value": "", "if_revision": "0", "encoding": null, "fence": {}}),
            json!({"key": "null", "value": "", "if_revision": 0}),
        ),
        (
            "delete",
            json!({"key": "k", "if_revision": 1, "confirm": "true", "fence": r#"{"name": "n", "token": "7"}"#}),
            json!({"key": "k", "if_revision": 1, "confirm": true, "fence": {"name": "n", "token": 7}}),
        ),
        (
            "register",
            json!({"service": "s", "address": "a", "metadata": {"port": 80, "zone": "", "rack": null}}),
            json!({"service": "s", "address": "a", "metadata": {"port": "80", "zone": ""}}),
        ),
    ] {
        let arguments = convert(tool, raw_arguments).unwrap();
        assert_eq!(
            (json!(arguments.known), arguments.ignored),
            (expected, vec![])
        );
    }
}

#[test]
fn unknown_argument_is_ignored_unless_misspelled() {
    let convert_with_extra = |name: &str| {
        let raw_arguments = json!({"key": "k", "value": "v", "if_revision": 0, name: 1});
        convert("write", raw_arguments)
    };
    for name in ["toolCallId", "id", "wait_for_previous", "api_key"] {
        assert_eq!(convert_with_extra(name).unwrap().ignored, [name]);
    }
    // Other spellings and synonyms of an omitted argument are refused.
    for (name, advice) in [
        ("idempotencyKey", "use idempotency_key"),
        ("fencing_token", "use fence"),
        ("token", "use fence"),
    ] {
        assert!(
            convert_with_extra(name)
                .unwrap_err()
                .message
                .ends_with(advice),
            "{name}"
        );
    }
}

#[test]
fn lossy_conversion_is_refused_by_argument_name() {
    for (name, value, expected_start) in [
        ("if_revision", json!(1.5), "if_revision is 1.5"),
        ("if_revision", json!(1e17), "if_revision is 1e"),
        ("if_revision", json!(""), "if_revision is \"\""),
        ("if_revision", json!(null), "if_revision is missing"),
        ("value", json!(1.1), "value is 1.1"),
        ("value", json!({"a": 1}), "value is {"),
        ("encoding", json!("hex"), "encoding is \"hex\""),
        ("fence", json!("leader"), "fence is \"leader\""),
        ("fence", json!({"name": "n"}), "fence.token is missing"),
    ] {
        let mut raw_arguments = json!({"key": "k", "value": "v", "if_revision": 0});
        raw_arguments[name] = value;
        let error = convert("write", raw_arguments).unwrap_err();
        assert!(error.message.starts_with(expected_start), "{error:?}");
    }
}
