//! Inputs for the short run: valid inputs, mutated by a seeded generator.
//!
//! The short run is an ordinary test. It needs reproducible inputs, and must work without the compiler instrumentation
//! that fuzzing crates require. `make fuzz` uses one of those crates.

use rand::{Rng, rngs::StdRng};

/// Inputs do not grow beyond this.
const MAX_BYTES: usize = 64 << 10;
/// The maximum number of mutations of one input.
const MAX_MUTATIONS: usize = 6;
/// Boundary values for lengths, counts and indices.
const BOUNDARY_VALUES: &[u64] = &[
    0,
    1,
    2,
    7,
    8,
    0x7f,
    0x80,
    0xff,
    0x100,
    0x1ff,
    0x200,
    0xffff,
    0x1_0000,
    0x7fff_ffff,
    0x8000_0000,
    0xffff_ffff,
    0x7fff_ffff_ffff_ffff,
    0x8000_0000_0000_0000,
    0xffff_ffff_ffff_ffff,
];
/// Tokens that are significant for some parser.
const TOKENS: &[&[u8]] = &[
    // The largest i64 and u64 as protobuf varints.
    b"\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\0\0\0\0\0\0\0\0",
    b"{\"a\":",
    b"[[[[[[[[",
    b"\"\\ud800\"",
    b"\\u0000",
    b"-----BEGIN ",
    b"-----END CERTIFICATE-----",
    b"1e999",
    b"-0",
    b"NaN",
    b",",
    b"=",
    b":",
    b"//",
    b"%00",
    // A YAML anchor, and an alias to it.
    b"&a *a",
    // A byte order mark, and an overlong (invalid) UTF-8 encoding of NUL.
    b"\xef\xbb\xbf",
    b"\xc0\x80",
];

/// Makes the next input: a random one of `seeds`, mutated a few times.
pub fn next(rng: &mut StdRng, seeds: &[Vec<u8>]) -> Vec<u8> {
    let pick_seed_input = |rng: &mut StdRng| match seeds.len() {
        0 => Vec::new(),
        n => seeds[rng.random_range(0..n)].clone(),
    };
    let mut input = pick_seed_input(rng);
    for _ in 0..rng.random_range(1..=MAX_MUTATIONS) {
        mutate_once(rng, &mut input, &pick_seed_input);
    }
    input.truncate(MAX_BYTES);
    input
}

fn mutate_once(
    rng: &mut StdRng,
    input: &mut Vec<u8>,
    pick_seed_input: &impl Fn(&mut StdRng) -> Vec<u8>,
) {
    let start = random_position(rng, input.len());
    let end = (start + random_length(rng)).min(input.len());

    match rng.random_range(0..12) {
        // Change one byte: flip a bit, replace it, or add a small number.
        0..=1 if start < input.len() => input[start] ^= 1 << rng.random_range(0..8),
        2 if start < input.len() => input[start] = rng.random(),
        3 if start < input.len() => {
            input[start] = input[start].wrapping_add_signed(rng.random_range(-2..=2))
        }
        // Overwrite bytes with a boundary value, in one of the common widths and byte orders.
        4..=5 => {
            let number = BOUNDARY_VALUES[rng.random_range(0..BOUNDARY_VALUES.len())];
            let number = number.wrapping_add_signed(rng.random_range(-1..=1));
            let bytes = number.to_be_bytes();
            let width = [1, 2, 4, 8][rng.random_range(0..4)];
            let mut bytes = bytes[8 - width..].to_vec();
            if rng.random() {
                bytes.reverse();
            }
            for (byte, new) in input.iter_mut().skip(start).zip(bytes) {
                *byte = new;
            }
        }
        // Insert bytes that are significant for some parser.
        6 => {
            let token = TOKENS[rng.random_range(0..TOKENS.len())];
            input.splice(start..start, token.iter().copied());
        }
        7 => {
            input.drain(start..end);
        }
        // Duplicate a range.
        8 => {
            let piece = input[start..end].to_vec();
            input.splice(start..start, piece);
        }
        // Replace a range with one from another seed.
        9 => {
            let other = pick_seed_input(rng);
            let from = random_position(rng, other.len());
            let until = (from + random_length(rng)).min(other.len());
            input.splice(start..end, other[from..until].iter().copied());
        }
        10 => input.truncate(start),
        // Append another seed.
        _ => {
            let other = pick_seed_input(rng);
            input.extend(other);
        }
    }
}

/// A random position, biased to the front, because headers determine how the rest is parsed.
fn random_position(rng: &mut StdRng, length: usize) -> usize {
    let limit = if rng.random() { length } else { length.min(64) };
    rng.random_range(0..=limit)
}

/// A random power of two from 1 to 2048, so most lengths are short.
fn random_length(rng: &mut StdRng) -> usize {
    1 << rng.random_range(0..12)
}
