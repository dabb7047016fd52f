//! A log object of an archive: its name, and its content before compression.

use archive::{LogName, decode_log, timeline};
use prost::Message;
use proto::{
    cairnpb::{LogObject, Moment},
    raftpb::Entry,
};

use super::{join, pieces};

/// The name of a log object that follows index 7, ends at index 9, and covers the times 1000 to 9000. Each index is
/// followed by its term and a checksum.
const NAME: &str =
    "00000000000000000007-2-0000002a.00000000000000000009-2-deadbeef.1000-9000.5.000000ff.zst";

/// The input has two length-prefixed pieces: the object's name, and its uncompressed content.
pub(super) fn log_object(input: &[u8]) {
    let mut pieces = pieces(input);
    let name = pieces
        .next()
        .and_then(|name| LogName::parse(str::from_utf8(name).ok()?));
    // Compress after the mutation: zstd's checksum would refuse nearly every mutated object.
    let content = pieces
        .next()
        .and_then(|content| zstd::bulk::compress(content, 1).ok());
    if let Some(name) = name
        && let Some(content) = content
        && let Ok(object) = decode_log(&name, &content)
    {
        assert_eq!(
            object.entries.len() as u64,
            name.last.index - name.before.index
        );
        // In the seed, the time 4000 lies in the gap between two moments.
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
        // A moment is a period in which the store was at one index: (index, since, until). These match `NAME`.
        moments: [(7, 1000, 3500), (9, 4500, 9000)].map(moment).into(),
    };
    vec![join([NAME.as_bytes(), &object.encode_to_vec()])]
}
