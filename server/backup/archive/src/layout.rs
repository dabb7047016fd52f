//! The layout of an archive. It is a format that other versions and other programs read, so change it only together
//! with [`FORMAT`].
//!
//! ```text
//! v1/<history>/history.json
//! v1/<history>/bases/<index>-<unique>/database.zst
//! v1/<history>/bases/<index>-<unique>/manifest.json
//! v1/<history>/bases/<index>-<unique>/verification.json
//! v1/<history>/log/<before>.<last>.<since>-<until>.<revision>.<unique>.zst
//! v1/<history>/damaged/<mark>
//! ```
//!
//! Encrypted objects end in `.enc`. `docs/reference/archive.md` describes the objects.

use std::{fmt, str::FromStr};

use proto::cairnpb::Position;
use serde::{Deserialize, Serialize};

/// The version of the layout: the first folder of an archive.
pub(crate) const FORMAT: &str = "v1";
pub(crate) const HISTORY: &str = "history.json";
pub(crate) const BASES: &str = "bases";
pub(crate) const LOG: &str = "log";
pub(crate) const DAMAGED: &str = "damaged";
const DATABASE: &str = "database.zst";
pub(crate) const MANIFEST: &str = "manifest.json";
pub(crate) const VERIFICATION: &str = "verification.json";
const LOG_EXTENSION: &str = "zst";
const SEALED_SUFFIX: &str = ".enc";

/// The random ID of a history: 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HistoryId(pub u64);

impl HistoryId {
    /// One that no other history has.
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
            .filter(|id| id.to_string() == text)
            .ok_or_else(|| format!("{text:?} is no ID of a history: it has 16 hexadecimal digits"))
    }
}

/// What is known of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Its ID.
    pub id: HistoryId,
    /// The ID of the cluster, in hexadecimal digits. Not unique: clusters with the same flags have the same one.
    pub cluster_id: String,
    /// When it was begun, in milliseconds since 1970.
    pub created: i64,
    /// The history that it forked from, if that is known.
    #[serde(default)]
    pub parent: Option<Parent>,
    /// The cluster's last entry when the history began: index, term and checksum. An etcd does not report it.
    #[serde(default)]
    pub start: Option<(u64, u64, u32)>,
    /// The fingerprint of the key that its objects are encrypted with, if they are.
    #[serde(default)]
    pub key_id: Option<String>,
}

/// Where a history forked from another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The other one.
    pub history: HistoryId,
    /// Its last archived entry at the time when the cluster was found to have diverged.
    pub index: u64,
}

/// What a replay needs besides the database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The last entry in the database.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// The checksum of the entry, as in a [`Position`], if it is known.
    #[serde(default)]
    pub checksum: Option<u32>,
    /// The last entry in the database that has data: index, term and checksum. It identifies the cluster.
    #[serde(default)]
    pub anchor: Option<(u64, u64, u32)>,
    /// The revision of the keys.
    pub revision: i64,
    /// When the database was requested, in milliseconds since 1970. It has all writes that were acknowledged before.
    pub taken: i64,
    /// Replaces `taken` for restores, if the members had another time, or had lost their quorum by then.
    #[serde(default)]
    pub member_time: Option<i64>,
    /// The shortest lease that the cluster grants, in seconds; 0 when no log goes with the base.
    pub min_lease_ttl: i64,
    /// The version of the member that the database came from.
    pub server_version: String,
    /// Its ID, in hexadecimal digits.
    pub member_id: String,
    /// The length of the database in bytes, with the checksum at its end that etcdutl looks for.
    pub bytes: u64,
    /// The SHA-256 of the database, in hexadecimal digits.
    pub sha256: String,
    /// The length of the object in bytes.
    pub compressed_bytes: u64,
    /// Whether the database is encrypted.
    #[serde(default)]
    pub sealed: bool,
    /// Whether the archiver took it by its schedule.
    #[serde(default)]
    pub scheduled: bool,
}

/// The result of the last test restore of a base.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// When it ended, in milliseconds since 1970.
    pub time: i64,
    /// The index of the earlier base that was replayed up to this one. `None`: no log leads here.
    pub from_index: Option<u64>,
    /// What is damaged or differs. `None`: it passed.
    pub problem: Option<String>,
    /// Whether the problem is that intact objects disagree. It is then unknown which of them is wrong.
    #[serde(default)]
    pub differs: bool,
}

impl Manifest {
    /// The name of the object with the database.
    pub(crate) fn database(&self) -> String {
        format!("{DATABASE}{}", sealed_suffix(self.sealed))
    }
}

fn sealed_suffix(sealed: bool) -> &'static str {
    if sealed { SEALED_SUFFIX } else { "" }
}

/// Whether the object with this file name is encrypted. `None` unless it is a database or a log object.
pub(crate) fn is_sealed(name: &str) -> Option<bool> {
    let plain = name.strip_suffix(SEALED_SUFFIX);
    plain
        .unwrap_or(name)
        .ends_with(LOG_EXTENSION)
        .then_some(plain.is_some())
}

/// The folder of a base.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BaseName {
    /// The last entry in the database.
    pub index: u64,
    /// Distinguishes bases with the same index.
    pub unique: u32,
}

impl fmt::Display for BaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:08x}", self.index, self.unique)
    }
}

impl BaseName {
    /// Reads the name of a folder; `None` for one that no base has.
    pub fn parse(text: &str) -> Option<Self> {
        let (index, unique) = text.split_once('-')?;
        let name = Self {
            index: index.parse().ok()?,
            unique: u32::from_str_radix(unique, 16).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }
}

/// A complete base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// Its folder.
    pub name: BaseName,
    /// What is known of it.
    pub manifest: Manifest,
    /// Its last test restore, if there was one.
    pub verification: Option<Verification>,
}

impl Base {
    /// The time that it restores, in milliseconds since 1970.
    pub fn time(&self) -> i64 {
        self.manifest.member_time.unwrap_or(self.manifest.taken)
    }

    /// When it passed its last test restore, in milliseconds since 1970.
    pub fn verified_at(&self) -> Option<i64> {
        let verification = self.verification.as_ref()?;
        verification.problem.is_none().then_some(verification.time)
    }
}

/// The name of a log object. It says enough to choose objects without reading them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LogName {
    /// The entry before the first one.
    pub before: Position,
    /// The last entry.
    pub last: Position,
    /// The earliest time in its moments, in milliseconds since 1970; 0 when they have none.
    pub since: i64,
    /// The latest time.
    pub until: i64,
    /// The revision of the last moment; 0 when there is none.
    pub revision: i64,
    /// Distinguishes objects with the same entries.
    pub unique: u32,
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
            self.unique,
            sealed_suffix(self.sealed)
        )
    }
}

impl LogName {
    /// Reads a name; `None` for one that no log object has.
    pub fn parse(text: &str) -> Option<Self> {
        let position = |text: &str| {
            let mut parts = text.split('-');
            Some(Position {
                index: parts.next()?.parse().ok()?,
                term: parts.next()?.parse().ok()?,
                checksum: u32::from_str_radix(parts.next()?, 16).ok()?,
            })
        };
        let mut parts = text.split('.');
        let before = position(parts.next()?)?;
        let last = position(parts.next()?)?;
        let (since, until) = parts.next()?.split_once('-')?;
        let name = Self {
            before,
            last,
            since: since.parse().ok()?,
            until: until.parse().ok()?,
            revision: parts.next()?.parse().ok()?,
            unique: u32::from_str_radix(parts.next()?, 16).ok()?,
            sealed: text.ends_with(SEALED_SUFFIX),
        };
        // Also rejects other spellings of the same numbers, and an empty range.
        (name.to_string() == text && before.index < last.index).then_some(name)
    }
}

/// A record of damage. Its name says all, so a listing shows it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mark {
    /// This log object cannot be read.
    Log(LogName),
    /// This base cannot be read.
    Base(BaseName),
    /// The object with this entry has disappeared.
    Lost(u64),
    /// All objects up to this entry have disappeared.
    Emptied(u64),
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Log(name) => write!(f, "{name}.log"),
            Self::Base(name) => write!(f, "{name}.base"),
            Self::Lost(index) => write!(f, "{index:020}.lost"),
            Self::Emptied(index) => write!(f, "{index:020}.emptied"),
        }
    }
}

impl Mark {
    /// Reads a name; `None` for one that no mark has.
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

    /// The last entry that it is known to concern.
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
            revision in 0..i64::MAX, unique in any::<u32>(), sealed in any::<bool>(),
        ) {
            prop_assume!(first.index != second.index);
            let (before, last) = if first.index < second.index { (first, second) } else { (second, first) };
            let since = times.0.into();
            let until = times.1.into();
            let name = LogName { before, last, since, until, revision, unique, sealed };
            prop_assert_eq!(LogName::parse(&name.to_string()), Some(name));
            prop_assert!(name.to_string().len() < 255);
            let base = BaseName { index: last.index, unique };
            prop_assert_eq!(BaseName::parse(&base.to_string()), Some(base));
            for mark in [Mark::Log(name), Mark::Base(base), Mark::Lost(base.index), Mark::Emptied(base.index)] {
                prop_assert_eq!(Mark::parse(&mark.to_string()), Some(mark));
            }
        }

        #[test]
        fn random_names_are_rejected(text in "[0-9a-f.\\-z]{0,60}") {
            prop_assert!(LogName::parse(&text).is_none());
        }
    }

    #[test]
    fn names_of_released_versions_stay_readable() {
        let name = "00000000000000000017-2-0000002a.00000000000000000123-3-deadbeef.1798000000000-1798000009000.57.000000ff.zst";
        let name = LogName::parse(name).unwrap();
        assert_eq!((name.before.index, name.last.index), (17, 123));
        assert_eq!((name.last.term, name.last.checksum), (3, 0xdead_beef));
        assert_eq!((name.revision, name.unique), (57, 255));
        assert!(BaseName::parse("00000000000000000123-000000ff").is_some());
        assert!(BaseName::parse("123-ff").is_none());
        assert!("00000000000000ff".parse::<HistoryId>().is_ok());
        assert!("ff".parse::<HistoryId>().is_err());
    }
}
