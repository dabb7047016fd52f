//! The order in which Go's `sort.Sort` leaves permissions with equal keys. That sort is not stable, etcd stores its
//! result, and a grant replaces the first permission with its key. Members that sorted differently would grant
//! different permissions.
//!
//! The algorithm is pattern-defeating quicksort with Go's constants, which determine the result.

use proto::authpb::Permission;

/// Slices up to this length are sorted by insertion.
const MAX_INSERTION_LEN: usize = 12;
/// From this length on, misplaced elements are shifted, and pivots are medians of medians.
const MIN_NINTHER_LEN: usize = 50;
/// Maximum number of misplaced elements that are shifted.
const MAX_SHIFTS: usize = 5;
/// The number of swaps when the pivot candidates are in descending order.
const ALL_SWAPPED: usize = 12;

/// Sorts permissions by their keys as Go does.
pub(super) fn sort(permissions: &mut [Permission]) {
    let limit = usize::BITS - permissions.len().leading_zeros();
    Sort(permissions).quicksort(0, limit);
}

/// A part of what is sorted. The element in front of it, if there is one, is no greater than any in it.
struct Sort<'a>(&'a mut [Permission]);

impl Sort<'_> {
    fn is_less(&self, a: usize, b: usize) -> bool {
        self.0[a].key < self.0[b].key
    }

    /// Sorts what begins at `from`.
    fn quicksort(&mut self, mut from: usize, mut limit: u32) {
        let mut to = self.0.len();
        let mut balanced = true;
        let mut partitioned = true;
        loop {
            let length = to - from;
            if length <= MAX_INSERTION_LEN {
                return self.insertion_sort(from, to);
            }
            if limit == 0 {
                return self.heapsort(from, to);
            }

            if !balanced {
                self.shuffle(from, length);
                limit -= 1;
            }

            let (mut pivot, swaps) = self.choose_pivot(from, length);
            if swaps == ALL_SWAPPED {
                self.0[from..to].reverse();
                pivot = (to - 1) - (pivot - from);
            }
            let rising = swaps == 0 || swaps == ALL_SWAPPED;
            if balanced && partitioned && rising && self.sort_if_nearly_sorted(from, to) {
                return;
            }

            if from > 0 && !self.is_less(from - 1, pivot) {
                from = self.partition_equal(from, to, pivot);
                continue;
            }

            let middle;
            (middle, partitioned) = self.partition(from, to, pivot);
            let left = middle - from;
            let right = to - middle;
            balanced = left.min(right) >= length / 8;
            if left < right {
                Sort(&mut self.0[..middle]).quicksort(from, limit);
                from = middle + 1;
            } else {
                Sort(&mut self.0[..to]).quicksort(middle + 1, limit);
                to = middle;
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
            self.0.swap(index, index - 1);
            index -= 1;
        }
    }

    fn heapsort(&mut self, from: usize, to: usize) {
        let length = to - from;
        for index in (0..=(length - 1) / 2).rev() {
            self.sift_down(from, index, length);
        }
        for end in (0..length).rev() {
            self.0.swap(from, from + end);
            self.sift_down(from, 0, end);
        }
    }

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
            self.0.swap(from + root, from + child);
            root = child;
        }
    }

    /// Swaps three in the middle with others, so that no pattern makes bad pivots for ever.
    fn shuffle(&mut self, from: usize, length: usize) {
        let mut random = length as u64;
        let modulus = 1_usize << (usize::BITS - length.leading_zeros());
        let middle = length / 4 * 2;
        for index in middle - 1..=middle + 1 {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            let mut other = random as usize & (modulus - 1);
            if other >= length {
                other -= length;
            }
            self.0.swap(from + index, from + other);
        }
    }

    /// A pivot, and how many of those looked at were out of order.
    fn choose_pivot(&self, from: usize, length: usize) -> (usize, usize) {
        let mut swaps = 0;
        let mut candidates = [1, 2, 3].map(|quarter| from + length / 4 * quarter);
        if length >= MIN_NINTHER_LEN {
            candidates =
                candidates.map(|index| self.median([index - 1, index, index + 1], &mut swaps));
        }
        (self.median(candidates, &mut swaps), swaps)
    }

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

    /// Tries whether it is nearly sorted, and sorts it then. A short one must be sorted already.
    fn sort_if_nearly_sorted(&mut self, from: usize, to: usize) -> bool {
        let mut index = from + 1;
        for _ in 0..MAX_SHIFTS {
            while index < to && !self.is_less(index, index - 1) {
                index += 1;
            }
            if index == to {
                return true;
            }
            if to - from < MIN_NINTHER_LEN {
                return false;
            }
            self.0.swap(index, index - 1);
            if index - from >= 2 {
                self.move_left(0, index - 1);
            }
            let mut next = index + 1;
            while next < to && self.is_less(next, next - 1) {
                self.0.swap(next, next - 1);
                next += 1;
            }
        }
        false
    }

    /// Moves the elements less than the pivot in front of it. Returns the pivot's position, and whether they already
    /// were in front.
    fn partition(&mut self, from: usize, to: usize, pivot: usize) -> (usize, bool) {
        self.0.swap(from, pivot);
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
                self.0.swap(right, from);
                return (right, !swapped);
            }
            self.0.swap(left, right);
            swapped = true;
            left += 1;
            right -= 1;
        }
    }

    /// Puts what equals the pivot in front, when nothing is less. Returns where the rest begins.
    fn partition_equal(&mut self, from: usize, to: usize, pivot: usize) -> usize {
        self.0.swap(from, pivot);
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
            self.0.swap(left, right);
            left += 1;
            right -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Permissions with these keys, each with its place as its range end.
    fn permissions(keys: impl Iterator<Item = u8>) -> Vec<Permission> {
        let permission = |(place, key): (usize, u8)| Permission {
            perm_type: 0,
            key: vec![key].into(),
            range_end: (place as u32).to_be_bytes().to_vec().into(),
        };
        keys.enumerate().map(permission).collect()
    }

    /// An FNV-1a hash of what [`sort`] leaves of many lists.
    struct Digest(u64);

    impl Digest {
        fn add(&mut self, mut permissions: Vec<Permission>) {
            sort(&mut permissions);
            assert!(permissions.is_sorted_by(|a, b| a.key <= b.key));
            for byte in permissions.iter().flat_map(|found| &found.range_end) {
                self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
            }
        }
    }

    #[test]
    fn equal_keys_are_ordered_as_by_go() {
        let mut digest = Digest(0xcbf2_9ce4_8422_2325);
        let mut random = 1_u64;
        for length in (0..80).chain([200, 1000]) {
            for kinds in [1, 2, 7, 200] {
                let keys = (0..length).map(|_| {
                    random = random.wrapping_mul(6_364_136_223_846_793_005);
                    random = random.wrapping_add(1);
                    ((random >> 33) % kinds) as u8
                });
                digest.add(permissions(keys));
            }
        }
        // What Go 1.26 says of the same lists.
        assert_eq!(digest.0, 0x0ab8_cef4_b118_c0a1);
        // Sorted, with one more at the end, as a grant makes it.
        for length in 1..70 {
            for new in 0..length {
                let keys = (0..length - 1).chain([new]);
                digest.add(permissions(keys.map(|key| (key / 4) as u8)));
            }
        }
        assert_eq!(digest.0, 0x3144_ca33_ca64_7334);
    }

    #[test]
    fn sort_is_stable_only_for_some_lengths() {
        let original_positions = |length: usize, key: u8| {
            let keys = (0..length - 1).map(|index| (index / 4) as u8).chain([1]);
            let mut sorted = permissions(keys);
            sort(&mut sorted);
            let with_key = sorted.iter().filter(|found| found.key[..] == [key]);
            with_key
                .map(|found| found.range_end[3])
                .collect::<Vec<u8>>()
        };
        assert_eq!(original_positions(12, 1), [4, 5, 6, 7, 11]);
        assert_eq!(original_positions(60, 1), [4, 5, 6, 7, 59]);
        assert_eq!(original_positions(20, 2), [10, 9, 11, 8]);
    }
}
