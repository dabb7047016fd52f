//! Adds up sizes at each point where keys branch: a radix tree in bounded memory.

use proto::keys;

use super::Size;

/// Keys that differ only after this many bytes count as one name. That bounds the size of a node and each recursion.
const MAX_NAME_BYTES: usize = 512;
/// The memory of a node besides its edge, with the spare capacity of its parent's list.
const NODE_OVERHEAD: usize = 160;
/// A node with folders below it is kept like one that is this many times larger. A folder with few keys, such as
/// Kubernetes' leases, can have most of the history, which is read last.
const FOLDER_WEIGHT: u64 = 1024;

/// All keys with one prefix: the edges from the root to this node.
#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    /// The bytes that all these keys have after the prefix of the parent.
    pub edge: Box<[u8]>,
    pub size: Size,
    /// In the order of their first bytes, which differ.
    pub children: Vec<Node>,
    /// Whether `size` is a lower bound, because the node was created below a collapsed one.
    pub is_partial: bool,
    /// Whether earlier children were dropped to save memory.
    pub is_collapsed: bool,
    has_folders: bool,
}

impl Node {
    /// Whether the node has one key, with its history.
    pub fn is_key(&self) -> bool {
        self.children.is_empty() && !self.is_collapsed && self.size.keys <= 1
    }

    /// The node of the keys that continue with `path`, and the rest of its edge after that.
    pub fn find(&self, mut path: &[u8]) -> Option<(&Self, &[u8])> {
        let mut node = self;
        while let Some(&byte) = path.first() {
            node = &node.children[node.position(byte).ok()?];
            if let Some(rest) = node.edge.strip_prefix(path) {
                return Some((node, rest));
            }
            path = path.strip_prefix(&node.edge[..])?;
        }
        Some((node, &[]))
    }

    /// The bytes of the largest node of this subtree that has lost its children.
    pub fn largest_collapsed(&self) -> u64 {
        if self.is_collapsed {
            return self.size.bytes();
        }
        let children = self.children.iter().map(Self::largest_collapsed);
        children.max().unwrap_or(0)
    }

    pub fn clear_history(&mut self) {
        self.size.history_bytes = 0;
        self.children.retain(|child| child.size.keys > 0);
        self.children.iter_mut().for_each(Self::clear_history);
    }

    fn position(&self, byte: u8) -> Result<usize, usize> {
        // Live keys come in order, so they belong to the last child or after it.
        match self.children.last().map(|last| last.edge[0]) {
            Some(last) if last == byte => Ok(self.children.len() - 1),
            Some(last) if last < byte => Err(self.children.len()),
            _ => (self.children).binary_search_by_key(&byte, |child| child.edge[0]),
        }
    }

    /// Ends the edge after `length` bytes, and moves the rest of the node into a child.
    fn split(&mut self, length: usize) {
        let lower = Self {
            edge: self.edge[length..].into(),
            children: std::mem::take(&mut self.children),
            ..*self
        };
        self.edge = self.edge[..length].into();
        self.is_collapsed = false;
        self.children.push(lower);
    }

    /// No node has more weight than its parent.
    fn weight(&self) -> u64 {
        let factor = if self.has_folders { FOLDER_WEIGHT } else { 1 };
        self.size.bytes().saturating_mul(factor)
    }

    /// For each node below this one, the weight of its parent.
    fn list_weights(&self, weights: &mut Vec<u64>) {
        for child in &self.children {
            weights.push(self.weight());
            child.list_weights(weights);
        }
    }

    /// Drops the children of all nodes up to `weight`, except along `kept_path`. Returns the memory that is left.
    fn collapse(&mut self, weight: u64, kept_path: Option<&[u8]>) -> usize {
        let kept_path = kept_path.and_then(|path| path.strip_prefix(&self.edge[..]));
        if kept_path.is_none() && self.weight() <= weight && !self.children.is_empty() {
            self.children = Vec::new();
            self.is_collapsed = true;
        }
        let children = (self.children.iter_mut()).map(|child| child.collapse(weight, kept_path));
        NODE_OVERHEAD + self.edge.len() + children.sum::<usize>()
    }
}

/// The tree while a scan fills it.
pub(super) struct Tally {
    pub root: Node,
    /// The length of the prefix that all keys have.
    skip: usize,
    bytes: usize,
    max_bytes: usize,
}

impl Tally {
    pub fn new(skip: usize, max_bytes: usize) -> Self {
        Self {
            root: Node::default(),
            skip,
            bytes: 0,
            max_bytes,
        }
    }

    pub fn add(&mut self, key: &[u8], size: Size) {
        let path = &key[self.skip..key.len().min(self.skip + MAX_NAME_BYTES)];
        let after_folders = path.len() - keys::folders(path, 0).last().map_or(0, <[u8]>::len);
        let (mut node, mut rest) = (&mut self.root, path);
        loop {
            node.size += size;
            node.has_folders |= rest.len() > after_folders;
            let Some(&byte) = rest.first() else { break };
            let index = node.position(byte).unwrap_or_else(|index| {
                let leaf = Node {
                    edge: rest.into(),
                    is_partial: node.is_partial || node.is_collapsed,
                    ..Node::default()
                };
                node.children.insert(index, leaf);
                self.bytes += NODE_OVERHEAD + rest.len();
                index
            });
            node = &mut node.children[index];

            let shared = node.edge.iter().zip(rest).take_while(|(a, b)| a == b);
            let shared = shared.count();
            if shared < node.edge.len() {
                node.split(shared);
                self.bytes += NODE_OVERHEAD;
            }
            rest = &rest[shared..];
        }
        if self.bytes > self.max_bytes {
            self.shrink(path);
        }
    }

    /// While keys come in order, only the nodes along `current_path` get more of them. So no node becomes partial.
    fn shrink(&mut self, current_path: &[u8]) {
        let mut kept_path = Some(current_path);
        while self.bytes > self.max_bytes / 4 * 3 && !self.root.children.is_empty() {
            let mut weights = Vec::new();
            self.root.list_weights(&mut weights);
            let middle = weights.len() / 2;
            let (_, &mut median, _) = weights.select_nth_unstable(middle);
            let before = self.bytes;
            self.bytes = self.root.collapse(median, kept_path);
            if self.bytes >= before {
                kept_path = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(node: &Node) -> usize {
        let children: usize = node.children.iter().map(memory).sum();
        size_of::<Node>() * node.children.capacity() + node.edge.len() + children
    }

    #[test]
    fn memory_is_bounded_for_wide_deep_and_long_keys() {
        const MAX_BYTES: usize = 200_000;
        let shapes: [fn(u32) -> Vec<u8>; 3] = [
            |number| number.wrapping_mul(0x9e37_79b9).to_be_bytes().to_vec(),
            |number| [vec![0xff; number as usize / 20], vec![number as u8 % 20]].concat(),
            |number| [format!("{number}/").into_bytes(), vec![7; 5000]].concat(),
        ];
        for shape in shapes {
            let mut tally = Tally::new(0, MAX_BYTES);
            for number in 0..10_000 {
                let size = Size {
                    keys: 1,
                    live_bytes: 10,
                    history_bytes: 0,
                };
                tally.add(&shape(number), size);
                assert!(number % 50 != 0 || memory(&tally.root) < 2 * MAX_BYTES);
            }
            assert_eq!(tally.root.size.keys, 10_000);
        }
    }
}
