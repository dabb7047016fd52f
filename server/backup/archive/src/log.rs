//! Encodes and decodes log objects, which hold consecutive raft entries in an archive.

use std::io::{Read, Write};

use prost::Message;
use proto::{cairnpb::LogObject, raftpb::Entry};

use crate::{
    error::Error,
    layout::LogName,
    seal::{DecryptingReader, Decryption, EncryptingWriter, Encryption},
};

/// zstd's default level. Higher levels take several times the CPU to save a few percent.
const ZSTD_LEVEL: i32 = 3;
/// Maximum size of a log object after decompression. It is far above the usual 4 MiB, to allow one very long entry.
const MAX_CONTENT_BYTES: u64 = 1 << 30;

/// Compresses a log object, and encrypts it if there is a key.
///
/// # Errors
/// The compression or the encryption fails.
pub(crate) fn encode(
    object: &LogObject,
    encryption: Option<&Encryption>,
) -> std::io::Result<Vec<u8>> {
    match encryption {
        Some(Encryption { key, path }) => {
            compress(object, EncryptingWriter::new(key, path, Vec::new())?)?.finish()
        }
        None => compress(object, Vec::new()),
    }
}

fn compress<W: Write>(object: &LogObject, to: W) -> std::io::Result<W> {
    let mut encoder = zstd::Encoder::new(to, ZSTD_LEVEL)?;
    encoder.include_checksum(true)?;
    encoder.write_all(&object.encode_to_vec())?;
    encoder.finish()
}

/// Reads a log object that is not encrypted.
///
/// # Errors
/// The object is damaged, or its content does not match its name.
pub fn decode_plain(name: &LogName, bytes: &[u8]) -> Result<LogObject, Error> {
    decode(name, bytes, None)
}

/// Decodes a log object, and checks that it holds exactly the entries that its name specifies.
///
/// # Errors
/// The object is damaged, or cannot be decrypted.
pub(crate) fn decode(
    name: &LogName,
    bytes: &[u8],
    decryption: Option<&Decryption>,
) -> Result<LogObject, Error> {
    let damaged = |problem: String| Error::Damaged {
        path: name.to_string(),
        problem,
    };
    let decryption_or_zstd_error =
        |error: &std::io::Error| Error::content(&name.to_string(), error);

    let mut content = Vec::new();
    let compressed: Box<dyn Read + '_> = match decryption {
        Some(decryption) => {
            let compressed = DecryptingReader::new(decryption, bytes);
            Box::new(compressed.map_err(|error| decryption_or_zstd_error(&error))?)
        }
        None => Box::new(bytes),
    };
    let decoder =
        zstd::Decoder::new(compressed).map_err(|error| decryption_or_zstd_error(&error))?;
    decoder
        .take(MAX_CONTENT_BYTES + 1)
        .read_to_end(&mut content)
        .map_err(|error| decryption_or_zstd_error(&error))?;
    if content.len() as u64 > MAX_CONTENT_BYTES {
        return Err(damaged("it is too long".to_owned()));
    }

    let object = LogObject::decode(bytes::Bytes::from(content))
        .map_err(|error| damaged(error.to_string()))?;
    if object.before != Some(name.before) || object.last != Some(name.last) {
        return Err(damaged("its content does not match its name".to_owned()));
    }

    let expected_indexes = (name.before.index..name.last.index).map(|index| index + 1);
    if !object.entries.iter().map(Entry::index).eq(expected_indexes) {
        return Err(damaged("entries are missing in it".to_owned()));
    }
    Ok(object)
}
