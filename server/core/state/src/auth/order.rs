//! Sorts permissions exactly as Go's `sort.Sort` does. That sort is not stable, and etcd stores its result. A grant
//! compares only the first of several permissions with the same key, so members that sorted differently would grant
//! different permissions.
//!
//! The algorithm is pattern-defeating quicksort with Go's constants, which determine the result.

use proto::authpb::Permission;

/// Slices up to this length are sorted by insertion.
const MAX_INSERTION_LEN: usize = 12;
/// From this length on, misplaced elements are shifted, and pivots are medians of medians.
const MIN_LONG_RANGE_LEN: usize = 50;
/// Maximum number of misplaced elements that are shifted.
const MAX_SHIFTS: usize = 5;
/// The number of swaps in `choose_pivot` when all nine candidates are in descending order: 3 in each of 4 medians.
const MAX_PIVOT_SWAPS: usize = 12;

/// Sorts permissions by their keys as Go does.
pub(super) fn sort(permissions: &mut [Permission]) {
    let bad_pivot_limit = usize::BITS - permissions.len().leading_zeros();
    Sort { items: permissions }.quicksort(0, bad_pivot_limit);
}

/// The list being sorted. The methods work on a range `from..to` of it. The element before `from`, if there is one, is
/// no greater than any element in that range.
struct Sort<'a> {
    items: &'a mut [Permission],
}

impl Sort<'_> {
    fn is_less(&self, a: usize, b: usize) -> bool {
        self.items[a].key < self.items[b].key
    }

    /// Sorts the elements from `from` to the end. After `bad_pivot_limit` unbalanced partitions it uses heapsort.
    fn quicksort(&mut self, mut from: usize, mut bad_pivot_limit: u32) {
        let mut to = self.items.len();
        let mut was_balanced = true;
        let mut was_already_partitioned = true;
        loop {
            let length = to - from;
            if length <= MAX_INSERTION_LEN {
                return self.insertion_sort(from, to);
            }
            if bad_pivot_limit == 0 {
                return self.heapsort(from, to);
            }

            if !was_balanced {
                self.break_patterns(from, length);
                bad_pivot_limit -= 1;
            }

            let (mut pivot, swaps) = self.choose_pivot(from, length);
            // The range seems to be descending, so it is reversed, and the pivot's index with it.
            if swaps == MAX_PIVOT_SWAPS {
                self.items[from..to].reverse();
                pivot = (to - 1) - (pivot - from);
            }
            let seems_ascending = swaps == 0 || swaps == MAX_PIVOT_SWAPS;
            if was_balanced
                && was_already_partitioned
                && seems_ascending
                && self.sort_if_nearly_sorted(from, to)
            {
                return;
            }

            // If the pivot equals the element before the range, it is the minimum: skip all elements equal to it.
            if from > 0 && !self.is_less(from - 1, pivot) {
                from = self.partition_equal(from, to, pivot);
                continue;
            }

            let pivot_position;
            (pivot_position, was_already_partitioned) = self.partition(from, to, pivot);
            let left_len = pivot_position - from;
            let right_len = to - pivot_position;
            // Go counts a partition as balanced if each side has at least an eighth of the elements.
            was_balanced = left_len.min(right_len) >= length / 8;
            // Recurse into the shorter side, with the slice cut off at that side's end. The loop continues with the
            // other.
            if left_len < right_len {
                Sort {
                    items: &mut self.items[..pivot_position],
                }
                .quicksort(from, bad_pivot_limit);
                from = pivot_position + 1;
            } else {
                Sort {
                    items: &mut self.items[..to],
                }
                .quicksort(pivot_position + 1, bad_pivot_limit);
                to = pivot_position;
            }
        }
    }

    fn insertion_sort(&mut self, from: usize, to: usize) {
        for index in from + 1..to {
            self.move_left(from, index);
        }
    }

    /// Moves an element to the left, past all that are greater.
    fn move_left(&mut self, from: usize, mut index: usize) {
        while index > from && self.is_less(index, index - 1) {
            self.items.swap(index, index - 1);
            index -= 1;
        }
    }

    fn heapsort(&mut self, from: usize, to: usize) {
        let length = to - from;
        for index in (0..=(length - 1) / 2).rev() {
            self.sift_down(from, index, length);
        }
        for end in (0..length).rev() {
            self.items.swap(from, from + end);
            self.sift_down(from, 0, end);
        }
    }

    /// Restores the max-heap below `root`. The heap begins at `from`; `root` and `end` are relative to it.
    fn sift_down(&mut self, from: usize, mut root: usize, end: usize) {
        loop {
            let mut child = 2 * root + 1;
            if child >= end {
                return;
            }
            if child + 1 < end && self.is_less(from + child, from + child + 1) {
                child += 1;
            }
            if !self.is_less(from + root, from + child) {
                return;
            }
            self.items.swap(from + root, from + child);
            root = child;
        }
    }

    /// Swaps the three middle elements with pseudo-random ones, so that a pattern cannot cause bad pivots forever. The
    /// arithmetic must be exactly Go's.
    fn break_patterns(&mut self, from: usize, length: usize) {
        let mut random = length as u64;
        // The next power of two above `length`.
        let modulus = 1_usize << (usize::BITS - length.leading_zeros());
        let middle = length / 4 * 2;
        for index in middle - 1..=middle + 1 {
            // Go's xorshift generator, seeded with the length.
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let mut other = random as usize & (modulus - 1);
            if other >= length {
                other -= length;
            }
            self.items.swap(from + index, from + other);
        }
    }

    /// Returns the index of a pivot, and how many comparisons of its candidates were out of order. None suggests an
    /// ascending range, and all a descending one.
    fn choose_pivot(&self, from: usize, length: usize) -> (usize, usize) {
        let mut swaps = 0;
        let mut candidates = [1, 2, 3].map(|quarter| from + length / 4 * quarter);
        if length >= MIN_LONG_RANGE_LEN {
            candidates =
                candidates.map(|index| self.median([index - 1, index, index + 1], &mut swaps));
        }
        (self.median(candidates, &mut swaps), swaps)
    }

    /// The index of the median of three elements. Adds the comparisons that were out of order to `swaps`.
    fn median(&self, [mut a, mut b, mut c]: [usize; 3], swaps: &mut usize) -> usize {
        let mut order = |a: &mut usize, b: &mut usize| {
            if self.is_less(*b, *a) {
                *swaps += 1;
                std::mem::swap(a, b);
            }
        };
        order(&mut a, &mut b);
        order(&mut b, &mut c);
        order(&mut a, &mut b);
        b
    }

    /// Tries to sort the range by shifting a few misplaced elements, and returns whether it is sorted afterwards.
    /// In a short range nothing is shifted.
    fn sort_if_nearly_sorted(&mut self, from: usize, to: usize) -> bool {
        let mut index = from + 1;
        for _ in 0..MAX_SHIFTS {
            while index < to && !self.is_less(index, index - 1) {
                index += 1;
            }
            if index == to {
                return true;
            }
            if to - from < MIN_LONG_RANGE_LEN {
                return false;
            }
            // Swap the misordered pair, then shift the smaller element to the left and the greater one to the right.
            self.items.swap(index, index - 1);
            if index - from >= 2 {
                // Like Go, this is bounded by 0 and not by `from`.
                self.move_left(0, index - 1);
            }
            let mut next = index + 1;
            while next < to && self.is_less(next, next - 1) {
                self.items.swap(next, next - 1);
                next += 1;
            }
        }
        false
    }

    /// Moves the elements less than the pivot in front of it. Returns the pivot's position, and whether they already
    /// were in front.
    fn partition(&mut self, from: usize, to: usize, pivot: usize) -> (usize, bool) {
        // The pivot stays at `from` until the end.
        self.items.swap(from, pivot);
        let mut left = from + 1;
        let mut right = to - 1;
        let mut swapped = false;
        loop {
            while left <= right && self.is_less(left, from) {
                left += 1;
            }
            while left <= right && !self.is_less(right, from) {
                right -= 1;
            }
            if left > right {
                self.items.swap(right, from);
                return (right, !swapped);
            }
            self.items.swap(left, right);
            swapped = true;
            left += 1;
            right -= 1;
        }
    }

    /// Moves the elements equal to the pivot to the front; none may be less. Returns where the greater ones begin.
    fn partition_equal(&mut self, from: usize, to: usize, pivot: usize) -> usize {
        self.items.swap(from, pivot);
        let mut left = from + 1;
        let mut right = to - 1;
        loop {
            while left <= right && !self.is_less(from, left) {
                left += 1;
            }
            while left <= right && self.is_less(from, right) {
                right -= 1;
            }
            if left > right {
                return left;
            }
            self.items.swap(left, right);
            left += 1;
            right -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Permissions with these keys. Each stores its original position in `range_end`, to distinguish equal keys.
    fn permissions(keys: impl Iterator<Item = u8>) -> Vec<Permission> {
        let permission = |(position, key): (usize, u8)| Permission {
            perm_type: 0,
            key: vec![key].into(),
            range_end: (position as u32).to_be_bytes().to_vec().into(),
        };
        keys.enumerate().map(permission).collect()
    }

    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x100_0000_01b3;

    /// An FNV-1a hash over the orders in which [`sort`] leaves many lists.
    struct Digest {
        hash: u64,
    }

    impl Digest {
        fn sort_and_hash(&mut self, mut permissions: Vec<Permission>) {
            sort(&mut permissions);
            assert!(permissions.is_sorted_by(|a, b| a.key <= b.key));
            for byte in permissions
                .iter()
                .flat_map(|permission| &permission.range_end)
            {
                self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
            }
        }
    }

    #[test]
    fn equal_keys_are_ordered_as_by_go() {
        let mut digest = Digest {
            hash: FNV_OFFSET_BASIS,
        };
        // Lists of many lengths, with keys from a linear congruential generator.
        let mut random = 1_u64;
        for length in (0..80).chain([200, 1000]) {
            for distinct_keys in [1, 2, 7, 200] {
                let keys = (0..length).map(|_| {
                    random = random.wrapping_mul(6_364_136_223_846_793_005);
                    random = random.wrapping_add(1);
                    ((random >> 33) % distinct_keys) as u8
                });
                digest.sort_and_hash(permissions(keys));
            }
        }
        // The digest that Go 1.26 computes for the same lists.
        assert_eq!(digest.hash, 0x0ab8_cef4_b118_c0a1);

        // Sorted lists with one key appended, as after granting a permission. Each key occurs about four times.
        for length in 1..70 {
            for appended in 0..length {
                let keys = (0..length - 1).chain([appended]);
                digest.sort_and_hash(permissions(keys.map(|key| (key / 4) as u8)));
            }
        }
        assert_eq!(digest.hash, 0x3144_ca33_ca64_7334);
    }

    #[test]
    fn sort_is_stable_only_for_some_lengths() {
        // Sorts the keys 0, 0, 0, 0, 1, 1, 1, 1, 2, … with a final 1. Returns the original positions of the entries
        // with `key`, in their new order. They ascend if the sort was stable.
        let original_positions = |length: usize, key: u8| {
            let keys = (0..length - 1).map(|index| (index / 4) as u8).chain([1]);
            let mut sorted = permissions(keys);
            sort(&mut sorted);
            let with_key = sorted
                .iter()
                .filter(|permission| permission.key[..] == [key]);
            with_key
                // The last byte of `range_end` holds the original position.
                .map(|permission| permission.range_end[3])
                .collect::<Vec<u8>>()
        };
        // 12 elements are sorted by insertion, and 60 by shifting. 20 are partitioned, which reorders equal keys.
        assert_eq!(original_positions(12, 1), [4, 5, 6, 7, 11]);
        assert_eq!(original_positions(60, 1), [4, 5, 6, 7, 59]);
        assert_eq!(original_positions(20, 2), [10, 9, 11, 8]);
    }
}
