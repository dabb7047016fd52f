//! The settings of the two allocators: jemalloc for Rust, and glibc's for RocksDB.

use std::{ffi::CStr, io, ptr};

/// The global allocator. With many threads, jemalloc is better than glibc at returning freed memory to the system, and
/// at keeping its arenas separate.
pub use tikv_jemallocator::Jemalloc;

/// Writes one of jemalloc's controls.
///
/// # Safety
/// `T` must be the type that jemalloc's manual gives for `name`. A pointer must be valid during the call.
#[allow(unsafe_code)]
pub(crate) unsafe fn write_control<T>(name: &CStr, mut value: T) -> io::Result<()> {
    let (null, value) = (ptr::null_mut(), (&raw mut value).cast());
    // SAFETY: jemalloc reads `value` only during the call, and writes nothing.
    let code = unsafe {
        tikv_jemalloc_sys::mallctl(name.as_ptr(), null, ptr::null_mut(), value, size_of::<T>())
    };
    match code {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code)),
    }
}

/// Limits the arenas of glibc's allocator, unless `MALLOC_ARENA_MAX` is set. Call it before threads are started.
///
/// RocksDB allocates with glibc. Every reading thread adds to the block cache from its own arena, and each arena keeps
/// its peak size. With glibc's default of eight arenas for each core, two cores held 667 MB while 71 MB were in use.
#[allow(unsafe_code)]
pub fn limit_arenas() {
    #[cfg(target_env = "gnu")]
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        const MIN_ARENAS: usize = 2;
        const CORES_PER_ARENA: usize = 4;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let arenas = (cores / CORES_PER_ARENA).max(MIN_ARENAS);
        // SAFETY: `mallopt` takes no pointers. A failure leaves the default.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas as libc::c_int) };
    }
}

/// Makes the allocators return freed pages to the system at once instead of within seconds, at the cost of page faults.
/// Call it before threads are started.
#[allow(unsafe_code)]
pub fn disable_page_retention() {
    // jemalloc's first arena, and those that are created later.
    for name in [c"arena.0.dirty_decay_ms", c"arenas.dirty_decay_ms"] {
        // SAFETY: both settings are an ssize_t. A failure leaves the default.
        let _ = unsafe { write_control(name, 0_isize) };
    }

    // RocksDB allocates with glibc, which raises its mmap threshold after the first large block is freed. Memtables
    // then come from the arenas, which keep their pages after they are freed. A fixed threshold prevents that.
    #[cfg(target_env = "gnu")]
    {
        const MMAP_THRESHOLD_BYTES: libc::c_int = 128 << 10;
        // SAFETY: `mallopt` takes no pointers. A failure leaves the default.
        unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES) };
    }
}

/// Returns the free pages of jemalloc and glibc to the system. By itself, glibc only ever trims the end of an arena.
#[allow(unsafe_code)]
pub fn release_free_pages() {
    // The arena index 4096 is jemalloc's MALLCTL_ARENAS_ALL.
    let name = c"arena.4096.purge";
    let null = ptr::null_mut();
    // SAFETY: the command has neither input nor output. A failure leaves the pages.
    unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null, ptr::null_mut(), null, 0) };
    // SAFETY: `malloc_trim` takes no pointers. Its argument is the number of free bytes to keep.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0)
    };
}
