//! The allocator of the process: jemalloc, with samples of what is allocated where somebody may ask for
//! heap profiles. What RocksDB allocates goes past it.
//!
//! Without samples an allocation, and a free, looks at one variable more. jemalloc can take some itself,
//! and costs more when it only could: server/README.md says how much.
//!
//! A sampled block begins at a page, so only what does is looked up when it is freed.

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    ptr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use rustc_hash::{FxBuildHasher, FxHashMap};
use tikv_jemallocator::Jemalloc;

/// Bytes between two samples, about, as in Go.
pub(super) const RATE: usize = 512 << 10;
/// Where samples begin.
const PAGE: usize = 4096;
/// Calls of a stack that are kept, the innermost ones.
const DEPTH: usize = 64;
/// Stacks that are told apart; all others count as one without calls.
const MAX_STACKS: usize = 20_000;

static IS_ON: AtomicBool = AtomicBool::new(false);
/// A lock of the standard library, which is one word: `parking_lot` allocates while it holds what any
/// thread needs to wait.
static SAMPLES: Mutex<Samples> = Mutex::new(Samples {
    stacks: FxHashMap::with_hasher(FxBuildHasher),
    blocks: FxHashMap::with_hasher(FxBuildHasher),
});

thread_local! {
    /// Bytes that this thread allocates before its next sample; 0 when that was not drawn yet.
    static LEFT: Cell<usize> = const { Cell::new(0) };
    /// Whether this thread works on samples: what it allocates meanwhile is none, nor what it frees.
    static IS_BUSY: Cell<bool> = const { Cell::new(false) };
}

/// Begins to take samples. What was allocated before is in no profile.
pub(crate) fn begin() {
    IS_ON.store(true, Relaxed);
}

/// Return addresses, from the leaf on.
type Stack = Arc<[usize]>;

/// How many blocks were sampled, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sum {
    pub count: usize,
    pub bytes: usize,
}

impl Sum {
    fn add(&mut self, bytes: usize) {
        self.count += 1;
        self.bytes += bytes;
    }
}

/// The samples of one stack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sums {
    /// Since the start.
    pub allocated: Sum,
    /// Of them.
    pub freed: Sum,
}

struct Samples {
    stacks: FxHashMap<Stack, Sums>,
    /// Those that are in use, by address, with the bytes that were asked for.
    blocks: FxHashMap<usize, (Stack, usize)>,
}

/// Does what is for the samples, and takes and frees memory too.
fn apart<T>(work: impl FnOnce() -> T) -> T {
    IS_BUSY.set(true);
    let done = work();
    IS_BUSY.set(false);
    done
}

/// Works on the samples.
fn with_samples<T>(work: impl FnOnce(&mut Samples) -> T) -> T {
    apart(|| work(&mut SAMPLES.lock().unwrap_or_else(PoisonError::into_inner)))
}

/// All samples since the start.
pub(super) fn samples() -> Vec<(Stack, Sums)> {
    with_samples(|samples| {
        let stacks = samples.stacks.iter();
        stacks
            .map(|(stack, sums)| (Arc::clone(stack), *sums))
            .collect()
    })
}

/// Whether an allocation of so many bytes is a sample.
fn is_due(bytes: usize) -> bool {
    if IS_BUSY.get() {
        return false;
    }
    let left = match LEFT.get() {
        0 => distance(),
        left => left,
    };
    let is_due = bytes >= left;
    LEFT.set(if is_due { distance() } else { left - bytes });
    is_due
}

/// Bytes to the next sample, at least one: each byte is as likely as any other to be met.
fn distance() -> usize {
    static DRAWN: AtomicU64 = AtomicU64::new(0);
    let mut random = StdRng::seed_from_u64(DRAWN.fetch_add(1, Relaxed));
    let part: f64 = random.random();
    (-(1.0 - part).ln() * RATE as f64) as usize + 1
}

/// The layout of a sample that is asked for as `layout`.
fn at_page(layout: Layout) -> Layout {
    // It cannot be too long: then the caller's would not be there either, but for the last page.
    layout.align_to(PAGE).unwrap_or(layout)
}

/// Allocates a sample.
#[cold]
fn sample(layout: Layout, allocate: impl FnOnce(Layout) -> *mut u8) -> *mut u8 {
    let block = allocate(at_page(layout));
    if !block.is_null() {
        // Not while the samples are locked: who looks for calls may wait for the loader's lock, whose
        // holder may allocate.
        let stack = apart(stack);
        with_samples(|samples| samples.add(stack, block.addr(), layout.size()));
    }
    block
}

impl Samples {
    fn add(&mut self, mut stack: Stack, block: usize, bytes: usize) {
        if self.stacks.len() >= MAX_STACKS && !self.stacks.contains_key(&stack) {
            stack = Arc::default();
        }
        let sums = self.stacks.entry(Arc::clone(&stack)).or_default();
        sums.allocated.add(bytes);
        self.blocks.insert(block, (stack, bytes));
    }

    /// Returns whether the block is a sample.
    fn remove(&mut self, block: usize) -> bool {
        let Some((stack, bytes)) = self.blocks.remove(&block) else {
            return false;
        };
        self.stacks.entry(stack).or_default().freed.add(bytes);
        true
    }
}

/// The calls that led here.
#[allow(unsafe_code)]
fn stack() -> Stack {
    let mut addresses = Vec::with_capacity(DEPTH);
    // SAFETY: what has to be kept apart are calls of a library of Windows'.
    unsafe {
        backtrace::trace_unsynchronized(|frame| {
            addresses.push(frame.ip().addr());
            addresses.len() < DEPTH
        });
    }
    addresses.into()
}

/// Whether a block may be a sample. No sample is freed by who works on samples.
fn may_be_sample(block: *mut u8) -> bool {
    block.addr().is_multiple_of(PAGE) && !IS_BUSY.get()
}

/// Returns freed pages to the system at once instead of within ten seconds, which costs page faults. Call it before
/// threads are started: it sets the first arena, and those that are created later.
#[allow(unsafe_code)]
pub(crate) fn disable_page_retention() {
    for name in [c"arena.0.dirty_decay_ms", c"arenas.dirty_decay_ms"] {
        let mut millis: isize = 0;
        // SAFETY: both settings are an ssize_t, which is only read during the call. A failure leaves the default.
        unsafe {
            tikv_jemalloc_sys::mallctl(
                name.as_ptr(),
                ptr::null_mut(),
                ptr::null_mut(),
                (&raw mut millis).cast(),
                size_of::<isize>(),
            );
        }
    }
}

/// jemalloc gives freed memory back and keeps its arenas apart; glibc's allocator does neither well
/// under many threads.
pub(crate) struct Allocator;

// SAFETY: jemalloc does all of it, by itself or for `Sampling`, which frees also what jemalloc alone
// allocated before samples were taken.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if IS_ON.load(Relaxed) {
            unsafe { Sampling.alloc(layout) }
        } else {
            unsafe { Jemalloc.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if IS_ON.load(Relaxed) {
            unsafe { Sampling.alloc_zeroed(layout) }
        } else {
            unsafe { Jemalloc.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if IS_ON.load(Relaxed) {
            unsafe { Sampling.dealloc(block, layout) }
        } else {
            unsafe { Jemalloc.dealloc(block, layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if IS_ON.load(Relaxed) {
            unsafe { Sampling.realloc(block, layout, size) }
        } else {
            unsafe { Jemalloc.realloc(block, layout, size) }
        }
    }
}

/// jemalloc, with samples. Its functions stay calls of their own: within those above they would have
/// each allocation save registers that only they need.
struct Sampling;

// SAFETY: jemalloc does all of it. A sample is allocated with a larger alignment, and freed with that.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Sampling {
    #[cold]
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if is_due(layout.size()) {
            sample(layout, |layout| unsafe { Jemalloc.alloc(layout) })
        } else {
            unsafe { Jemalloc.alloc(layout) }
        }
    }

    #[cold]
    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if is_due(layout.size()) {
            sample(layout, |layout| unsafe { Jemalloc.alloc_zeroed(layout) })
        } else {
            unsafe { Jemalloc.alloc_zeroed(layout) }
        }
    }

    #[cold]
    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let was_sample = may_be_sample(block) && with_samples(|of| of.remove(block.addr()));
        let layout = if was_sample { at_page(layout) } else { layout };
        unsafe { Jemalloc.dealloc(block, layout) }
    }

    #[cold]
    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let becomes = is_due(size);
        let was = may_be_sample(block)
            && with_samples(|samples| samples.blocks.contains_key(&block.addr()));
        if !becomes && !was {
            return unsafe { Jemalloc.realloc(block, layout, size) };
        }
        // SAFETY: the caller promises that there is such a layout, and that the block is one of `layout`;
        // the new one is another.
        unsafe {
            let new = Layout::from_size_align_unchecked(size, layout.align());
            let moved = if becomes {
                sample(new, |layout| Jemalloc.alloc(layout))
            } else {
                Jemalloc.alloc(new)
            };
            if !moved.is_null() {
                ptr::copy_nonoverlapping(block, moved, size.min(layout.size()));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is sampled of stacks that go through a function: allocated, freed.
    fn sums_of(function: &str) -> (Sum, Sum) {
        let is_its = |address: &usize| {
            let mut found = false;
            backtrace::resolve(ptr::without_provenance_mut(*address), |symbol| {
                let name = symbol.name().map(|name| name.to_string());
                found |= name.is_some_and(|name| name.contains(function));
            });
            found
        };
        let (mut allocated, mut freed) = (Sum::default(), Sum::default());
        for (stack, sums) in samples() {
            if stack.iter().any(is_its) {
                allocated.count += sums.allocated.count;
                allocated.bytes += sums.allocated.bytes;
                freed.count += sums.freed.count;
                freed.bytes += sums.freed.bytes;
            }
        }
        (allocated, freed)
    }

    /// Blocks of 100 KiB, 100 MB of them.
    #[inline(never)]
    fn take_blocks_for_the_test() -> Vec<Vec<u8>> {
        (0..1000).map(|_| Vec::with_capacity(100 << 10)).collect()
    }

    #[test]
    fn blocks_are_in_use_until_they_are_freed() {
        begin();
        let blocks = take_blocks_for_the_test();
        let (allocated, freed) = sums_of("take_blocks_for_the_test");
        // One for each half megabyte is 195.
        assert!((120..280).contains(&allocated.count), "{allocated:?}");
        assert!(allocated.bytes >= allocated.count * (100 << 10));
        assert_eq!(freed, Sum::default());
        drop(blocks);
        assert_eq!(sums_of("take_blocks_for_the_test"), (allocated, allocated));
    }

    #[test]
    fn blocks_keep_what_is_in_them() {
        begin();
        let mut blocks = vec![Vec::new(); 64];
        for round in 0..20_000_u32 {
            for block in &mut blocks {
                block.push(round);
            }
            if round % 5000 == 4999 {
                blocks.iter_mut().for_each(Vec::shrink_to_fit);
            }
        }
        let expected: Vec<u32> = (0..20_000).collect();
        assert!(blocks.iter().all(|block| *block == expected));
        assert!(vec![0_u8; 64 << 20].iter().all(|byte| *byte == 0));
    }
}
