//! Heap profiles in the format of Go's.

use std::{collections::HashMap, ptr, time::SystemTime};

use pprof::Symbol;

use super::format::{Builder, Unit};
use crate::allocator::{RATE, Sum, samples};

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

    fn shown_first(self) -> &'static str {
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
    let mut builder = Builder::new(&TYPES, period, RATE as i64, SystemTime::now());
    builder.set_default_type(kind.shown_first());
    builder.hide_functions(ALLOCATORS);
    let mut known = HashMap::new();
    for (stack, sums) in samples() {
        let locations = stack.iter().map(|&address| {
            *known.entry(address).or_insert_with(|| {
                let symbols = resolve_symbols(address);
                builder.add_location(&symbols.iter().collect::<Vec<_>>())
            })
        });
        let locations = locations.collect();
        let in_use = Sum {
            count: sums.allocated.count - sums.freed.count,
            bytes: sums.allocated.bytes - sums.freed.bytes,
        };
        let values = [estimate_totals(sums.allocated), estimate_totals(in_use)].concat();
        builder.sample(locations, values, None);
    }
    builder.finish()
}

/// Estimates the count and the bytes of all blocks from their samples.
fn estimate_totals(of: Sum) -> [i64; 2] {
    if of.count == 0 {
        return [0, 0];
    }
    let (count, bytes) = (of.count as f64, of.bytes as f64);
    let missed = (-bytes / count / RATE as f64).exp();
    let scale = 1.0 / (1.0 - missed);
    [count, bytes].map(|of| (of * scale) as i64)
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
    fn a_sample_stands_for_what_was_not_sampled() {
        let scaled = |count, bytes| estimate_totals(Sum { count, bytes });
        assert_eq!(scaled(0, 0), [0, 0]);
        // One of 100 bytes stands for about the rate, one of 100 MB for itself.
        let [count, bytes] = scaled(1, 100);
        assert!((5_200..5_300).contains(&count), "{count}");
        assert!((524_000..525_000).contains(&bytes), "{bytes}");
        assert_eq!(scaled(1, 100_000_000), [1, 100_000_000]);
    }
}
