//! Repairs the torn end of RocksDB's manifest, which RocksDB would report as corruption.
//!
//! The manifest lists a database's files. RocksDB appends a record for each change, and then syncs it. A power cut in
//! between may leave any subset of the written sectors, and RocksDB refuses to open a manifest with a missing sector.
//! An unsynced record never took effect, so it is cut off. As in the raft log, a record counts as torn if one of its
//! sectors never reached the disk. Everything else is left to RocksDB: it accepts a file that ends inside a record, and
//! reports real damage.

use std::{
    fs::{self, OpenOptions},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

/// The unit that a disk writes atomically, in bytes.
const SECTOR_BYTES: usize = 512;
/// Records do not reach across the borders of blocks of this many bytes; longer ones are split.
const BLOCK_BYTES: usize = 32 << 10;
/// The bytes of a record's header: its checksum, its length and its type.
const HEADER_BYTES: usize = 4 + 2 + 1;
/// The types of records: a whole record, or the first, a middle or the last part of a split one.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// What RocksDB adds to a checksum that it stores.
const CRC_MASK_DELTA: u32 = 0xa282_ead8;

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

/// The manifest in use and the length to cut it to, if its end is torn.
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
    let mut is_inside_split_record = false;
    loop {
        let block_rest = BLOCK_BYTES - offset % BLOCK_BYTES;
        // RocksDB pads the end of a block that has no room for a header.
        if block_rest < HEADER_BYTES {
            offset += block_rest;
        }
        if offset >= bytes.len() {
            // RocksDB itself ignores a split record whose last part is missing.
            return None;
        }
        match parse_record(bytes, offset) {
            Record::Valid(kind, end) => {
                match (kind, is_inside_split_record) {
                    (FULL, false) | (LAST, true) => complete_end = end,
                    (FIRST, false) | (MIDDLE, true) => {}
                    // Parts out of order are damage, which RocksDB reports.
                    _ => return None,
                }
                is_inside_split_record = matches!(kind, FIRST | MIDDLE);
                offset = end;
            }
            Record::Torn => return Some(complete_end),
            Record::TruncatedOrDamaged => return None,
        }
    }
}

enum Record {
    /// An intact record, with its type and its end offset.
    Valid(u8, usize),
    /// A record of which a whole sector never reached the disk.
    Torn,
    /// A truncated or damaged record, which is left to RocksDB.
    TruncatedOrDamaged,
}

fn parse_record(bytes: &[u8], offset: usize) -> Record {
    let header = offset..offset + HEADER_BYTES;
    // The header has four bytes of checksum, the low and the high byte of the length, and the type.
    let Some(&[a, b, c, d, low, high, kind]) = bytes.get(header.clone()) else {
        return Record::TruncatedOrDamaged;
    };
    let end = header.end + usize::from(u16::from_le_bytes([low, high]));
    // The checksum covers the type, which is the header's last byte, and the data.
    let Some(checksummed) = bytes.get(header.end - 1..end) else {
        return Record::TruncatedOrDamaged;
    };
    let sum = masked_crc(checksummed);
    let is_intact = sum == u32::from_le_bytes([a, b, c, d]);
    if is_intact && (FULL..=LAST).contains(&kind) {
        Record::Valid(kind, end)
    } else if !is_intact && has_empty_sector(&bytes[..end], offset) {
        Record::Torn
    } else {
        Record::TruncatedOrDamaged
    }
}

/// The checksum in the form that RocksDB stores.
fn masked_crc(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
        .rotate_right(15)
        .wrapping_add(CRC_MASK_DELTA)
}

/// Whether any sector is all zeros, looking only at its part within `bytes[offset..]`.
fn has_empty_sector(bytes: &[u8], mut offset: usize) -> bool {
    while offset < bytes.len() {
        let next = (offset / SECTOR_BYTES + 1) * SECTOR_BYTES;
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

    fn append_record(bytes: &mut Vec<u8>, kind: u8, data: &[u8]) {
        if BLOCK_BYTES - bytes.len() % BLOCK_BYTES < HEADER_BYTES {
            bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
        }
        let checksummed = [&[kind], data].concat();
        let sum = masked_crc(&checksummed);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes.extend_from_slice(&(data.len() as u16).to_le_bytes());
        bytes.extend_from_slice(&checksummed);
    }

    fn manifest() -> Vec<u8> {
        let mut bytes = Vec::new();
        for length in [100, 1000, 30] {
            append_record(&mut bytes, FULL, &vec![7; length]);
        }
        bytes
    }

    #[test]
    fn intact_manifest_is_not_truncated() {
        let mut bytes = manifest();
        assert_eq!(torn_offset(&bytes), None);
        let rest = BLOCK_BYTES - bytes.len() - HEADER_BYTES;
        append_record(&mut bytes, FIRST, &vec![7; rest]);
        append_record(&mut bytes, LAST, &[7; 3000]);
        assert_eq!(torn_offset(&bytes), None);
        assert_eq!(torn_offset(&[]), None);
    }

    #[test]
    fn lost_sector_truncates_the_tail() {
        let mut bytes = manifest();
        let synced = bytes.len();
        append_record(&mut bytes, FULL, &[7; 2000]);
        append_record(&mut bytes, FULL, &[7; 100]);
        let mut damaged_sectors = 0;
        // Lose each sector of the two unsynced records in turn. The cut is before the record that lost it.
        for sector in synced / SECTOR_BYTES..bytes.len().div_ceil(SECTOR_BYTES) {
            let mut damaged = bytes.clone();
            let range =
                (sector * SECTOR_BYTES).max(synced)..((sector + 1) * SECTOR_BYTES).min(bytes.len());
            damaged[range].fill(0);
            let end = torn_offset(&damaged).unwrap();
            assert!(
                end == synced || end == synced + HEADER_BYTES + 2000,
                "{end}"
            );
            damaged_sectors += 1;
        }
        assert!(damaged_sectors > 3);
        // A file that ends inside a record is not cut, because RocksDB handles that itself.
        assert_eq!(torn_offset(&bytes[..synced + 600]), None);
        assert_eq!(torn_offset(&bytes[..synced + 3]), None);
    }

    #[test]
    fn torn_split_record_is_dropped_entirely() {
        let mut bytes = manifest();
        let synced = bytes.len();
        append_record(
            &mut bytes,
            FIRST,
            &vec![7; BLOCK_BYTES - synced - HEADER_BYTES],
        );
        let last = bytes.len();
        append_record(&mut bytes, LAST, &[7; 3000]);
        bytes[last..last + SECTOR_BYTES].fill(0);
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
