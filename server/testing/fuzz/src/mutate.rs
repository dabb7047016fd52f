//! Inputs for the short run: valid inputs, mutated by a seeded generator.
//!
//! The gate needs reproducible inputs without compiler instrumentation, which the fuzzing crates require. `make fuzz`
//! uses one of those crates.

use rand::{Rng, rngs::StdRng};

/// Inputs do not grow beyond this.
const MAX_BYTES: usize = 64 << 10;
/// The maximum number of mutations of one input.
const MAX_CHANGES: usize = 6;
/// Boundary values for lengths, counts and indices.
const EDGES: &[u64] = &[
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
const WORDS: &[&[u8]] = &[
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
    b"&a *a",
    b"\xef\xbb\xbf",
    b"\xc0\x80",
];

/// An input made of one of `seeds` and pieces of the others.
pub fn next(random: &mut StdRng, seeds: &[Vec<u8>]) -> Vec<u8> {
    let any = |random: &mut StdRng| match seeds.len() {
        0 => Vec::new(),
        n => seeds[random.random_range(0..n)].clone(),
    };
    let mut input = any(random);
    for _ in 0..random.random_range(1..=MAX_CHANGES) {
        change(random, &mut input, &any);
    }
    input.truncate(MAX_BYTES);
    input
}

fn change(random: &mut StdRng, input: &mut Vec<u8>, any: &impl Fn(&mut StdRng) -> Vec<u8>) {
    let at = place(random, input.len());
    let to = (at + length(random)).min(input.len());
    match random.random_range(0..12) {
        0..=1 if at < input.len() => input[at] ^= 1 << random.random_range(0..8),
        2 if at < input.len() => input[at] = random.random(),
        3 if at < input.len() => {
            input[at] = input[at].wrapping_add_signed(random.random_range(-2..=2))
        }
        // A number in one of the common widths and byte orders.
        4..=5 => {
            let number = EDGES[random.random_range(0..EDGES.len())];
            let number = number.wrapping_add_signed(random.random_range(-1..=1));
            let bytes = number.to_be_bytes();
            let width = [1, 2, 4, 8][random.random_range(0..4)];
            let mut bytes = bytes[8 - width..].to_vec();
            if random.random() {
                bytes.reverse();
            }
            for (byte, new) in input.iter_mut().skip(at).zip(bytes) {
                *byte = new;
            }
        }
        6 => {
            let word = WORDS[random.random_range(0..WORDS.len())];
            input.splice(at..at, word.iter().copied());
        }
        7 => {
            input.drain(at..to);
        }
        8 => {
            let piece = input[at..to].to_vec();
            input.splice(at..at, piece);
        }
        9 => {
            let other = any(random);
            let from = place(random, other.len());
            let end = (from + length(random)).min(other.len());
            input.splice(at..to, other[from..end].iter().copied());
        }
        10 => input.truncate(at),
        _ => {
            let other = any(random);
            input.extend(other);
        }
    }
}

/// A random position, biased to the front, because headers determine how the rest is parsed.
fn place(random: &mut StdRng, length: usize) -> usize {
    let most = if random.random() {
        length
    } else {
        length.min(64)
    };
    random.random_range(0..=most)
}

/// Mostly short, sometimes long.
fn length(random: &mut StdRng) -> usize {
    1 << random.random_range(0..12)
}
