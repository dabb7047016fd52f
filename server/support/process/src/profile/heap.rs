//! Heap profiles: the samples of jemalloc's profiler, in the format of Go's. RocksDB's allocations bypass jemalloc.

use std::{
    collections::HashMap, ffi::CString, fs::File, io, os::fd::AsRawFd, ptr, time::SystemTime,
};

use anyhow::Context;
use pprof::Symbol;
use rustix::fs::{MemfdFlags, memfd_create};

use super::format::{Builder, KindAndUnit};
use crate::allocator::write_control;

/// Allocation functions. They are hidden, so that a profile shows their callers.
const ALLOCATORS: &str =
    "_rjem_.*|.*__rust_(alloc|alloc_zeroed|realloc)|<?alloc::(alloc|raw_vec)::.*";

/// Starts sampling. Earlier allocations appear in no profile.
#[allow(unsafe_code)]
pub fn start_sampling() {
    // SAFETY: the setting is a bool. This fails if jemalloc's profiler is off, which `take` then reports.
    let _ = unsafe { write_control(c"prof.active", true) };
}

/// Which values the pprof tools show by default. Both kinds of heap profile contain the same samples.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// The memory that is allocated and not yet freed.
    InUse,
    /// All memory that was allocated since the start.
    Allocated,
}

impl Kind {
    /// The profile's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::InUse => "heap",
            Self::Allocated => "allocs",
        }
    }

    fn default_sample_type(self) -> &'static str {
        match self {
            Self::InUse => "inuse_space",
            Self::Allocated => "alloc_space",
        }
    }
}

/// Takes a heap profile.
///
/// # Errors
/// jemalloc's profiler is off, or `/proc` is not mounted.
pub async fn take(kind: Kind) -> anyhow::Result<Vec<u8>> {
    tokio::task::spawn_blocking(move || encode_profile(kind)).await?
}

/// Returns jemalloc's profile, in the format that its manual describes under "Heap profile format".
#[allow(unsafe_code)]
fn dump_profile() -> anyhow::Result<String> {
    // jemalloc writes only to a path, and a container may have no folder for temporary files.
    let file = File::from(memfd_create("heap", MemfdFlags::CLOEXEC)?);
    let path = CString::new(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    // SAFETY: the command takes a C string, which outlives the call.
    unsafe { write_control(c"prof.dump", path.as_ptr()) }.context("jemalloc wrote no profile")?;
    Ok(io::read_to_string(file)?)
}

/// The sampled blocks that one call stack allocated.
#[derive(Debug, PartialEq)]
struct Sample {
    /// Return addresses, the innermost function first.
    stack: Vec<usize>,
    /// The count and the bytes of the blocks that are not freed yet.
    in_use: [f64; 2],
    /// The same for all blocks since sampling started.
    allocated: [f64; 2],
}

/// Reads the average bytes between two samples, and the samples.
fn parse_dump(dump: &str) -> Option<(i64, Vec<Sample>)> {
    let mut records = dump.split("\nMAPPED_LIBRARIES:").next()?.split("\n@");
    let header = records.next()?.lines().next()?;
    let interval = header.strip_prefix("heap_v2/")?.parse().ok()?;

    let parse_sample = |record: &str| {
        let mut lines = record.lines();
        let addresses = lines.next()?.split_whitespace();
        let parse_address = |text: &str| usize::from_str_radix(text.strip_prefix("0x")?, 16).ok();
        let stack = addresses.map(parse_address).collect::<Option<_>>()?;
        // The sums over all threads, as in `t*: 1: 512 [3: 1536]`.
        let words = lines.next()?.split([' ', ':', '[', ']']);
        let mut sums = words.filter_map(|word| word.parse().ok());
        Some(Sample {
            stack,
            in_use: [sums.next()?, sums.next()?],
            allocated: [sums.next()?, sums.next()?],
        })
    };
    Some((interval, records.map(parse_sample).collect::<Option<_>>()?))
}

fn encode_profile(kind: Kind) -> anyhow::Result<Vec<u8>> {
    const TYPES: [KindAndUnit; 4] = [
        ("alloc_objects", "count"),
        ("alloc_space", "bytes"),
        ("inuse_objects", "count"),
        ("inuse_space", "bytes"),
    ];
    let (interval, samples) =
        parse_dump(&dump_profile()?).context("jemalloc's profile has an unknown format")?;
    let mut builder = Builder::new(&TYPES, ("space", "bytes"), interval, SystemTime::now());
    builder.set_default_type(kind.default_sample_type());
    builder.hide_functions(ALLOCATORS);

    // Resolving symbols is slow, so each address is resolved only once.
    let mut location_ids = HashMap::new();
    for sample in samples {
        let locations = sample
            .stack
            .iter()
            .map(|&address| {
                *location_ids.entry(address).or_insert_with(|| {
                    let symbols = resolve_symbols(address);
                    builder.add_location(&symbols.iter().collect::<Vec<_>>())
                })
            })
            .collect();
        let values = [sample.allocated, sample.in_use].map(|sums| estimate_totals(sums, interval));
        builder.sample(locations, values.concat(), None);
    }
    builder.finish()
}

/// Estimates the count and the bytes of all blocks from their samples.
fn estimate_totals([count, bytes]: [f64; 2], interval: i64) -> [i64; 2] {
    if count == 0.0 || bytes == 0.0 {
        return [0, 0];
    }
    // A small block is rarely sampled, so its sample stands for many blocks. Divide by the probability that a block of
    // the average size is sampled.
    let miss_probability = (-bytes / count / interval as f64).exp();
    let scale = 1.0 / (1.0 - miss_probability);
    [count, bytes].map(|value| (value * scale) as i64)
}

/// The functions at an address, the innermost inlined one first.
fn resolve_symbols(address: usize) -> Vec<Symbol> {
    let mut symbols = Vec::new();
    // A return address points after its call, and may belong to another function.
    let call = ptr::without_provenance_mut(address.saturating_sub(1));
    backtrace::resolve(call, |symbol| symbols.push(Symbol::from(symbol)));
    if symbols.is_empty() {
        // An address without debug information still needs a frame.
        symbols.push(Symbol {
            name: None,
            addr: None,
            lineno: None,
            filename: None,
        });
    }
    symbols
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_scales_samples_by_their_size() {
        let estimate =
            |count: u32, bytes: u32| estimate_totals([count, bytes].map(f64::from), 512 << 10);
        assert_eq!(estimate(0, 0), [0, 0]);
        // A sample of 100 bytes stands for a whole sample interval: 524,288 bytes, or about 5,243 such blocks.
        let [count, bytes] = estimate(1, 100);
        assert!((5_200..5_300).contains(&count), "{count}");
        assert!((524_000..525_000).contains(&bytes), "{bytes}");
        // A block of 100 MB is always sampled, so it stands only for itself.
        assert_eq!(estimate(1, 100_000_000), [1, 100_000_000]);
    }
}
