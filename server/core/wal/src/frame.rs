//! Frames: a little-endian length word, a protobuf record, zeros up to a multiple of 8 bytes.
//!
//! The low 56 bits of the word are the record's length. With `n` bytes of padding, the word's top byte is `0x80 | n`.

use std::io;

use bytes::{Bytes, BytesMut};
use prost::{
    Message,
    encoding::{decode_varint, encode_varint, encoded_len_varint},
};
use proto::walpb;

use crate::VfsFile;

// etcd's numbers for the record types.
pub(crate) const METADATA: i64 = 1;
pub(crate) const ENTRY: i64 = 2;
pub(crate) const STATE: i64 = 3;
pub(crate) const CRC: i64 = 4;
pub(crate) const SNAPSHOT: i64 = 5;

/// Bytes of the length word.
pub(crate) const LENGTH_WORD_BYTES: u64 = 8;
/// The unit that a disk writes atomically, in bytes.
pub(crate) const SECTOR_BYTES: u64 = 512;
/// Longer records are never written, so such a length is damage and not a torn write.
const MAX_RECORD_BYTES: u64 = 1 << 32;
/// The file is read in pieces of this many bytes.
const READ_CHUNK_BYTES: usize = 1 << 20;

// The protobuf keys of a record's three fields: `field number << 3 | wire type`.
const TYPE_FIELD_TAG: u8 = 1 << 3;
const CRC_FIELD_TAG: u8 = 2 << 3;
const DATA_FIELD_TAG: u8 = (3 << 3) | 2;

/// Appends a frame to `out` and returns the new running CRC. `data` is `None` for a CRC record.
pub(crate) fn encode(out: &mut Vec<u8>, running_crc: u32, kind: i64, data: Option<&[u8]>) -> u32 {
    let crc = data.map_or(running_crc, |data| crc32c::crc32c_append(running_crc, data));
    let data_field_len = data.map_or(0, |data| {
        1 + encoded_len_varint(data.len() as u64) + data.len()
    });
    // The type field takes two bytes, and the key of the CRC field takes one.
    let len = 2 + 1 + encoded_len_varint(u64::from(crc)) + data_field_len;
    // Pad to a multiple of 8 bytes, and store the amount in the length word's top byte.
    let pad = len.wrapping_neg() % LENGTH_WORD_BYTES as usize;
    let mut word = len as u64;
    if pad > 0 {
        word |= (0x80 | pad as u64) << 56;
    }
    out.extend_from_slice(&word.to_le_bytes());
    out.push(TYPE_FIELD_TAG);
    encode_varint(kind as u64, out);
    out.push(CRC_FIELD_TAG);
    encode_varint(u64::from(crc), out);
    if let Some(data) = data {
        out.push(DATA_FIELD_TAG);
        encode_varint(data.len() as u64, out);
        out.extend_from_slice(data);
    }
    out.resize(out.len() + pad, 0);
    crc
}

/// What is found at an offset of a segment.
#[derive(Debug)]
pub(crate) enum Frame {
    /// A record that parsed. Its CRC is not checked yet.
    Record {
        record: walpb::Record,
        /// The bytes of the record and its padding, as they are in the file.
        raw: Bytes,
    },
    /// End of the file, or a zero length word followed by zeros: nothing was written from here on.
    End,
    /// The file ends inside the frame.
    Truncated,
    /// A whole frame whose record does not parse.
    Garbled { raw: Bytes, problem: String },
    /// A length word that neither Cairn nor etcd would write.
    InvalidLength(u64),
}

/// Whether a record looks torn by a power cut: one of the sectors that it spans holds only zeros of it, as if that
/// sector never reached the disk. `raw` starts right after the length word at `offset`.
pub(crate) fn is_torn(raw: &[u8], offset: u64) -> bool {
    let mut position = offset + LENGTH_WORD_BYTES;
    let mut rest = raw;
    while !rest.is_empty() {
        let len_in_sector = ((SECTOR_BYTES - position % SECTOR_BYTES) as usize).min(rest.len());
        if rest[..len_in_sector].iter().all(|b| *b == 0) {
            return true;
        }
        position += len_in_sector as u64;
        rest = &rest[len_in_sector..];
    }
    false
}

/// Parses the record at the start of `raw` by its own field lengths, ignoring the length word. Returns `None` unless it
/// has its fields once each and in order, as every writer writes them.
pub(crate) fn parse_complete_record(raw: &[u8]) -> Option<walpb::Record> {
    let mut rest = raw;
    // Consumes `key` and the varint after it. For the data field, that varint is the length.
    let mut read_varint_field = |key: u8| {
        rest.first().filter(|found| **found == key)?;
        rest = &rest[1..];
        decode_varint(&mut rest).ok()
    };
    let kind = read_varint_field(TYPE_FIELD_TAG)?;
    let crc = read_varint_field(CRC_FIELD_TAG)?;
    let data = match read_varint_field(DATA_FIELD_TAG) {
        Some(length) => Some(rest.get(..usize::try_from(length).ok()?)?),
        None => None,
    };
    Some(walpb::Record {
        r#type: Some(kind as i64),
        crc: u32::try_from(crc).ok(),
        data: data.map(Bytes::copy_from_slice),
    })
}

/// Reads the frames of one segment in order.
pub(crate) struct FrameReader<'a, F> {
    file: &'a F,
    file_len: u64,
    offset: u64,
    buffer: Bytes,
}

impl<'a, F: VfsFile> FrameReader<'a, F> {
    pub(crate) fn new(file: &'a F, offset: u64) -> io::Result<Self> {
        Ok(Self {
            file,
            file_len: file.len()?,
            offset,
            buffer: Bytes::new(),
        })
    }

    /// The offset of the next frame, which is the end of the last complete record.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Bytes of the file from the offset on.
    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.file_len.saturating_sub(self.offset)
    }

    /// Reads until the buffer holds `min_len` bytes from the current offset, or the rest of the file.
    fn fill(&mut self, min_len: usize) -> io::Result<()> {
        if self.buffer.len() >= min_len {
            return Ok(());
        }
        let size = (min_len.max(READ_CHUNK_BYTES) as u64).min(self.remaining_bytes()) as usize;
        let mut chunk = BytesMut::zeroed(size);
        let read_len = self.file.read_at(&mut chunk, self.offset)?;
        chunk.truncate(read_len);
        self.buffer = chunk.freeze();
        Ok(())
    }

    /// Reads the frame at the current offset. Only a [`Frame::Record`] advances the offset.
    pub(crate) fn next(&mut self) -> io::Result<Frame> {
        self.fill(LENGTH_WORD_BYTES as usize)?;
        let Some(word) = self.buffer.first_chunk::<8>() else {
            return Ok(if self.buffer.is_empty() {
                Frame::End
            } else {
                Frame::Truncated
            });
        };

        let word = u64::from_le_bytes(*word);
        if word == 0 {
            // A zero word ends the log only if the rest of its sector is zero too. Sectors are written atomically, so a
            // power cut cannot lose the word and keep the bytes after it.
            let rest_len = (SECTOR_BYTES - self.offset % SECTOR_BYTES) as usize;
            self.fill(rest_len)?;
            let rest = &self.buffer[..rest_len.min(self.buffer.len())];
            return Ok(if rest.iter().all(|byte| *byte == 0) {
                Frame::End
            } else {
                Frame::InvalidLength(0)
            });
        }

        // The top byte is 0, or 0x80 with the number of padding bytes in its low three bits.
        let len = word & ((1 << 56) - 1);
        let top_byte = word >> 56;
        let pad = top_byte & 0x7;
        if (top_byte != 0 && top_byte & 0xf8 != 0x80) || len > MAX_RECORD_BYTES {
            return Ok(Frame::InvalidLength(word));
        }

        // The whole frame must lie within the file.
        let frame_len = LENGTH_WORD_BYTES + len + pad;
        let end = self.offset + frame_len;
        if end > self.file_len {
            return Ok(Frame::Truncated);
        }
        self.fill(frame_len as usize)?;
        if (self.buffer.len() as u64) < frame_len {
            return Ok(Frame::Truncated);
        }

        let raw = self
            .buffer
            .slice(LENGTH_WORD_BYTES as usize..frame_len as usize);
        match walpb::Record::decode(raw.slice(..len as usize)) {
            Ok(record) => {
                self.buffer = self.buffer.slice(frame_len as usize..);
                self.offset = end;
                Ok(Frame::Record { record, raw })
            }
            Err(error) => Ok(Frame::Garbled {
                raw,
                problem: error.to_string(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{MemVfs, Vfs};

    /// Describes each record in `bytes` as "type data end-offset". The last item names the `Frame` variant that ends
    /// them.
    fn describe_frames(bytes: &[u8]) -> Vec<String> {
        let vfs = MemVfs::new();
        let file = vfs.create(Path::new("/f")).unwrap();
        file.write_at(bytes, 0).unwrap();
        let mut reader = FrameReader::new(&file, 0).unwrap();
        let mut descriptions = Vec::new();
        loop {
            match reader.next().unwrap() {
                Frame::Record { record, .. } => descriptions.push(format!(
                    "{} {} {}",
                    record.r#type.unwrap(),
                    String::from_utf8_lossy(record.data.as_deref().unwrap_or_default()),
                    reader.offset()
                )),
                other => {
                    descriptions.push(
                        format!("{other:?}")
                            .split(['(', ' '])
                            .next()
                            .unwrap()
                            .into(),
                    );
                    return descriptions;
                }
            }
        }
    }

    #[test]
    fn frame_has_etcds_bytes() {
        // Every log begins with a CRC record of value 0: the length word, 4 bytes of record and 4 of padding.
        let mut out = Vec::new();
        assert_eq!(encode(&mut out, 0, CRC, None), 0);
        assert_eq!(out, b"\x04\0\0\0\0\0\0\x84\x08\x04\x10\0\0\0\0\0");
        // CRC-32C of "123456789" is the standard's check value.
        assert_eq!(
            encode(&mut Vec::new(), 0, ENTRY, Some(b"123456789")),
            0xe306_9283
        );
    }

    #[test]
    fn frames_are_read_until_zeros() {
        let mut out = Vec::new();
        let mut running_crc = 0;
        for data in [&b""[..], b"a", b"abcdefg", &[b'x'; 3_000_000]] {
            running_crc = encode(&mut out, running_crc, ENTRY, Some(data));
            assert_eq!(out.len() % 8, 0);
        }
        let length = out.len();
        out.resize(length + 64, 0);
        let descriptions = describe_frames(&out);
        // Four records of type 2 (entry), and then the end.
        assert_eq!(descriptions.len(), 5);
        assert!(descriptions[1].starts_with("2 a "));
        assert!(descriptions[3].ends_with(&length.to_string()));
        assert_eq!(descriptions[4], "End");
        // A file that ends inside a record, or inside a length word.
        assert_eq!(
            describe_frames(&out[..length - 1]).last().unwrap(),
            "Truncated"
        );
        assert_eq!(describe_frames(&out[..3]), ["Truncated"]);
    }

    #[test]
    fn invalid_length_words_are_damage() {
        // A length above the maximum, an invalid top byte, and both.
        for word in [1u64 << 40, 0x40 << 56 | 8, u64::MAX] {
            assert_eq!(
                describe_frames(&word.to_le_bytes()),
                ["InvalidLength"],
                "{word:x}"
            );
        }
        // A valid length word before bytes that are not protobuf.
        let mut garbage = 8u64.to_le_bytes().to_vec();
        garbage.extend_from_slice(&[0xff; 8]);
        assert_eq!(describe_frames(&garbage), ["Garbled"]);
    }

    #[test]
    fn torn_record_has_a_zero_sector() {
        let full = vec![1u8; 2000];
        assert!(!is_torn(&full, 0));
        // The record follows an 8-byte length word, so its parts in four sectors are 504, 512, 512 and 472 bytes long.
        let mut with_hole = full.clone();
        with_hole[504..504 + 511].fill(0);
        assert!(!is_torn(&with_hole, 0), "one byte of the sector is there");
        with_hole[504 + 511] = 0;
        assert!(is_torn(&with_hole, 0));
        assert!(
            !is_torn(&with_hole, 8),
            "no sector of its own at this offset"
        );
        let mut with_zero_end = full;
        with_zero_end[504 + 1024..].fill(0);
        assert!(is_torn(&with_zero_end, 0));
    }
}
