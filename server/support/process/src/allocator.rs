//! The allocator of the process: jemalloc, with sampling when heap profiles are enabled. RocksDB's allocations bypass
//! it.
//!
//! Without sampling, each allocation and each free reads one additional variable. jemalloc's own profiler costs more
//! even when it is off. server/README.md has the numbers.
//!
//! A sampled block is page-aligned, so only page-aligned blocks are looked up when they are freed.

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

/// Average bytes between two samples, as in Go.
pub(crate) const SAMPLE_INTERVAL_BYTES: usize = 512 << 10;
/// The alignment of sampled blocks.
const PAGE_BYTES: usize = 4096;
/// Maximum number of frames of a stack. The innermost ones are kept.
const MAX_DEPTH: usize = 64;
/// Maximum number of distinct stacks. All further ones are counted under an empty stack.
const MAX_STACKS: usize = 20_000;

static IS_SAMPLING: AtomicBool = AtomicBool::new(false);
/// Uses the standard library's mutex, which is one word. `parking_lot` allocates while it holds a lock that every
/// waiting thread needs.
static SAMPLES: Mutex<Samples> = Mutex::new(Samples {
    stacks: FxHashMap::with_hasher(FxBuildHasher),
    blocks: FxHashMap::with_hasher(FxBuildHasher),
});

thread_local! {
    /// Bytes that this thread allocates before its next sample. 0 if not drawn yet.
    static BYTES_UNTIL_SAMPLE: Cell<usize> = const { Cell::new(0) };
    /// Whether this thread is working on samples. Its allocations and frees are not sampled meanwhile.
    static IS_SAMPLING_SUSPENDED: Cell<bool> = const { Cell::new(false) };
}

/// Starts sampling. Earlier allocations appear in no profile.
pub fn start_sampling() {
    IS_SAMPLING.store(true, Relaxed);
}

/// Return addresses, from the leaf on.
type Stack = Arc<[usize]>;

/// How many blocks were sampled, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Total {
    pub count: usize,
    pub bytes: usize,
}

impl Total {
    fn add(&mut self, bytes: usize) {
        self.count += 1;
        self.bytes += bytes;
    }
}

/// The samples of one stack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StackTotals {
    /// Since the start.
    pub allocated: Total,
    /// The part of them that was freed.
    pub freed: Total,
}

struct Samples {
    stacks: FxHashMap<Stack, StackTotals>,
    /// The live samples by address, with their requested size.
    blocks: FxHashMap<usize, (Stack, usize)>,
}

/// Runs `work`, which may allocate and free, with sampling disabled on this thread.
fn without_sampling<T>(work: impl FnOnce() -> T) -> T {
    IS_SAMPLING_SUSPENDED.set(true);
    let result = work();
    IS_SAMPLING_SUSPENDED.set(false);
    result
}

/// Works on the samples.
fn with_samples<T>(work: impl FnOnce(&mut Samples) -> T) -> T {
    without_sampling(|| work(&mut SAMPLES.lock().unwrap_or_else(PoisonError::into_inner)))
}

/// All samples since the start.
pub(crate) fn samples() -> Vec<(Stack, StackTotals)> {
    with_samples(|samples| {
        samples
            .stacks
            .iter()
            .map(|(stack, totals)| (Arc::clone(stack), *totals))
            .collect()
    })
}

/// Whether an allocation of `bytes` is sampled.
fn is_due(bytes: usize) -> bool {
    if IS_SAMPLING_SUSPENDED.get() {
        return false;
    }
    let remaining = match BYTES_UNTIL_SAMPLE.get() {
        0 => draw_distance(),
        remaining => remaining,
    };
    let is_due = bytes >= remaining;
    BYTES_UNTIL_SAMPLE.set(if is_due {
        draw_distance()
    } else {
        remaining - bytes
    });
    is_due
}

/// Draws the bytes until the next sample, at least one. Every byte is equally likely to be sampled.
fn draw_distance() -> usize {
    static NEXT_SEED: AtomicU64 = AtomicU64::new(0);
    let mut random = StdRng::seed_from_u64(NEXT_SEED.fetch_add(1, Relaxed));
    let uniform: f64 = random.random();
    // An exponential distribution.
    (-(1.0 - uniform).ln() * SAMPLE_INTERVAL_BYTES as f64) as usize + 1
}

/// The layout of a sampled block for the requested `layout`.
fn page_aligned(layout: Layout) -> Layout {
    // This fails only within a page of the maximum size, which cannot be allocated anyway.
    layout.align_to(PAGE_BYTES).unwrap_or(layout)
}

/// Allocates a sample.
#[cold]
fn sample(layout: Layout, allocate: impl FnOnce(Layout) -> *mut u8) -> *mut u8 {
    let block = allocate(page_aligned(layout));
    if !block.is_null() {
        // Not while the samples are locked: unwinding may wait for the loader's lock, whose holder may allocate.
        let stack = without_sampling(capture_stack);
        with_samples(|samples| samples.add(stack, block.addr(), layout.size()));
    }
    block
}

impl Samples {
    fn add(&mut self, mut stack: Stack, block: usize, bytes: usize) {
        if self.stacks.len() >= MAX_STACKS && !self.stacks.contains_key(&stack) {
            stack = Arc::default();
        }
        let totals = self.stacks.entry(Arc::clone(&stack)).or_default();
        totals.allocated.add(bytes);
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

/// Captures the current stack.
#[allow(unsafe_code)]
fn capture_stack() -> Stack {
    let mut addresses = Vec::with_capacity(MAX_DEPTH);
    // SAFETY: the synchronization is only needed for a library on Windows.
    unsafe {
        backtrace::trace_unsynchronized(|frame| {
            addresses.push(frame.ip().addr());
            addresses.len() < MAX_DEPTH
        });
    }
    addresses.into()
}

/// Whether a block may be a sample. A thread that works on samples never frees one.
fn may_be_sample(block: *mut u8) -> bool {
    block.addr().is_multiple_of(PAGE_BYTES) && !IS_SAMPLING_SUSPENDED.get()
}

/// Limits the arenas of glibc's allocator, unless `MALLOC_ARENA_MAX` is set. Call it before threads are started.
///
/// RocksDB allocates there. Whichever thread reads a block adds it to the cache, so over time the cache moves through
/// all arenas, and each keeps the pages that it once needed. glibc allows eight arenas for each core: on two cores they
/// took 667 MB for 71 MB in use.
#[allow(unsafe_code)]
pub fn limit_arenas() {
    #[cfg(target_env = "gnu")]
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        const MIN_ARENAS: usize = 2;
        const CORES_PER_ARENA: usize = 4;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let arenas = (cores / CORES_PER_ARENA).max(MIN_ARENAS);
        // SAFETY: the call takes two numbers. A failure leaves the default.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas as libc::c_int) };
    }
}

/// Returns freed pages to the system at once instead of within ten seconds, which costs page faults. Call it before
/// threads are started: it sets the first arena, and those that are created later.
#[allow(unsafe_code)]
pub fn disable_page_retention() {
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
    // RocksDB allocates with glibc. After the first large block is freed, glibc raises the size from which it maps
    // blocks one by one, and each thread's arena then keeps the memtables that it has freed. A fixed size prevents that.
    #[cfg(target_env = "gnu")]
    {
        const MMAP_THRESHOLD_BYTES: libc::c_int = 128 << 10;
        // SAFETY: the call takes two numbers. A failure leaves the default.
        unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES) };
    }
}

/// Returns the free pages of both allocators to the system. They do that by themselves only while they are busy, and
/// glibc only for the end of an arena.
#[allow(unsafe_code)]
pub fn release_free_pages() {
    // 4096 means all arenas.
    let name = c"arena.4096.purge";
    let null = ptr::null_mut();
    // SAFETY: the command has neither input nor output. A failure leaves the pages.
    unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null, ptr::null_mut(), null, 0) };
    // SAFETY: the call takes a number.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0)
    };
}

/// jemalloc returns freed memory to the system and keeps its arenas separate. With many threads, glibc's allocator does
/// both poorly.
pub struct Allocator;

// SAFETY: every call goes to jemalloc, directly or through `Sampling`. That also frees blocks that were allocated
// before sampling began.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if IS_SAMPLING.load(Relaxed) {
            unsafe { Sampling.alloc(layout) }
        } else {
            unsafe { Jemalloc.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if IS_SAMPLING.load(Relaxed) {
            unsafe { Sampling.alloc_zeroed(layout) }
        } else {
            unsafe { Jemalloc.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if IS_SAMPLING.load(Relaxed) {
            unsafe { Sampling.dealloc(block, layout) }
        } else {
            unsafe { Jemalloc.dealloc(block, layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if IS_SAMPLING.load(Relaxed) {
            unsafe { Sampling.realloc(block, layout, size) }
        } else {
            unsafe { Jemalloc.realloc(block, layout, size) }
        }
    }
}

/// jemalloc with sampling. Its functions are never inlined: in the functions above, they would make every allocation
/// save registers that only they need.
struct Sampling;

// SAFETY: every call goes to jemalloc. A sample is allocated with a larger alignment, and freed with the same one.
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
        let was_sample =
            may_be_sample(block) && with_samples(|samples| samples.remove(block.addr()));
        let layout = if was_sample {
            page_aligned(layout)
        } else {
            layout
        };
        unsafe { Jemalloc.dealloc(block, layout) }
    }

    #[cold]
    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let becomes_sample = is_due(size);
        let was_sample = may_be_sample(block)
            && with_samples(|samples| samples.blocks.contains_key(&block.addr()));
        if !becomes_sample && !was_sample {
            return unsafe { Jemalloc.realloc(block, layout, size) };
        }
        // SAFETY: the caller guarantees that the new layout is valid and that the block has `layout`. The new block
        // does not overlap it.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(size, layout.align());
            let moved = if becomes_sample {
                sample(new_layout, |layout| Jemalloc.alloc(layout))
            } else {
                Jemalloc.alloc(new_layout)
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

    #[global_allocator]
    static ALLOCATOR: Allocator = Allocator;

    /// The allocated and the freed samples of all stacks that contain `function`.
    fn totals_of(function: &str) -> (Total, Total) {
        let is_in_function = |address: &usize| {
            let mut found = false;
            backtrace::resolve(ptr::without_provenance_mut(*address), |symbol| {
                let name = symbol.name().map(|name| name.to_string());
                found |= name.is_some_and(|name| name.contains(function));
            });
            found
        };
        let mut allocated = Total::default();
        let mut freed = Total::default();
        for (stack, totals) in samples() {
            if stack.iter().any(is_in_function) {
                allocated.count += totals.allocated.count;
                allocated.bytes += totals.allocated.bytes;
                freed.count += totals.freed.count;
                freed.bytes += totals.freed.bytes;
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
    fn samples_count_allocations_and_frees() {
        start_sampling();
        let blocks = take_blocks_for_the_test();
        let (allocated, freed) = totals_of("take_blocks_for_the_test");
        // One for each half megabyte is 195.
        assert!((120..280).contains(&allocated.count), "{allocated:?}");
        assert!(allocated.bytes >= allocated.count * (100 << 10));
        assert_eq!(freed, Total::default());
        drop(blocks);
        assert_eq!(
            totals_of("take_blocks_for_the_test"),
            (allocated, allocated)
        );
    }

    #[test]
    fn sampled_reallocation_preserves_contents() {
        start_sampling();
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
