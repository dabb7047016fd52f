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
    log::LEVEL,
    seal::{Opened, Opener, Seal, Sealed},
};

/// Minimum size of a part of an upload, as S3 requires it. Up to five parts are in memory.
const MIN_PART_BYTES: usize = 5 << 20;
/// S3 accepts 10,000 parts. The rest is for data that compression and encryption make longer.
const MAX_PARTS: u64 = 9_000;
/// Bytes that are read at once.
const CHUNK: usize = 1 << 20;

/// The length and checksum of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sum {
    pub bytes: u64,
    pub sha256: String,
}

/// Compresses a file, and encrypts it if there is a key, in parts of one size.
pub(crate) fn compress(
    file: File,
    seal: Option<&Seal>,
    parts: &mpsc::Sender<Bytes>,
) -> io::Result<Sum> {
    let size = usize::try_from(file.metadata()?.len() / MAX_PARTS).map_err(io::Error::other)?;
    let size = size.max(MIN_PART_BYTES);
    let parts = PartWriter {
        size,
        part: Vec::with_capacity(size),
        parts,
    };
    let (sum, parts) = match seal {
        Some(Seal { key, path }) => {
            let (sum, sealed) = compress_to(file, Sealed::new(key, path, parts)?)?;
            (sum, sealed.finish()?)
        }
        None => compress_to(file, parts)?,
    };
    parts.finish()?;
    Ok(sum)
}

fn compress_to<W: Write>(file: File, to: W) -> io::Result<(Sum, W)> {
    let mut encoder = zstd::Encoder::new(to, LEVEL)?;
    encoder.include_checksum(true)?;
    let sum = copy(&mut BufReader::new(file), &mut encoder)?;
    Ok((sum, encoder.finish()?))
}

/// Decompresses `pieces` into a file, up to `limit` bytes.
pub(crate) fn decompress(
    pieces: mpsc::Receiver<Bytes>,
    opener: Option<&Opener>,
    to: &Path,
    limit: u64,
) -> io::Result<Sum> {
    let pieces = Pieces {
        piece: Bytes::new(),
        pieces,
    };
    let opened: Box<dyn Read> = match opener {
        Some(opener) => Box::new(Opened::new(opener, pieces)?),
        None => Box::new(pieces),
    };
    let decoder = zstd::Decoder::new(opened)?;
    let mut file = BufWriter::with_capacity(CHUNK, File::create(to)?);
    let sum = copy(&mut decoder.take(limit.saturating_add(1)), &mut file)?;
    file.flush()?;
    Ok(sum)
}

fn copy(from: &mut impl Read, to: &mut impl Write) -> io::Result<Sum> {
    let mut sum = digest::Context::new(&digest::SHA256);
    let mut chunk = vec![0; CHUNK];
    let mut bytes = 0;
    loop {
        let n = from.read(&mut chunk)?;
        if n == 0 {
            return Ok(Sum {
                bytes,
                sha256: hex::encode(sum.finish()),
            });
        }
        sum.update(&chunk[..n]);
        to.write_all(&chunk[..n])?;
        bytes += n as u64;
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
struct Pieces {
    piece: Bytes,
    pieces: mpsc::Receiver<Bytes>,
}

impl Read for Pieces {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.pieces.blocking_recv() {
                Some(piece) => self.piece = piece,
                None => return Ok(0),
            }
        }
        let n = to.len().min(self.piece.len());
        to[..n].copy_from_slice(&self.piece.split_to(n));
        Ok(n)
    }
}
