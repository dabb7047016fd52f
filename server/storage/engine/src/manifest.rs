//! Repairs the torn end of RocksDB's manifest, which RocksDB would report as corruption.
//!
//! RocksDB appends changes to its set of files to the manifest, and then syncs it. A power cut in between may leave any
//! subset of the written sectors, and RocksDB refuses to open a manifest in which a record has lost some. An unsynced
//! record never took effect, so it is cut off. The test is that of the raft log: a whole sector of the record never
//! reached the disk. Everything else is left to RocksDB: it accepts a file that ends inside a record as torn, and
//! reports real damage.

use std::{
    fs::{self, OpenOptions},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

/// The unit that a disk writes atomically, in bytes.
const SECTOR: usize = 512;
/// Records do not reach across the borders of blocks of this many bytes; longer ones are split.
const BLOCK: usize = 32 << 10;
/// Checksum, length, type.
const HEADER: usize = 4 + 2 + 1;
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// What RocksDB adds to a checksum that it stores.
const MASK: u32 = 0xa282_ead8;

/// Cuts a torn end off the manifest in use.
///
/// # Errors
/// I/O errors.
pub(crate) fn truncate_torn_end(database: &Path) -> io::Result<()> {
    let Some((manifest, end)) = torn_end(database)? else {
        return Ok(());
    };
    let file = OpenOptions::new().write(true).open(&manifest)?;
    file.set_len(end as u64)?;
    file.sync_all()
}

/// The manifest in use, if its end is torn; nothing is changed.
///
/// # Errors
/// I/O errors.
pub(crate) fn find_torn(database: &Path) -> io::Result<Option<PathBuf>> {
    Ok(torn_end(database)?.map(|(manifest, _)| manifest))
}

fn torn_end(database: &Path) -> io::Result<Option<(PathBuf, usize)>> {
    let Some(manifest) = current_manifest(database)? else {
        return Ok(None);
    };
    let bytes = match fs::read(&manifest) {
        Ok(bytes) => bytes,
        // RocksDB reports the missing file.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    Ok(torn_offset(&bytes).map(|end| (manifest, end)))
}

/// The manifest that RocksDB will read. There is none until its first start has completed.
fn current_manifest(database: &Path) -> io::Result<Option<PathBuf>> {
    // Invalid UTF-8 names no manifest, and RocksDB reports that.
    let name = match fs::read(database.join("CURRENT")) {
        Ok(name) => String::from_utf8_lossy(&name).into_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let name = name.trim_end();
    let number = name.strip_prefix("MANIFEST-").unwrap_or_default();
    let valid = !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit());
    Ok(valid.then(|| database.join(name)))
}

/// The offset at which the torn end begins, if there is one: after the last complete record.
fn torn_offset(bytes: &[u8]) -> Option<usize> {
    let mut offset = 0;
    let mut complete_end = 0;
    let mut is_split = false;
    loop {
        let block_rest = BLOCK - offset % BLOCK;
        if block_rest < HEADER {
            offset += block_rest;
        }
        if offset >= bytes.len() {
            // RocksDB itself ignores a split record whose last part is missing.
            return None;
        }
        match parse_record(bytes, offset) {
            Record::Valid(kind, end) => {
                match (kind, is_split) {
                    (FULL, false) | (LAST, true) => complete_end = end,
                    (FIRST, false) | (MIDDLE, true) => {}
                    _ => return None,
                }
                is_split = matches!(kind, FIRST | MIDDLE);
                offset = end;
            }
            Record::Torn => return Some(complete_end),
            Record::Other => return None,
        }
    }
}

enum Record {
    /// Its type and its end.
    Valid(u8, usize),
    Torn,
    Other,
}

fn parse_record(bytes: &[u8], offset: usize) -> Record {
    let header = offset..offset + HEADER;
    let Some(&[a, b, c, d, low, high, kind]) = bytes.get(header.clone()) else {
        return Record::Other;
    };
    let end = header.end + usize::from(u16::from_le_bytes([low, high]));
    let Some(checksummed) = bytes.get(offset + 6..end) else {
        return Record::Other;
    };
    let sum = crc32c::crc32c(checksummed)
        .rotate_right(15)
        .wrapping_add(MASK);
    let is_intact = sum == u32::from_le_bytes([a, b, c, d]);
    if is_intact && (FULL..=LAST).contains(&kind) {
        Record::Valid(kind, end)
    } else if !is_intact && has_empty_sector(&bytes[..end], offset) {
        Record::Torn
    } else {
        Record::Other
    }
}

/// Whether the bytes from `offset` on are all zero within at least one sector.
fn has_empty_sector(bytes: &[u8], mut offset: usize) -> bool {
    while offset < bytes.len() {
        let next = (offset / SECTOR + 1) * SECTOR;
        if bytes[offset..next.min(bytes.len())]
            .iter()
            .all(|byte| *byte == 0)
        {
            return true;
        }
        offset = next;
    }
    false
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn append(bytes: &mut Vec<u8>, kind: u8, data: &[u8]) {
        if BLOCK - bytes.len() % BLOCK < HEADER {
            bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
        }
        let checksummed = [&[kind], data].concat();
        let sum = crc32c::crc32c(&checksummed)
            .rotate_right(15)
            .wrapping_add(MASK);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes.extend_from_slice(&(data.len() as u16).to_le_bytes());
        bytes.extend_from_slice(&checksummed);
    }

    fn manifest() -> Vec<u8> {
        let mut bytes = Vec::new();
        for length in [100, 1000, 30] {
            append(&mut bytes, FULL, &vec![7; length]);
        }
        bytes
    }

    #[test]
    fn intact_manifest_is_not_truncated() {
        let mut bytes = manifest();
        assert_eq!(torn_offset(&bytes), None);
        let rest = BLOCK - bytes.len() - HEADER;
        append(&mut bytes, FIRST, &vec![7; rest]);
        append(&mut bytes, LAST, &[7; 3000]);
        assert_eq!(torn_offset(&bytes), None);
        assert_eq!(torn_offset(&[]), None);
    }

    #[test]
    fn lost_sector_truncates_the_tail() {
        let mut bytes = manifest();
        let synced = bytes.len();
        append(&mut bytes, FULL, &[7; 2000]);
        append(&mut bytes, FULL, &[7; 100]);
        let mut cut = 0;
        for sector in synced / SECTOR..bytes.len().div_ceil(SECTOR) {
            let mut damaged = bytes.clone();
            let range = (sector * SECTOR).max(synced)..((sector + 1) * SECTOR).min(bytes.len());
            damaged[range].fill(0);
            let end = torn_offset(&damaged).unwrap();
            assert!(end == synced || end == synced + HEADER + 2000, "{end}");
            cut += 1;
        }
        assert!(cut > 3);
        // RocksDB knows a file that ends inside of a record.
        assert_eq!(torn_offset(&bytes[..synced + 600]), None);
        assert_eq!(torn_offset(&bytes[..synced + 3]), None);
    }

    #[test]
    fn torn_split_record_is_dropped_entirely() {
        let mut bytes = manifest();
        let synced = bytes.len();
        append(&mut bytes, FIRST, &vec![7; BLOCK - synced - HEADER]);
        let last = bytes.len();
        append(&mut bytes, LAST, &[7; 3000]);
        bytes[last..last + SECTOR].fill(0);
        assert_eq!(torn_offset(&bytes), Some(synced));
    }

    #[test]
    fn damage_is_not_repaired() {
        let bytes = manifest();
        for offset in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[offset] ^= 1;
            assert_eq!(torn_offset(&flipped), None, "byte {offset}");
        }
    }
}
