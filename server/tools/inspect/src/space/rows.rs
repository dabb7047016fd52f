//! Chooses the prefixes that show best what fills a store.
//!
//! Each point where keys branch could be a row. But most such points lie inside of a name (`/registry/se`) or of an ID
//! (`order:00`). So a prefix becomes a row only if it is large, and if better names below it do not account for it.

use std::{cmp::Reverse, collections::BinaryHeap};

use bytes::Bytes;
use proto::keys;

use super::{Size, tally::Node};

/// A smaller limit shows fewer of the same rows.
const USUAL_LIMIT: usize = 20;
/// Inside a folder, other prefixes count this many times less than folders. Its users separate names by slashes.
const FOLDER_PREFERENCE: u64 = 8;
/// Keys that go on together for this many letters have a name in common. Fewer can be the chance of hashes.
const NAME_LETTERS: usize = 3;

/// A prefix with all keys that begin with it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// The prefix.
    pub prefix: Bytes,
    /// Its size.
    pub size: Size,
    /// If false, `size` is a lower bound: among very many prefixes, this one may have been dropped and counted again.
    pub is_exact: bool,
    /// Longer prefixes that have no key in common, the largest first.
    pub parts: Vec<Part>,
    /// Whether it has further parts, for which the limit leaves no row.
    pub has_more: bool,
}

impl Part {
    /// The size of the keys that are in none of its parts.
    pub fn rest(&self) -> Size {
        let mut rest = self.size;
        self.parts.iter().for_each(|part| rest -= part.size);
        rest
    }

    /// If false, [`Part::rest`] is an estimate, because one of the sizes is a lower bound.
    pub fn is_rest_exact(&self) -> bool {
        self.is_exact && self.parts.iter().all(|part| part.is_exact)
    }

    /// Itself and all parts below it, each with its depth, and followed by those that it contains.
    pub fn flatten(&self) -> Vec<(usize, &Self)> {
        let inner = self.parts.iter().flat_map(Self::flatten);
        let inner = inner.map(|(depth, part)| (depth + 1, part));
        [(0, self)].into_iter().chain(inner).collect()
    }

    fn sorted(mut self) -> Self {
        (self.parts).sort_by(|a, b| (b.size.bytes(), &a.prefix).cmp(&(a.size.bytes(), &b.prefix)));
        self
    }
}

/// How a prefix ends.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// `/app/`
    Folder,
    /// `order:`, with any character that is neither a letter nor a digit.
    Separated,
    /// `inode`
    Name,
    /// `A`
    Letter,
    /// It has one key.
    Key,
    /// `order:00`, or bytes that are no text.
    Fragment,
}

/// A prefix that may become a row. It ends on the edge of `node`, so both have the same keys.
struct Candidate<'a> {
    node: &'a Node,
    /// The node's own prefix, of which the candidate has `length` bytes.
    name: Vec<u8>,
    length: usize,
    kind: Kind,
    depth: usize,
}

impl Candidate<'_> {
    fn prefix(&self) -> &[u8] {
        &self.name[..self.length]
    }

    fn bytes(&self) -> u64 {
        self.node.size.bytes()
    }

    fn to_part(&self) -> Part {
        Part {
            prefix: Bytes::copy_from_slice(self.prefix()),
            size: self.node.size,
            is_exact: !self.node.is_partial,
            ..Part::default()
        }
    }

    /// What a part with these bytes counts for, in the contest for the rows.
    fn rank_of(&self, kind: Kind, bytes: u64) -> u64 {
        if self.depth > 0 && self.kind == Kind::Folder && kind != Kind::Folder {
            bytes / FOLDER_PREFERENCE
        } else {
            bytes
        }
    }

    /// A command line cannot carry a zero byte.
    fn adds_zero_byte(&self, prefix: &[u8]) -> bool {
        prefix[self.length..].contains(&0)
    }
}

/// Divides the keys of `node`, whose prefix is `prefix` and then `edge`, into at most `limit` parts on `depth` levels.
pub(super) fn divide(node: &Node, prefix: &[u8], edge: &[u8], depth: usize, limit: usize) -> Part {
    let scale = Scale {
        total: node.size.bytes(),
        rows: limit.max(USUAL_LIMIT),
    };
    let whole = Candidate {
        node,
        name: [prefix, edge].concat(),
        length: prefix.len(),
        kind: Kind::Folder,
        depth: 0,
    };
    // Each candidate with the index of its parent. It enters the queue when the parent is chosen.
    let mut found = vec![(0, whole)];
    let mut queue = BinaryHeap::from([(u64::MAX, Reverse(Vec::new()), 0)]);
    let (mut chosen, mut large_rows) = (Vec::new(), 0);
    while chosen.len() <= limit
        && let Some((rank, _, index)) = queue.pop()
    {
        chosen.push(index);
        large_rows += usize::from(scale.is_large(rank));
        if found[index].1.depth < depth {
            for part in scale.find_parts(&found[index].1) {
                let rank = found[index].1.rank_of(part.kind, part.bytes());
                queue.push((rank, Reverse(part.prefix().to_vec()), found.len()));
                found.push((index, part));
            }
        }
    }
    // All small folders are worth a look. A few of very many are not.
    if !queue.is_empty() {
        chosen.truncate(large_rows + scale.rows / 4);
    }

    let mut parts: Vec<_> = found.iter().map(|_| None::<Part>).collect();
    for &index in &chosen {
        parts[index] = Some(found[index].1.to_part());
    }
    // A candidate comes after its parent, so each part is complete when it moves there.
    for (index, (parent, _)) in found.iter().enumerate().skip(1).rev() {
        match (parts[index].take(), &mut parts[*parent]) {
            (Some(part), Some(parent)) => parent.parts.push(part.sorted()),
            (None, Some(parent)) => parent.has_more = true,
            (_, None) => {}
        }
    }
    parts.swap_remove(0).unwrap_or_default().sorted()
}

/// What is large depends on the whole, and on the number of rows.
struct Scale {
    total: u64,
    rows: usize,
}

impl Scale {
    /// With 20 rows, half a percent.
    fn is_large(&self, bytes: u64) -> bool {
        bytes.saturating_mul(10).saturating_mul(self.rows as u64) >= self.total
    }

    fn find_parts<'a>(&self, parent: &Candidate<'a>) -> Vec<Candidate<'a>> {
        let (mut name, mut parts) = (parent.name.clone(), Vec::new());
        self.visit(parent, parent.node, &mut name, parent.length, &mut parts);
        // Binary keys have slashes by chance.
        parts.retain(|part| {
            self.is_large(part.bytes())
                || (parent.kind == Kind::Folder && is_text(&part.name[parent.length..]))
        });
        parts
    }

    /// Adds the parts of `parent` that are in `node`. `name` is the node's prefix, and its edge begins at `start`.
    fn visit<'a>(
        &self,
        parent: &Candidate<'_>,
        node: &'a Node,
        name: &mut Vec<u8>,
        start: usize,
        parts: &mut Vec<Candidate<'a>>,
    ) {
        let to_candidate = |name: &[u8], length, kind| Candidate {
            node,
            name: name.to_vec(),
            length,
            kind,
            depth: parent.depth + 1,
        };
        // Only the first level needs a row at any price: below it, the parent's row accounts for the keys.
        let is_allowed = |prefix: &[u8]| parent.depth == 0 || !parent.adds_zero_byte(prefix);
        let first = parts.len();
        let folder_end = keys::folders(name, parent.length).next().map(<[u8]>::len);
        match folder_end {
            // A prefix that ends before the zero byte has the same keys.
            Some(end) if name[start + 1..end].contains(&0) => {}
            Some(end) => {
                if is_allowed(&name[..end]) {
                    parts.push(to_candidate(name, end, Kind::Folder));
                }
                return;
            }
            None => {
                let end = name.len();
                for child in &node.children {
                    name.extend_from_slice(&child.edge);
                    self.visit(parent, child, name, end, parts);
                    name.truncate(end);
                }
            }
        }

        if self.is_large(node.size.bytes())
            && let Some((length, kind)) = cut(node, name, parent.length, start)
            && is_allowed(&name[..length])
            && self.deserves_row(parent, kind, node.size)
        {
            let candidate = to_candidate(name, length, kind);
            if !self.is_explained(parent, &candidate, &parts[first..]) {
                parts.truncate(first);
                parts.push(candidate);
            }
        }
    }

    fn deserves_row(&self, parent: &Candidate<'_>, kind: Kind, size: Size) -> bool {
        let bytes = size.bytes();
        let stands_out = match kind {
            Kind::Folder | Kind::Separated | Kind::Name => true,
            // The 16 first digits of hashes have a row each, but not the 256 first bytes.
            _ if parent.depth == 0 => self.is_large(bytes / 2),
            Kind::Letter => bytes >= parent.bytes() / 8,
            Kind::Key => bytes >= parent.bytes() / 4,
            Kind::Fragment => false,
        };
        let repeats_parent = parent.depth > 0 && size == parent.node.size;
        stands_out && !repeats_parent && self.is_large(parent.rank_of(kind, bytes))
    }

    /// Whether better rows than `outer`, and no more than can be shown, have nearly all of its bytes.
    fn is_explained(
        &self,
        parent: &Candidate<'_>,
        outer: &Candidate<'_>,
        inner: &[Candidate<'_>],
    ) -> bool {
        let is_better = |part: &&Candidate<'_>| match (part.kind, outer.kind) {
            (_, Kind::Fragment) if outer.node.size == parent.node.size => true,
            _ if parent.adds_zero_byte(part.prefix()) && !parent.adds_zero_byte(outer.prefix()) => {
                false
            }
            (Kind::Folder, _) => true,
            (_, Kind::Separated) | (Kind::Letter | Kind::Fragment, _) => false,
            (Kind::Separated | Kind::Name, _) => true,
            (Kind::Key, _) => part.bytes() >= outer.bytes() / 4,
        };
        let better = inner.iter().filter(is_better).map(Candidate::bytes);
        let mut sizes: Vec<_> = better.collect();
        sizes.sort_unstable();
        let rest = outer.bytes() - sizes.iter().rev().take(self.rows).sum::<u64>();
        rest <= outer.bytes() / 10 || (rest < outer.bytes() / 2 && !self.is_large(rest))
    }
}

/// The last character may be incomplete.
fn is_text(bytes: &[u8]) -> bool {
    let error = str::from_utf8(bytes).err();
    error.is_none_or(|error| error.error_len().is_none()) && !bytes.iter().any(u8::is_ascii_control)
}

/// The length and the kind of the most readable prefix that ends on the edge of `node`, which begins at `start`. All such
/// prefixes have the same keys. `skip` is the length of the parent row.
fn cut(node: &Node, name: &[u8], skip: usize, start: usize) -> Option<(usize, Kind)> {
    let zero_byte = (start + 1..name.len()).find(|&index| name[index] == 0);
    let mut end = zero_byte.unwrap_or(name.len());
    let is_continuation = |child: &Node| child.edge[0] & 0xc0 == 0x80;
    // Text branches inside of a character, but no row ends there.
    if let Err(error) = str::from_utf8(name)
        && error.error_len().is_none()
        && node.children.iter().all(is_continuation)
        && (error.valid_up_to() > start || !node.is_key())
    {
        end = end.min(error.valid_up_to());
    }
    if end <= start {
        return None;
    }
    if node.is_key() {
        return Some((end, Kind::Key));
    }

    let (mut offset, mut letters, mut after_letter, mut after_separator) = (skip, 0, None, None);
    for chunk in name[skip..end].utf8_chunks() {
        let mut follows_text = false;
        for c in chunk.valid().chars() {
            offset += c.len_utf8();
            let is_visible = !c.is_control() && !c.is_whitespace();
            follows_text = c.is_alphanumeric() || (follows_text && is_visible);
            if offset > start && c.is_alphabetic() {
                letters += 1;
                after_letter = Some(offset);
            } else if offset > start && follows_text && !c.is_alphanumeric() {
                after_separator = Some(offset);
            }
        }
        offset += chunk.invalid().len();
    }
    Some(match (after_separator, after_letter) {
        (Some(length), _) => (length, Kind::Separated),
        (_, Some(length)) if letters >= NAME_LETTERS => (length, Kind::Name),
        (_, Some(length)) => (length, Kind::Letter),
        _ => (end, Kind::Fragment),
    })
}
