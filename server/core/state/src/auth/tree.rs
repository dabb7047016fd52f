//! The shape of etcd's interval tree. It determines what a reversed range (one that ends before it begins) may access.
//! Cairn and etcd members must decide alike, even on such senseless requests.

use bytes::Bytes;

use super::permissions::End;

/// No node.
const NONE: usize = usize::MAX;
const LEFT: usize = 0;
const RIGHT: usize = 1;

/// A red-black tree of ranges, in the order of their begins, then of their ends.
pub(super) struct Tree<'a> {
    nodes: Vec<Node<'a>>,
    root: usize,
}

struct Node<'a> {
    begin: &'a [u8],
    end: End<'a>,
    /// The greatest end in the subtree.
    max_end: End<'a>,
    children: [usize; 2],
    parent: usize,
    red: bool,
}

impl<'a> Tree<'a> {
    /// Inserts the ranges one by one, with the textbook algorithm. Their order determines the shape.
    pub fn of(ranges: &'a [(Bytes, Option<Bytes>)]) -> Self {
        let mut tree = Self {
            nodes: Vec::with_capacity(ranges.len()),
            root: NONE,
        };
        for (begin, end) in ranges {
            tree.insert(begin, End::of(end.as_ref()));
        }
        tree.compute_max_end(tree.root);
        tree
    }

    fn insert(&mut self, begin: &'a [u8], end: End<'a>) {
        let new = self.nodes.len();
        let mut parent = NONE;
        let mut id = self.root;
        let mut side = LEFT;
        while let Some(node) = self.nodes.get(id) {
            parent = id;
            side = usize::from((begin, end) >= (node.begin, node.end));
            id = node.children[side];
        }
        self.nodes.push(Node {
            begin,
            end,
            max_end: end,
            children: [NONE; 2],
            parent,
            red: true,
        });
        match parent {
            NONE => self.root = new,
            parent => self.nodes[parent].children[side] = new,
        }
        self.recolour(new);
    }

    fn is_red(&self, id: usize) -> bool {
        self.nodes.get(id).is_some_and(|node| node.red)
    }

    fn recolour(&mut self, mut id: usize) {
        while self.is_red(self.nodes[id].parent) {
            let parent = self.nodes[id].parent;
            // A red node is never the root.
            let grandparent = self.nodes[parent].parent;
            let side = usize::from(self.nodes[grandparent].children[RIGHT] == parent);
            let uncle = self.nodes[grandparent].children[1 - side];
            if self.is_red(uncle) {
                self.nodes[parent].red = false;
                self.nodes[uncle].red = false;
                self.nodes[grandparent].red = true;
                id = grandparent;
                continue;
            }
            if self.nodes[parent].children[1 - side] == id {
                id = parent;
                self.rotate(id, side);
            }
            let parent = self.nodes[id].parent;
            self.nodes[parent].red = false;
            self.nodes[grandparent].red = true;
            self.rotate(grandparent, 1 - side);
        }
        let root = self.root;
        self.nodes[root].red = false;
    }

    /// Moves a node down to `side`; its other child takes its place.
    fn rotate(&mut self, id: usize, side: usize) {
        let child = self.nodes[id].children[1 - side];
        let grandchild = self.nodes[child].children[side];
        let parent = self.nodes[id].parent;
        self.nodes[id].children[1 - side] = grandchild;
        if grandchild != NONE {
            self.nodes[grandchild].parent = id;
        }
        self.nodes[child].parent = parent;
        match parent {
            NONE => self.root = child,
            parent => {
                let parent_side = usize::from(self.nodes[parent].children[RIGHT] == id);
                self.nodes[parent].children[parent_side] = child;
            }
        }
        self.nodes[child].children[side] = id;
        self.nodes[id].parent = child;
    }

    /// The depth is bounded by the tree's balance.
    fn compute_max_end(&mut self, id: usize) -> Option<End<'a>> {
        let node = self.nodes.get(id)?;
        let (end, [left, right]) = (node.end, node.children);
        let children_end = self.compute_max_end(left).max(self.compute_max_end(right));
        let max_end = children_end.map_or(end, |children_end| children_end.max(end));
        self.nodes[id].max_end = max_end;
        Some(max_end)
    }

    /// Whether a search for the reversed range `[key, end)` reaches a range that holds `key`.
    pub fn search_finds(&self, key: &[u8], end: End<'_>) -> bool {
        self.walk(self.root, key, end)
    }

    fn walk(&self, id: usize, key: &[u8], end: End<'_>) -> bool {
        let Some(node) = self.nodes.get(id) else {
            return false;
        };
        let [left, right] = node.children;
        let begin = End::Before(node.begin);
        if key < node.begin {
            self.walk(left, key, end)
        } else if End::Before(key) < node.end {
            true
        } else if node.max_end <= End::Before(key) || begin >= end {
            // A search for a well-ordered range would find nothing in this subtree.
            false
        } else {
            self.walk(left, key, end) || self.walk(right, key, end)
        }
    }
}
