//! A copy of etcd's interval tree. For a reversed range (one that ends before it begins), etcd's search misses some
//! nodes, depending on the tree's shape. Cairn and etcd members must decide alike, even on such senseless requests.

use bytes::Bytes;

use super::permissions::End;

/// The index that stands for a missing node. It is out of bounds, so `nodes.get` returns `None` for it.
const NONE: usize = usize::MAX;
/// Indexes into `Node::children`. `1 - side` is the opposite side.
const LEFT: usize = 0;
const RIGHT: usize = 1;

/// A red-black tree of key ranges, ordered by first key, then by end. Nodes refer to each other by index in `nodes`.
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
        let new_id = self.nodes.len();
        let mut parent = NONE;
        let mut id = self.root;
        let mut side = LEFT;
        // Descend until `id` is `NONE`, which is out of bounds.
        while let Some(node) = self.nodes.get(id) {
            parent = id;
            let sorts_before_node = (begin, end) < (node.begin, node.end);
            side = if sorts_before_node { LEFT } else { RIGHT };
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
            NONE => self.root = new_id,
            parent => self.nodes[parent].children[side] = new_id,
        }
        self.rebalance(new_id);
    }

    fn is_red(&self, id: usize) -> bool {
        self.nodes.get(id).is_some_and(|node| node.red)
    }

    /// Restores the red-black invariants after the red node `id` was inserted.
    fn rebalance(&mut self, mut id: usize) {
        while self.is_red(self.nodes[id].parent) {
            let parent = self.nodes[id].parent;
            // A red node is never the root.
            let grandparent = self.nodes[parent].parent;
            let side = self.side_of(grandparent, parent);
            let uncle = self.nodes[grandparent].children[1 - side];
            // With a red uncle, recolouring moves the conflict two levels up.
            if self.is_red(uncle) {
                self.nodes[parent].red = false;
                self.nodes[uncle].red = false;
                self.nodes[grandparent].red = true;
                id = grandparent;
                continue;
            }
            // With a black uncle, rotations end the conflict. An inner grandchild is first rotated to the outside.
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

    /// Whether `child` is the `LEFT` or the `RIGHT` child of `parent`.
    fn side_of(&self, parent: usize, child: usize) -> usize {
        if self.nodes[parent].children[RIGHT] == child {
            RIGHT
        } else {
            LEFT
        }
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
                let parent_side = self.side_of(parent, id);
                self.nodes[parent].children[parent_side] = child;
            }
        }
        self.nodes[child].children[side] = id;
        self.nodes[id].parent = child;
    }

    /// Sets `max_end` in the subtree of `id`, and returns it. The tree is balanced, so the recursion is shallow.
    fn compute_max_end(&mut self, id: usize) -> Option<End<'a>> {
        let node = self.nodes.get(id)?;
        let (end, [left, right]) = (node.end, node.children);
        let children_end = self.compute_max_end(left).max(self.compute_max_end(right));
        let max_end = children_end.map_or(end, |children_end| children_end.max(end));
        self.nodes[id].max_end = max_end;
        Some(max_end)
    }

    /// Whether etcd's search for `[key, end)` reaches a permitted range that holds `key`. It is used if `end` is not
    /// after `key`.
    pub fn search_reaches_key(&self, key: &[u8], end: End<'_>) -> bool {
        self.search_subtree(self.root, key, end)
    }

    fn search_subtree(&self, id: usize, key: &[u8], end: End<'_>) -> bool {
        let Some(node) = self.nodes.get(id) else {
            return false;
        };
        let [left, right] = node.children;
        let begin = End::Before(node.begin);
        if key < node.begin {
            self.search_subtree(left, key, end)
        } else if End::Before(key) < node.end {
            true
        } else if node.max_end <= End::Before(key) || begin >= end {
            // etcd skips this subtree, because none of its ranges seems to overlap the requested one.
            false
        } else {
            self.search_subtree(left, key, end) || self.search_subtree(right, key, end)
        }
    }
}
