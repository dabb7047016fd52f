//! The layout of an archive. It is a format that other versions and other programs read, so change it only together
//! with [`FORMAT_FOLDER`].
//!
//! ```text
//! v1/<history>/history.json
//! v1/<history>/bases/<index>-<unique>/database.zst
//! v1/<history>/bases/<index>-<unique>/manifest.json
//! v1/<history>/bases/<index>-<unique>/verification.json
//! v1/<history>/log/<before>.<last>.<since>-<until>.<revision>.<unique>.zst
//! v1/<history>/damaged/<mark>
//! v1/sites/<cluster>.heartbeats/<number>.json
//! v1/sites/<cluster>.successor.json
//! v1/sites/owner-<number>.json
//! ```
//!
//! Encrypted objects end in `.enc`. `docs/reference/archive.md` describes the objects.

use std::{fmt, str::FromStr};

use proto::cairnpb::{self, Position};
use serde::{Deserialize, Serialize};

/// The version of the layout: the first folder of an archive.
pub const FORMAT_FOLDER: &str = "v1";
pub(crate) const HISTORY_FILE: &str = "history.json";
pub(crate) const BASES_FOLDER: &str = "bases";
pub(crate) const LOG_FOLDER: &str = "log";
pub(crate) const DAMAGED_FOLDER: &str = "damaged";
const DATABASE_FILE: &str = "database.zst";
pub(crate) const MANIFEST_FILE: &str = "manifest.json";
pub(crate) const VERIFICATION_FILE: &str = "verification.json";
const LOG_EXTENSION: &str = "zst";
const ENCRYPTED_SUFFIX: &str = ".enc";

/// The random ID of a history: 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HistoryId(pub u64);

impl HistoryId {
    /// Generates the ID for a new history.
    pub fn random() -> Self {
        Self(rand::random())
    }
}

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<HistoryId> for String {
    fn from(id: HistoryId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for HistoryId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl FromStr for HistoryId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let id = u64::from_str_radix(text, 16).ok();
        id.map(Self)
            // Only the canonical spelling is accepted: 16 lowercase digits.
            .filter(|id| id.to_string() == text)
            .ok_or_else(|| format!("{text:?} is no ID of a history: it has 16 hexadecimal digits"))
    }
}

/// The content of `history.json`. A history is the part of an archive that belongs to one raft log. A restored cluster
/// reuses log indexes, so it begins a new history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The ID of the history, which is also the name of its folder.
    pub id: HistoryId,
    /// The ID of the cluster, in hexadecimal digits. Not unique: clusters with the same flags have the same one.
    pub cluster_id: String,
    /// When the history began, in milliseconds since 1970.
    pub created: i64,
    /// The history that this one forked from, if that is known.
    #[serde(default)]
    pub parent: Option<Parent>,
    /// The cluster's last entry when the history began: (index, term, checksum). `None` for etcd, which does not
    /// report it.
    #[serde(default)]
    pub start: Option<(u64, u64, u32)>,
    /// The fingerprint of the key that its objects are encrypted with, if they are.
    #[serde(default)]
    pub key_id: Option<String>,
    /// How the cluster itself names this history and its ancestors; empty if it has not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lineage: Vec<cairnpb::History>,
}

/// Where a history forked from another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The history that was forked from.
    pub history: HistoryId,
    /// The index of that history's last archived entry when the cluster was found to have diverged from it.
    pub index: u64,
}

/// The content of `manifest.json`: the metadata of a base (a full backup), which a replay needs besides the database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The index of the last entry in the database.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The checksum of the entry, as in a [`Position`], if it is known.
    #[serde(default)]
    pub checksum: Option<u32>,
    /// (index, term, checksum) of the last non-empty entry in the database. Another cluster's log differs there.
    #[serde(default)]
    pub anchor: Option<(u64, u64, u32)>,
    /// The revision of the keys.
    pub revision: i64,
    /// When the database was requested, in milliseconds since 1970. It has all writes that were acknowledged before.
    pub taken: i64,
    /// The time by the members' clocks. Restores use it instead of `taken` if it is set: the clocks differed, or the
    /// members had lost their quorum.
    #[serde(default)]
    pub member_time: Option<i64>,
    /// The shortest lease that the cluster grants, in seconds; 0 if the backup has no log to replay.
    pub min_lease_ttl: i64,
    /// The version of the member that the database came from.
    pub server_version: String,
    /// The ID of that member, in hexadecimal digits.
    pub member_id: String,
    /// The length of the database in bytes, with the checksum at its end that etcdutl looks for.
    pub bytes: u64,
    /// The SHA-256 of the database, in hexadecimal digits.
    pub sha256: String,
    /// The length of the stored object in bytes, after compression.
    pub compressed_bytes: u64,
    /// Whether the database is encrypted.
    #[serde(default)]
    pub sealed: bool,
    /// Whether the archiver took this base on its schedule.
    #[serde(default)]
    pub scheduled: bool,
}

/// The result of the last test restore of a base.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// When the test restore ended, in milliseconds since 1970.
    pub time: i64,
    /// The index of the earlier base that was replayed up to this one; `None` if no log connects them.
    pub from_index: Option<u64>,
    /// What is damaged or differs; `None` if the test passed.
    pub problem: Option<String>,
    /// Whether the problem is that the replayed log yields a different state than the base, although both are intact.
    #[serde(default)]
    pub differs: bool,
    /// How fast the test restore was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub speed: Option<RestoreSpeed>,
}

/// The speed of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSpeed {
    /// Bytes of a base's database that were downloaded and imported in a second.
    pub base_bytes_per_second: u64,
    /// Bytes of log objects that were downloaded and applied in a second; `None` if there was no log.
    pub log_bytes_per_second: Option<u64>,
}

impl Manifest {
    /// The name of the object with the database.
    pub(crate) fn database_file(&self) -> String {
        format!("{DATABASE_FILE}{}", encrypted_suffix(self.sealed))
    }
}

fn encrypted_suffix(sealed: bool) -> &'static str {
    if sealed { ENCRYPTED_SUFFIX } else { "" }
}

/// Whether the object with this file name is encrypted. `None` unless it is a database or a log object.
pub(crate) fn is_encrypted(name: &str) -> Option<bool> {
    // Databases and log objects have the same extension.
    match name.strip_suffix(ENCRYPTED_SUFFIX) {
        Some(without_suffix) => without_suffix.ends_with(LOG_EXTENSION).then_some(true),
        None => name.ends_with(LOG_EXTENSION).then_some(false),
    }
}

/// The name of a base's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseName {
    /// The index of the last entry in the database.
    pub index: u64,
    /// A random number that distinguishes bases with the same index.
    pub random_id: u32,
}

impl fmt::Display for BaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:08x}", self.index, self.random_id)
    }
}

impl BaseName {
    /// Parses the name of a folder; `None` unless it is a base's name in its canonical spelling.
    pub fn parse(text: &str) -> Option<Self> {
        let (index, random_id) = text.split_once('-')?;
        let name = Self {
            index: index.parse().ok()?,
            random_id: u32::from_str_radix(random_id, 16).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }
}

/// A full backup of the database whose upload is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// The name of its folder.
    pub name: BaseName,
    /// The content of its `manifest.json`.
    pub manifest: Manifest,
    /// Its last test restore, if there was one.
    pub verification: Option<Verification>,
}

impl Base {
    /// The point in time that restoring this base returns to, in milliseconds since 1970.
    pub fn time(&self) -> i64 {
        self.manifest.member_time.unwrap_or(self.manifest.taken)
    }

    /// When the last test restore passed, in milliseconds since 1970; `None` if it failed or there was none.
    pub fn verified_at(&self) -> Option<i64> {
        let verification = self.verification.as_ref()?;
        verification.problem.is_none().then_some(verification.time)
    }
}

/// The name of a log object. It holds enough to choose objects for a restore without reading them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LogName {
    /// The position of the entry just before the object's first one.
    pub before: Position,
    /// The position of the object's last entry.
    pub last: Position,
    /// The earliest time that the object records for its entries, in milliseconds since 1970; 0 if it records none.
    pub since: i64,
    /// The latest such time; 0 if it records none.
    pub until: i64,
    /// The revision at the last recorded time; 0 if there is none.
    pub revision: i64,
    /// Distinguishes objects with the same entries.
    pub random_id: u32,
    /// Whether it is encrypted.
    pub sealed: bool,
}

impl fmt::Display for LogName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Position {
            index,
            term,
            checksum,
        } in [self.before, self.last]
        {
            write!(f, "{index:020}-{term}-{checksum:08x}.")?;
        }
        let since = self.since;
        let until = self.until;
        let revision = self.revision;
        write!(
            f,
            "{since}-{until}.{revision}.{:08x}.{LOG_EXTENSION}{}",
            self.random_id,
            encrypted_suffix(self.sealed)
        )
    }
}

impl LogName {
    /// Whether the object records when its entries were applied. Without timestamps, `until` is 0.
    pub(crate) fn has_times(&self) -> bool {
        self.until != 0
    }

    /// Parses the name of an object; `None` if it is not a log object's.
    pub fn parse(text: &str) -> Option<Self> {
        let parse_position = |text: &str| {
            let mut parts = text.split('-');
            Some(Position {
                index: parts.next()?.parse().ok()?,
                term: parts.next()?.parse().ok()?,
                checksum: u32::from_str_radix(parts.next()?, 16).ok()?,
            })
        };
        let mut parts = text.split('.');
        let before = parse_position(parts.next()?)?;
        let last = parse_position(parts.next()?)?;
        let (since, until) = parts.next()?.split_once('-')?;
        let name = Self {
            before,
            last,
            since: since.parse().ok()?,
            until: until.parse().ok()?,
            revision: parts.next()?.parse().ok()?,
            random_id: u32::from_str_radix(parts.next()?, 16).ok()?,
            sealed: text.ends_with(ENCRYPTED_SUFFIX),
        };
        // Also rejects other spellings of the same numbers, and an empty range.
        (name.to_string() == text && before.index < last.index).then_some(name)
    }
}

/// A record of damage. It is stored as an object whose name holds all information, so a listing is enough to read it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DamageMark {
    /// This log object cannot be read.
    Log(LogName),
    /// This base cannot be read.
    Base(BaseName),
    /// The object that held the entry with this index has disappeared.
    Lost(u64),
    /// All objects up to the entry with this index have disappeared.
    Emptied(u64),
}

impl fmt::Display for DamageMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Log(name) => write!(f, "{name}.log"),
            Self::Base(name) => write!(f, "{name}.base"),
            Self::Lost(index) => write!(f, "{index:020}.lost"),
            Self::Emptied(index) => write!(f, "{index:020}.emptied"),
        }
    }
}

impl DamageMark {
    /// Parses the name of an object; `None` unless it is a mark's name in its canonical spelling.
    pub fn parse(text: &str) -> Option<Self> {
        let mark = match text.rsplit_once('.')? {
            (name, "log") => Self::Log(LogName::parse(name)?),
            (name, "base") => Self::Base(BaseName::parse(name)?),
            (index, "lost") => Self::Lost(index.parse().ok()?),
            (index, "emptied") => Self::Emptied(index.parse().ok()?),
            _ => return None,
        };
        (mark.to_string() == text).then_some(mark)
    }

    /// The index of the last entry that the damage is known to affect.
    pub fn index(&self) -> u64 {
        match self {
            Self::Log(name) => name.last.index,
            Self::Base(name) => name.index,
            Self::Lost(index) | Self::Emptied(index) => *index,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn position() -> impl Strategy<Value = Position> {
        (any::<u64>(), any::<u64>(), any::<u32>()).prop_map(|(index, term, checksum)| Position {
            index,
            term,
            checksum,
        })
    }

    proptest! {
        #[test]
        fn names_round_trip(
            first in position(), second in position(), times in any::<(u32, u32)>(),
            revision in 0..i64::MAX, random_id in any::<u32>(), sealed in any::<bool>(),
        ) {
            prop_assume!(first.index != second.index);
            let (before, last) = if first.index < second.index { (first, second) } else { (second, first) };
            let (since, until) = times;
            let (since, until) = (i64::from(since), i64::from(until));
            let name = LogName { before, last, since, until, revision, random_id, sealed };
            prop_assert_eq!(LogName::parse(&name.to_string()), Some(name));
            // File systems limit a name to 255 bytes.
            prop_assert!(name.to_string().len() < 255);
            let base = BaseName { index: last.index, random_id };
            prop_assert_eq!(BaseName::parse(&base.to_string()), Some(base));
            for mark in [DamageMark::Log(name), DamageMark::Base(base), DamageMark::Lost(base.index), DamageMark::Emptied(base.index)] {
                prop_assert_eq!(DamageMark::parse(&mark.to_string()), Some(mark));
            }
        }

        #[test]
        fn random_names_are_rejected(text in "[0-9a-f.\\-z]{0,60}") {
            prop_assert!(LogName::parse(&text).is_none());
        }
    }

    #[test]
    fn names_of_released_versions_stay_readable() {
        // <before: index-term-checksum>.<last: index-term-checksum>.<since>-<until>.<revision>.<unique>.zst
        let name = "00000000000000000017-2-0000002a.00000000000000000123-3-deadbeef.1798000000000-1798000009000.57.000000ff.zst";
        let name = LogName::parse(name).unwrap();
        assert_eq!((name.before.index, name.last.index), (17, 123));
        assert_eq!((name.last.term, name.last.checksum), (3, 0xdead_beef));
        assert_eq!((name.revision, name.random_id), (57, 255));
        // Numbers must have their full width, with leading zeros.
        assert!(BaseName::parse("00000000000000000123-000000ff").is_some());
        assert!(BaseName::parse("123-ff").is_none());
        assert!("00000000000000ff".parse::<HistoryId>().is_ok());
        assert!("ff".parse::<HistoryId>().is_err());
    }
}
