//! A log object of an archive: its name, and its content before compression.

use archive::{LogName, decode_log, timeline};
use prost::Message;
use proto::{
    cairnpb::{LogObject, Moment},
    raftpb::Entry,
};

use super::{join, pieces};

const NAME: &str =
    "00000000000000000007-2-0000002a.00000000000000000009-2-deadbeef.1000-9000.5.000000ff.zst";

pub(super) fn log_object(input: &[u8]) {
    let mut pieces = pieces(input);
    let name = pieces
        .next()
        .and_then(|name| LogName::parse(str::from_utf8(name).ok()?));
    // zstd's checksum would refuse nearly every changed object.
    let content = pieces
        .next()
        .and_then(|content| zstd::bulk::compress(content, 1).ok());
    if let Some((name, content)) = name.zip(content)
        && let Ok(object) = decode_log(&name, &content)
    {
        assert_eq!(
            object.entries.len() as u64,
            name.last.index - name.before.index
        );
        if let Ok(moment) = timeline::moment_at(std::slice::from_ref(&object.moments), 4000) {
            assert!(object.moments.contains(&moment));
        }
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let name = LogName::parse(NAME);
    let entry = |index| Entry {
        index: Some(index),
        data: Some("request".into()),
        ..Entry::default()
    };
    let moment = |(index, since, until)| Moment {
        index,
        revision: 5,
        since,
        until,
    };
    let object = LogObject {
        before: name.map(|name| name.before),
        last: name.map(|name| name.last),
        entries: [8, 9].map(entry).into(),
        moments: [(7, 1000, 3500), (9, 4500, 9000)].map(moment).into(),
    };
    vec![join([NAME.as_bytes(), &object.encode_to_vec()])]
}
