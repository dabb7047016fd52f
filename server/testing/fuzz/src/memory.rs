//! Measures the peak memory of a call, to catch parsers that allocate as much as a length field in the input says.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

thread_local! {
    // For this thread: allocated minus freed bytes, and the maximum of that.
    static ALLOCATED: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

/// The system allocator with counters. Install it as the global allocator to make [`peak_of`] work.
#[derive(Debug)]
pub struct CountingAllocator;

fn record_size_change(bytes: isize) {
    // An exiting thread no longer has its counters.
    let _ = ALLOCATED.try_with(|allocated| {
        allocated.set(allocated.get() + bytes);
        let _ = PEAK.try_with(|peak| peak.set(peak.get().max(allocated.get())));
    });
}

// All calls are forwarded unchanged to the system allocator. Counting does not touch the allocated memory.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_size_change(layout.size() as isize);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record_size_change(layout.size() as isize);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        record_size_change(-(layout.size() as isize));
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record_size_change(size as isize - layout.size() as isize);
        unsafe { System.realloc(pointer, layout, size) }
    }
}

/// The peak of additional memory, in bytes, that a call allocates on this thread.
pub fn peak_of(call: impl FnOnce()) -> usize {
    let before = ALLOCATED.get();
    PEAK.set(before);
    call();
    (PEAK.get() - before).unsigned_abs()
}
