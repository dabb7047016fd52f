//! Heap profiles in the format of Go's.

use std::{collections::HashMap, ptr, time::SystemTime};

use pprof::Symbol;

use super::format::{Builder, Unit};
use crate::allocator::{SAMPLE_INTERVAL_BYTES, Total, samples};

/// Allocation functions. They are hidden, so that a profile shows their callers.
const ALLOCATORS: &str = ".*__rust_(alloc|alloc_zeroed|realloc)|<?alloc::(alloc|raw_vec)::.*";

/// The default view of a profile. The samples are the same.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// What is in use.
    InUse,
    /// All that was allocated since the start.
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
/// None in practice.
pub async fn take(kind: Kind) -> anyhow::Result<Vec<u8>> {
    tokio::task::spawn_blocking(move || encode_profile(kind)).await?
}

fn encode_profile(kind: Kind) -> anyhow::Result<Vec<u8>> {
    const TYPES: [Unit; 4] = [
        ("alloc_objects", "count"),
        ("alloc_space", "bytes"),
        ("inuse_objects", "count"),
        ("inuse_space", "bytes"),
    ];
    let period = ("space", "bytes");
    let mut builder = Builder::new(
        &TYPES,
        period,
        SAMPLE_INTERVAL_BYTES as i64,
        SystemTime::now(),
    );
    builder.set_default_type(kind.default_sample_type());
    builder.hide_functions(ALLOCATORS);

    let mut location_ids = HashMap::new();
    for (stack, totals) in samples() {
        let locations = stack
            .iter()
            .map(|&address| {
                *location_ids.entry(address).or_insert_with(|| {
                    let symbols = resolve_symbols(address);
                    builder.add_location(&symbols.iter().collect::<Vec<_>>())
                })
            })
            .collect();
        let in_use = Total {
            count: totals.allocated.count - totals.freed.count,
            bytes: totals.allocated.bytes - totals.freed.bytes,
        };
        let values = [estimate_totals(totals.allocated), estimate_totals(in_use)].concat();
        builder.sample(locations, values, None);
    }
    builder.finish()
}

/// Estimates the count and the bytes of all blocks from their samples.
fn estimate_totals(sampled: Total) -> [i64; 2] {
    if sampled.count == 0 {
        return [0, 0];
    }
    let count = sampled.count as f64;
    let bytes = sampled.bytes as f64;
    let miss_probability = (-bytes / count / SAMPLE_INTERVAL_BYTES as f64).exp();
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
        let scaled = |count, bytes| estimate_totals(Total { count, bytes });
        assert_eq!(scaled(0, 0), [0, 0]);
        // One of 100 bytes stands for about the rate, one of 100 MB for itself.
        let [count, bytes] = scaled(1, 100);
        assert!((5_200..5_300).contains(&count), "{count}");
        assert!((524_000..525_000).contains(&bytes), "{bytes}");
        assert_eq!(scaled(1, 100_000_000), [1, 100_000_000]);
    }
}
