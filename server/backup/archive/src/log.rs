//! The content of log objects.

use std::io::{Read, Write};

use prost::Message;
use proto::{cairnpb::LogObject, raftpb::Entry};

use crate::{
    error::Error,
    layout::LogName,
    seal::{DecryptingReader, Decryption, EncryptingWriter, Encryption},
};

/// zstd's own default: more takes several times the CPU for a few percent.
pub(crate) const ZSTD_LEVEL: i32 = 3;
/// The longest content that is read. An object holds 4 MiB of entries, or a single longer one.
const MAX_CONTENT_BYTES: u64 = 1 << 30;

/// Compresses a log object, and encrypts it if there is a key.
///
/// # Errors
/// Only those of the libraries.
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
/// It is damaged, or does not hold what its name says.
pub fn decode_plain(name: &LogName, bytes: &[u8]) -> Result<LogObject, Error> {
    decode(name, bytes, None)
}

/// Reads a log object, and checks that it holds what its name says.
///
/// # Errors
/// It is damaged.
pub(crate) fn decode(
    name: &LogName,
    bytes: &[u8],
    decryption: Option<&Decryption>,
) -> Result<LogObject, Error> {
    let damaged = |problem: String| Error::Damaged {
        path: name.to_string(),
        problem,
    };
    let unreadable = |error: &std::io::Error| Error::content(&name.to_string(), error);

    let mut content = Vec::new();
    let opened: Box<dyn Read + '_> = match decryption {
        Some(decryption) => {
            let opened = DecryptingReader::new(decryption, bytes);
            Box::new(opened.map_err(|error| unreadable(&error))?)
        }
        None => Box::new(bytes),
    };
    let decoder = zstd::Decoder::new(opened).map_err(|error| unreadable(&error))?;
    decoder
        .take(MAX_CONTENT_BYTES + 1)
        .read_to_end(&mut content)
        .map_err(|error| unreadable(&error))?;
    if content.len() as u64 > MAX_CONTENT_BYTES {
        return Err(damaged("it is too long".to_owned()));
    }

    let object = LogObject::decode(bytes::Bytes::from(content))
        .map_err(|error| damaged(error.to_string()))?;
    if object.before != Some(name.before) || object.last != Some(name.last) {
        return Err(damaged("its content does not match its name".to_owned()));
    }

    let expected = (name.before.index..name.last.index).map(|index| index + 1);
    if !object.entries.iter().map(Entry::index).eq(expected) {
        return Err(damaged("entries are missing in it".to_owned()));
    }
    Ok(object)
}
