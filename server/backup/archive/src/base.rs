//! Compresses databases for an archive and decompresses them, in bounded memory.

use std::{
    fs::File,
    io::{self, BufReader, BufWriter, Read, Write},
    panic::resume_unwind,
    path::Path,
    thread,
};

use aws_lc_rs::digest;
use bytes::Bytes;
use tokio::sync::mpsc;

use crate::seal::{DecryptingReader, Decryption, EncryptingWriter, Encryption};

/// The objects of a Kubernetes take 8% more than with zstd's default level, and half of the time.
const ZSTD_LEVEL: i32 = 1;
/// More threads would only wait for the one that computes the checksum.
const MAX_ZSTD_THREADS: usize = 4;
/// Minimum size of a part of a multipart upload: S3 requires 5 MiB.
const MIN_PART_BYTES: usize = 5 << 20;
/// S3 accepts 10,000 parts. Planning for fewer leaves a margin for data that compression and encryption make longer.
const TARGET_PART_COUNT: u64 = 9_000;
/// The size of the buffers for copying a database.
const CHUNK_BYTES: usize = 1 << 20;
const QUEUED_CHUNKS: usize = 2;

/// The length and checksum of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checksum {
    pub bytes: u64,
    pub sha256: String,
}

/// Compresses a file, encrypts it if there is a key, and sends the result to `parts` in equal sizes, except for the
/// last part. Returns the checksum of the original file.
pub(crate) fn compress(
    file: File,
    encryption: Option<&Encryption>,
    parts: &mpsc::Sender<Bytes>,
) -> io::Result<Checksum> {
    let part_size = usize::try_from(file.metadata()?.len() / TARGET_PART_COUNT)
        .map_err(io::Error::other)?
        .max(MIN_PART_BYTES);
    let writer = PartWriter {
        part_size,
        part: Vec::with_capacity(part_size),
        parts,
    };
    let (checksum, writer) = match encryption {
        Some(Encryption { key, path }) => {
            let (checksum, encrypting) =
                compress_to(file, EncryptingWriter::new(key, path, writer)?)?;
            (checksum, encrypting.finish()?)
        }
        None => compress_to(file, writer)?,
    };
    writer.finish()?;
    Ok(checksum)
}

fn compress_to<W: Write + Send>(file: File, writer: W) -> io::Result<(Checksum, W)> {
    let mut encoder = zstd::Encoder::new(writer, ZSTD_LEVEL)?;
    let cores = thread::available_parallelism().map_or(1, usize::from);
    encoder.multithread(cores.min(MAX_ZSTD_THREADS) as u32)?;
    // zstd's own checksum lets any zstd tool detect damage. The SHA-256 that is returned goes into the manifest.
    encoder.include_checksum(true)?;
    let checksum = copy_with_checksum(&mut BufReader::new(file), &mut encoder)?;
    Ok((checksum, encoder.finish()?))
}

/// Decompresses `chunks` into a file. It stops one byte after `limit`, so that the caller can detect excess data.
pub(crate) fn decompress(
    chunks: mpsc::Receiver<Bytes>,
    decryption: Option<&Decryption>,
    destination: &Path,
    limit: u64,
) -> io::Result<Checksum> {
    let reader = ChunkReader {
        chunk: Bytes::new(),
        chunks,
    };
    let compressed: Box<dyn Read> = match decryption {
        Some(decryption) => Box::new(DecryptingReader::new(decryption, reader)?),
        None => Box::new(reader),
    };
    let decoder = zstd::Decoder::new(compressed)?;
    let mut file = BufWriter::with_capacity(CHUNK_BYTES, File::create(destination)?);
    let checksum = copy_with_checksum(&mut decoder.take(limit.saturating_add(1)), &mut file)?;
    file.flush()?;
    Ok(checksum)
}

/// A second thread writes, so that the checksum waits neither for zstd nor for the disk.
fn copy_with_checksum(from: &mut impl Read, to: &mut (impl Write + Send)) -> io::Result<Checksum> {
    let mut sha256 = digest::Context::new(&digest::SHA256);
    let mut bytes = 0;
    let (sender, chunks) = std::sync::mpsc::sync_channel::<Vec<u8>>(QUEUED_CHUNKS);
    thread::scope(|scope| {
        let writer = scope.spawn(move || chunks.iter().try_for_each(|chunk| to.write_all(&chunk)));
        // An error drops the sender too, which ends the writer.
        let sender = sender;
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            let length = from.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
            sha256.update(&chunk);
            bytes += length as u64;
            if length == 0 || sender.send(chunk).is_err() {
                drop(sender);
                return writer.join().unwrap_or_else(|panic| resume_unwind(panic));
            }
        }
    })?;
    Ok(Checksum {
        bytes,
        sha256: hex::encode(sha256.finish()),
    })
}

/// Cuts the written bytes into parts of `part_size`, and sends each to the upload.
struct PartWriter<'a> {
    part_size: usize,
    part: Vec<u8>,
    parts: &'a mpsc::Sender<Bytes>,
}

impl PartWriter<'_> {
    fn send(&mut self) -> io::Result<()> {
        let part = std::mem::replace(&mut self.part, Vec::with_capacity(self.part_size));
        let sent = self.parts.blocking_send(part.into());
        // The channel closes only if the upload has failed, and the upload reports the real error.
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
        let length = bytes.len().min(self.part_size - self.part.len());
        self.part.extend_from_slice(&bytes[..length]);
        if self.part.len() == self.part_size {
            self.send()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads chunks from a channel until it is closed. That looks like the end of the file even if the download failed, so
/// the caller must also check the sender's result.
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
        let length = to.len().min(self.chunk.len());
        to[..length].copy_from_slice(&self.chunk.split_to(length));
        Ok(length)
    }
}
