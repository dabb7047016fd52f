//! Compresses databases for an archive and decompresses them, in bounded memory.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read, Write},
    path::Path,
};

use aws_lc_rs::digest;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::{
    log::ZSTD_LEVEL,
    seal::{DecryptingReader, Decryption, EncryptingWriter, Encryption},
};

/// Minimum size of a part of an upload, as S3 requires it. Up to five parts are in memory.
const MIN_PART_BYTES: usize = 5 << 20;
/// S3 accepts 10,000 parts. The rest is for data that compression and encryption make longer.
const MAX_PARTS: u64 = 9_000;
/// Bytes that are read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// The length and checksum of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checksum {
    pub bytes: u64,
    pub sha256: String,
}

/// Compresses a file, and encrypts it if there is a key, in parts of one size.
pub(crate) fn compress(
    file: File,
    encryption: Option<&Encryption>,
    parts: &mpsc::Sender<Bytes>,
) -> io::Result<Checksum> {
    let size = usize::try_from(file.metadata()?.len() / MAX_PARTS)
        .map_err(io::Error::other)?
        .max(MIN_PART_BYTES);
    let parts = PartWriter {
        size,
        part: Vec::with_capacity(size),
        parts,
    };
    let (checksum, parts) = match encryption {
        Some(Encryption { key, path }) => {
            let (checksum, sealed) = compress_to(file, EncryptingWriter::new(key, path, parts)?)?;
            (checksum, sealed.finish()?)
        }
        None => compress_to(file, parts)?,
    };
    parts.finish()?;
    Ok(checksum)
}

fn compress_to<W: Write>(file: File, to: W) -> io::Result<(Checksum, W)> {
    let mut encoder = zstd::Encoder::new(to, ZSTD_LEVEL)?;
    encoder.include_checksum(true)?;
    let checksum = copy_with_checksum(&mut BufReader::new(file), &mut encoder)?;
    Ok((checksum, encoder.finish()?))
}

/// Decompresses `chunks` into a file, up to `limit` bytes.
pub(crate) fn decompress(
    chunks: mpsc::Receiver<Bytes>,
    decryption: Option<&Decryption>,
    to: &Path,
    limit: u64,
) -> io::Result<Checksum> {
    let chunks = ChunkReader {
        chunk: Bytes::new(),
        chunks,
    };
    let opened: Box<dyn Read> = match decryption {
        Some(decryption) => Box::new(DecryptingReader::new(decryption, chunks)?),
        None => Box::new(chunks),
    };
    let decoder = zstd::Decoder::new(opened)?;
    let mut file = BufWriter::with_capacity(CHUNK_BYTES, File::create(to)?);
    let checksum = copy_with_checksum(&mut decoder.take(limit.saturating_add(1)), &mut file)?;
    file.flush()?;
    Ok(checksum)
}

fn copy_with_checksum(from: &mut impl Read, to: &mut impl Write) -> io::Result<Checksum> {
    let mut sha256 = digest::Context::new(&digest::SHA256);
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut bytes = 0;
    loop {
        let length = from.read(&mut chunk)?;
        if length == 0 {
            return Ok(Checksum {
                bytes,
                sha256: hex::encode(sha256.finish()),
            });
        }
        sha256.update(&chunk[..length]);
        to.write_all(&chunk[..length])?;
        bytes += length as u64;
    }
}

/// Cuts what is written into parts.
struct PartWriter<'a> {
    size: usize,
    part: Vec<u8>,
    parts: &'a mpsc::Sender<Bytes>,
}

impl PartWriter<'_> {
    fn send(&mut self) -> io::Result<()> {
        let part = std::mem::replace(&mut self.part, Vec::with_capacity(self.size));
        let sent = self.parts.blocking_send(part.into());
        // The upload has failed, and says why.
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn finish(mut self) -> io::Result<()> {
        if self.part.is_empty() {
            Ok(())
        } else {
            self.send()
        }
    }
}

impl Write for PartWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let n = bytes.len().min(self.size - self.part.len());
        self.part.extend_from_slice(&bytes[..n]);
        if self.part.len() == self.size {
            self.send()?;
        }
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads from a channel of pieces, until it is closed. The sender reports whether they were complete.
struct ChunkReader {
    chunk: Bytes,
    chunks: mpsc::Receiver<Bytes>,
}

impl Read for ChunkReader {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.chunks.blocking_recv() {
                Some(chunk) => self.chunk = chunk,
                None => return Ok(0),
            }
        }
        let n = to.len().min(self.chunk.len());
        to[..n].copy_from_slice(&self.chunk.split_to(n));
        Ok(n)
    }
}
