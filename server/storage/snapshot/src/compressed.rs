//! Snapshot files in gzip, and in zip as k3s and RKE2 keep them.

use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::FileExt,
    path::Path,
};

use flate2::read::{DeflateDecoder, MultiGzDecoder};
use rawzip::{CompressionMethod, RECOMMENDED_BUFFER_SIZE, ZipArchive};
use wal::{OsVfs, Vfs};

/// The maximum size of the content. etcd advises at most 8 GiB.
const MAX_BYTES: u64 = 128 << 30;
/// The content leaves this part of the free space, because a member may use the same disk.
const RESERVE_DIVISOR: u64 = 4;

/// Returns the content of a compressed file as a file without a name in `scratch`, and any other file as it is.
pub(crate) fn decompress(file: File, scratch: &Path) -> io::Result<File> {
    let mut magic = [0; 4];
    file.read_at(&mut magic, 0)?;
    match magic {
        [0x1f, 0x8b, ..] => copy_within(MultiGzDecoder::new(file), scratch, MAX_BYTES),
        [b'P', b'K', 3, 4] | [b'P', b'K', 5, 6] => unzip(file, scratch),
        _ => Ok(file),
    }
}

fn unzip(file: File, scratch: &Path) -> io::Result<File> {
    let mut buffer = vec![0; RECOMMENDED_BUFFER_SIZE];
    let archive = ZipArchive::from_file(file, &mut buffer).map_err(io::Error::other)?;
    let mut records = archive.entries(&mut buffer);
    let mut found = None;
    while let Some(record) = records.next_entry().map_err(io::Error::other)? {
        // macOS adds a folder with the attributes of each file.
        let is_content = !record.is_dir() && !record.file_path().as_ref().starts_with(b"__MACOSX/");
        if is_content
            && found
                .replace((record.wayfinder(), record.compression_method()))
                .is_some()
        {
            return Err(io::Error::other("it has more than one file"));
        }
    }

    let (position, method) = found.ok_or_else(|| io::Error::other("it has no file"))?;
    let entry = archive.get_entry(position).map_err(io::Error::other)?;
    match method {
        CompressionMethod::STORE => {
            copy_within(entry.verifying_reader(entry.reader()), scratch, MAX_BYTES)
        }
        CompressionMethod::DEFLATE => copy_within(
            entry.verifying_reader(DeflateDecoder::new(entry.reader())),
            scratch,
            MAX_BYTES,
        ),
        _ => Err(io::Error::other("its method of compression is not deflate")),
    }
}

fn copy_within(content: impl Read, scratch: &Path, max_bytes: u64) -> io::Result<File> {
    let mut copy = tempfile::tempfile_in(scratch)?;
    let free = OsVfs::new().free_bytes(scratch)?;
    let limit = max_bytes.min(free - free / RESERVE_DIVISOR);
    if io::copy(&mut content.take(limit + 1), &mut copy)? > limit {
        return Err(io::Error::other(format!(
            "it has more than the {limit} bytes that it may take there"
        )));
    }
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_content_is_refused() {
        let error = copy_within(io::repeat(0), &std::env::temp_dir(), 1000).unwrap_err();
        assert!(
            error.to_string().contains("more than the 1000 bytes"),
            "{error}"
        );
    }
}
