//! The wire format for sending an engine's files to another member: a list of names and lengths, then the content of
//! each file with its CRC-32C. Integers are big-endian.
//!
//! ```text
//! number of files: u32
//! for each file:   length of its name: u8, name, length of its content: u64
//! for each file:   content, CRC-32C of the content: u32
//! ```
//!
//! The reader treats all input as untrusted. The engine itself checks whether a name is one of its files.

use std::{
    collections::HashSet,
    io::{self, ErrorKind, Read, Write},
    time::{Duration, Instant},
};

/// Maximum number of files. RocksDB makes files of 64 MiB; small ones are merged soon.
const MAX_FILES: usize = 100_000;
/// Maximum length of a name, in bytes.
const MAX_NAME_BYTES: usize = 64;
/// Bytes that are read and written at once.
const CHUNK_BYTES: u64 = 256 << 10;

/// A file in the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedFile {
    /// The file's name: letters, digits, `-`, `_` and `.`, and never a path.
    pub name: String,
    /// The length of the file's content.
    pub bytes: u64,
}

/// Writes the list of files that precedes their contents.
///
/// # Errors
/// A list that [`read_list`] would refuse, and the sink's errors.
pub fn write_list(files: &[ListedFile], sink: &mut impl Write) -> io::Result<()> {
    check_list(files)?;
    sink.write_all(&(files.len() as u32).to_be_bytes())?;
    for file in files {
        sink.write_all(&[file.name.len() as u8])?;
        sink.write_all(file.name.as_bytes())?;
        sink.write_all(&file.bytes.to_be_bytes())?;
    }
    Ok(())
}

/// Reads the list. Each name occurs once and is a plain file name, and the sum of all lengths fits into a `u64`.
///
/// # Errors
/// `InvalidData` with the problem, and the source's errors.
pub fn read_list(source: &mut impl Read) -> io::Result<Vec<ListedFile>> {
    let count = u32::from_be_bytes(read_array(source)?) as usize;
    if count > MAX_FILES {
        return Err(invalid_data(format!("{count} files")));
    }
    // The count is untrusted, so the list grows only with the entries that actually arrive.
    let mut files = Vec::new();
    for _ in 0..count {
        let [name_length] = read_array(source)?;
        let mut name = vec![0; name_length.into()];
        source.read_exact(&mut name)?;
        let name = String::from_utf8(name)
            .map_err(|_| invalid_data("a file name that is not valid UTF-8"))?;
        let bytes = u64::from_be_bytes(read_array(source)?);
        files.push(ListedFile { name, bytes });
    }
    check_list(&files)?;
    Ok(files)
}

/// Checks the number of files, that each name is safe and unique, and that the total size does not overflow.
fn check_list(files: &[ListedFile]) -> io::Result<()> {
    if files.len() > MAX_FILES {
        return Err(invalid_data(format!("{} files", files.len())));
    }
    let mut names = HashSet::new();
    let mut total_bytes: u64 = 0;
    for ListedFile { name, bytes } in files {
        if !is_plain_file_name(name) || !names.insert(name) {
            return Err(invalid_data(format!("a file with the name {name:?}")));
        }
        total_bytes = total_bytes
            .checked_add(*bytes)
            .ok_or_else(|| invalid_data("more bytes than any disk holds"))?;
    }
    Ok(())
}

/// Whether `name` is a simple file name, which cannot lead out of its folder.
fn is_plain_file_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(is_allowed)
}

/// Copies `length` bytes of a file from the disk to the other member. `pace` is called after each chunk with
/// the time that the disk took for it, and may wait.
///
/// # Errors
/// The file is shorter than `length`, or reading or writing fails.
pub fn write_content(
    file: &mut impl Read,
    length: u64,
    sink: &mut impl Write,
    mut pace: impl FnMut(Duration),
) -> io::Result<()> {
    let checksum = copy_with_checksum(file, length, |chunk, read_time| {
        sink.write_all(chunk)?;
        pace(read_time);
        io::Result::Ok(())
    })?;
    sink.write_all(&checksum.to_be_bytes())
}

/// Copies `length` bytes of a file from the other member to `write`. Returns its CRC-32C.
///
/// # Errors
/// `InvalidData` if the content differs from its checksum, and the errors of `source` and `write`.
pub fn read_content<E: From<io::Error>>(
    source: &mut impl Read,
    length: u64,
    mut write: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<u32, E> {
    let checksum = copy_with_checksum(source, length, |chunk, _| write(chunk))?;
    let expected = u32::from_be_bytes(read_array(source)?);
    if checksum == expected {
        Ok(checksum)
    } else {
        Err(invalid_data("a file differs from its checksum").into())
    }
}

/// Passes `length` bytes of `source` to `write` in chunks, and returns their CRC-32C. `write` also gets the time that
/// reading the chunk took, so that it can throttle the disk.
fn copy_with_checksum<E: From<io::Error>>(
    source: &mut impl Read,
    length: u64,
    mut write: impl FnMut(&[u8], Duration) -> Result<(), E>,
) -> Result<u32, E> {
    let mut chunk = vec![0; length.min(CHUNK_BYTES) as usize];
    let mut remaining = length;
    let mut checksum = 0;
    while remaining > 0 {
        let chunk = &mut chunk[..remaining.min(CHUNK_BYTES) as usize];
        let started_at = Instant::now();
        source.read_exact(chunk)?;
        let read_time = started_at.elapsed();
        checksum = crc32c::crc32c_append(checksum, chunk);
        write(chunk, read_time)?;
        remaining -= chunk.len() as u64;
    }
    Ok(checksum)
}

fn read_array<const N: usize>(source: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    source.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn invalid_data(problem: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_of_length(name: &str, bytes: u64) -> ListedFile {
        let name = name.to_owned();
        ListedFile { name, bytes }
    }

    #[test]
    fn files_round_trip_with_checksums() {
        let long = vec![7; 3 * CHUNK_BYTES as usize + 5];
        let contents: [&[u8]; 3] = [b"", b"short", &long];
        let names = ["a.sst", "b.sst", "MANIFEST-1"];
        let files: Vec<_> = names
            .into_iter()
            .zip(contents)
            .map(|(name, content)| file_of_length(name, content.len() as u64))
            .collect();
        let mut sent = Vec::new();
        let mut pace_calls = 0;
        write_list(&files, &mut sent).unwrap();
        for mut content in contents {
            let bytes = content.len() as u64;
            write_content(&mut content, bytes, &mut sent, |_| pace_calls += 1).unwrap();
        }
        // `pace` is called once for each chunk: none for the empty file, one for the short and four for the long one.
        assert_eq!(pace_calls, 1 + 4);

        let read_files = |mut sent: &[u8]| -> io::Result<Vec<Vec<u8>>> {
            let list = read_list(&mut sent)?;
            assert_eq!(list, files);
            list.iter()
                .map(|file| {
                    let mut content = Vec::new();
                    let write = |chunk: &[u8]| content.write_all(chunk);
                    read_content(&mut sent, file.bytes, write)?;
                    Ok(content)
                })
                .collect()
        };
        assert_eq!(read_files(&sent).unwrap(), contents);

        // A truncated stream and a flipped bit in the last file are both detected.
        assert_eq!(
            read_files(&sent[..sent.len() - 1]).unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
        let offset_in_last_file = sent.len() - 100;
        sent[offset_in_last_file] ^= 1;
        assert_eq!(
            read_files(&sent).unwrap_err().kind(),
            ErrorKind::InvalidData
        );
    }

    #[test]
    fn unsafe_file_list_is_refused() {
        let assert_refused = |files: &[ListedFile]| {
            let error = write_list(files, &mut io::sink()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{files:?}");
        };
        let long = "x".repeat(MAX_NAME_BYTES + 1);
        for name in ["", ".", "..", "../a", "a/b", "/a", "a\0", "ä", &long] {
            assert_refused(&[file_of_length(name, 1)]);
        }
        // A duplicate name, and a total size that overflows.
        assert_refused(&[file_of_length("a", 1), file_of_length("a", 1)]);
        assert_refused(&[file_of_length("a", u64::MAX), file_of_length("b", 1)]);
        // A list that announces two files and then ends, and one that announces more files than would fit into memory.
        assert!(read_list(&mut &2u32.to_be_bytes()[..]).is_err());
        assert!(read_list(&mut &u32::MAX.to_be_bytes()[..]).is_err());
    }
}
