//! What a user may read and write: the permissions of all its roles as ranges of keys.

use bytes::Bytes;
use proto::{
    authpb::{Permission, permission::Type},
    keys::next_key,
};

use super::tree::Tree;

/// The range end that stands for "to the last key".
const OPEN_END: &[u8] = b"\0";

/// What a request does with keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// It reads them.
    Read,
    /// It changes them.
    Write,
}

/// The key ranges that a user may read and write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Grants {
    read: Ranges,
    write: Ranges,
}

impl Grants {
    /// Combines the permissions of all roles of a user.
    pub fn of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let mut grants = Self::default();
        for permission in permissions {
            let range = range_of(permission);
            // A permission type that only a newer server knows permits nothing, as in etcd.
            let Ok(kind) = Type::try_from(permission.perm_type) else {
                continue;
            };
            if kind != Type::Write {
                grants.read.granted_ranges.push(range.clone());
            }
            if kind != Type::Read {
                grants.write.granted_ranges.push(range);
            }
        }
        grants.read.merge();
        grants.write.merge();
        grants
    }

    fn ranges(&self, access: Access) -> &Ranges {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }

    /// The first key after a permitted one that is not permitted; `None` if all are.
    pub fn end_of_range_with(&self, key: &[u8], access: Access) -> Option<&[u8]> {
        let (_, end) = self.ranges(access).candidate_for(key)?;
        end.as_deref()
    }

    /// Whether all of `[key, range_end)` is permitted. An empty `range_end` means the single key.
    pub fn is_permitted(&self, key: &[u8], range_end: &[u8], access: Access) -> bool {
        let ranges = self.ranges(access);
        match range_end {
            b"" => ranges.contains(key, End::Before(&next_key(key))),
            OPEN_END => ranges.contains(key, End::Open),
            end => ranges.contains(key, End::Before(end)),
        }
    }
}

/// Whether a permission may have this range: a single key, a non-empty range, or all keys from `key` on.
pub(crate) fn is_valid(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (range_end.is_empty() || key < range_end || range_end == OPEN_END)
}

/// The first key of a range and its exclusive end. `None` means that the range has no upper bound.
type Range = (Bytes, Option<Bytes>);

/// The permitted ranges for one kind of access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Ranges {
    /// The ranges in the order of the grants, which determines the shape of etcd's interval tree.
    granted_ranges: Vec<Range>,
    /// The same keys as sorted, disjoint ranges.
    merged_ranges: Vec<Range>,
}

/// The exclusive end of a range. An open end is the greatest. A key is wrapped in `Before` to compare it with an end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End<'a> {
    Before(&'a [u8]),
    Open,
}

impl<'a> End<'a> {
    pub fn of(end: Option<&'a Bytes>) -> Self {
        end.map_or(Self::Open, |end| Self::Before(end))
    }
}

impl Ranges {
    /// Fills `merged_ranges`. Ranges that overlap or touch become one, so a request may span adjacent permissions.
    fn merge(&mut self) {
        let mut granted_ranges = self.granted_ranges.clone();
        granted_ranges.sort();
        for (begin, end) in granted_ranges {
            match self.merged_ranges.last_mut() {
                Some((_, last_end)) if End::of(last_end.as_ref()) >= End::Before(&begin) => {
                    if End::of(end.as_ref()) > End::of(last_end.as_ref()) {
                        *last_end = end;
                    }
                }
                _ => self.merged_ranges.push((begin, end)),
            }
        }
    }

    /// Only the last range that begins at or before `key` can contain it.
    fn candidate_for(&self, key: &[u8]) -> Option<&Range> {
        let count = self
            .merged_ranges
            .partition_point(|(begin, _)| begin <= key);
        self.merged_ranges[..count].last()
    }

    fn contains(&self, key: &[u8], end: End<'_>) -> bool {
        // etcd never permits the empty key, because it sorts an empty bound after all others.
        if key.is_empty() {
            return false;
        }
        let Some((_, permitted_end)) = self.candidate_for(key) else {
            return false;
        };
        let permitted_end = End::of(permitted_end.as_ref());
        let is_covered = End::Before(key) < permitted_end && end <= permitted_end;
        // For a range that does not end after its key, etcd's result depends on the shape of its interval tree.
        // Clients send such a range only by mistake, so the tree is not cached.
        let ends_after_key = end > End::Before(key);
        is_covered
            && (ends_after_key || Tree::of(&self.granted_ranges).search_reaches_key(key, end))
    }
}

fn range_of(permission: &Permission) -> (Bytes, Option<Bytes>) {
    let end = match &permission.range_end[..] {
        b"" => Some(next_key(&permission.key)),
        OPEN_END => None,
        _ => Some(permission.range_end.clone()),
    };
    (permission.key.clone(), end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(kind: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission {
            perm_type: kind as i32,
            key: key.into(),
            range_end: range_end.into(),
        }
    }

    #[test]
    fn ranges_are_permitted_as_in_etcd() {
        let granted_ranges = [
            permission(Type::Readwrite, "b", "d"),
            permission(Type::Read, "d", "f"),
            permission(Type::Read, "c", "d"),
            permission(Type::Write, "k", ""),
            permission(Type::Read, "m", ""),
            permission(Type::Read, "m\0", "p"),
            permission(Type::Readwrite, "x", "\0"),
        ];
        let grants = Grants::of(granted_ranges.iter());

        // Each check has a key, a range end, and the expected permissions.
        let (read_write, read_only) = ((true, true), (true, false));
        let (write_only, denied) = ((false, true), (false, false));
        let assert_access = |key: &str, end: &str, expected: (bool, bool)| {
            let permits = |access| grants.is_permitted(key.as_bytes(), end.as_bytes(), access);
            let actual = (permits(Access::Read), permits(Access::Write));
            assert_eq!(actual, expected, "{key:?} to {end:?}");
        };
        assert_access("a", "", denied);
        assert_access("b", "", read_write);
        assert_access("b", "d", read_write);
        assert_access("b", "d\0", read_only);
        assert_access("b", "f", read_only);
        assert_access("b", "g", denied);
        assert_access("a", "c", denied);
        // An empty or reversed range is permitted only if its key is: "c" is permitted, and "f" is not.
        assert_access("c", "c", read_write);
        assert_access("c", "a", read_write);
        assert_access("f", "a", denied);
        // A permission for a single key covers the range up to the next possible key.
        assert_access("k", "", write_only);
        assert_access("k", "k\0", write_only);
        assert_access("k", "k\0\0", denied);
        assert_access("m", "p", read_only);
        // The range end "\0" means all keys from the first one on.
        assert_access("x", "", read_write);
        assert_access("y", "\0", read_write);
        assert_access("b", "\0", denied);
        assert_access("\0", "\0", denied);
        // The empty key is never permitted.
        assert_access("", "", denied);
        assert_access("", "\0", denied);
    }

    #[test]
    fn open_range_permits_every_key() {
        let all = permission(Type::Readwrite, "\0", "\0");
        let grants = Grants::of([&all].into_iter());
        assert!(grants.is_permitted(b"\0", b"\0", Access::Write));
        assert!(grants.is_permitted(b"\xff\xff", b"", Access::Read));
        assert!(!Grants::default().is_permitted(b"a", b"", Access::Read));
    }

    #[test]
    fn permission_with_empty_range_is_invalid() {
        for (key, end, valid) in [
            ("a", "", true),
            ("a", "b", true),
            ("a", "\0", true),
            ("\0", "\0", true),
            ("a", "a", false),
            ("b", "a", false),
            ("", "a", false),
            ("", "", false),
        ] {
            assert_eq!(is_valid(key.as_bytes(), end.as_bytes()), valid, "{key:?}");
        }
    }
}
