//! An engine's files on their way to another member: a list of names and lengths, then the content of each file with its
//! CRC-32C. Integers are big-endian.
//!
//! ```text
//! number of files: u32
//! for each file:   length of its name: u8, name, length of its content: u64
//! for each file:   content, CRC-32C of the content: u32
//! ```
//!
//! The reader trusts no byte. Whether a name belongs to an engine is for the engine to say.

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
    /// Its name: letters, digits, `-`, `_` and `.`, and never a path.
    pub name: String,
    /// Length of its content.
    pub bytes: u64,
}

/// Writes the list.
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
    // Allocates by what was received, not by what was announced.
    let mut files = Vec::new();
    for _ in 0..count {
        let [length] = read_array(source)?;
        let mut name = vec![0; length.into()];
        source.read_exact(&mut name)?;
        let name = String::from_utf8(name)
            .map_err(|_| invalid_data("a file name that is not valid UTF-8"))?;
        let bytes = u64::from_be_bytes(read_array(source)?);
        files.push(ListedFile { name, bytes });
    }
    check_list(&files)?;
    Ok(files)
}

fn check_list(files: &[ListedFile]) -> io::Result<()> {
    if files.len() > MAX_FILES {
        return Err(invalid_data(format!("{} files", files.len())));
    }
    let mut names = HashSet::new();
    let mut sum: u64 = 0;
    for ListedFile { name, bytes } in files {
        if !is_plain(name) || !names.insert(name) {
            return Err(invalid_data(format!("a file with the name {name:?}")));
        }
        let next = sum.checked_add(*bytes);
        sum = next.ok_or_else(|| invalid_data("more bytes than any disk holds"))?;
    }
    Ok(())
}

/// Whether it names a file in a folder, and nothing else.
fn is_plain(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(is_allowed)
}

/// Copies the content of a file, `bytes` long, from the disk to the other member. `pace` is called after each chunk with
/// the time that the disk took for it, and may wait.
///
/// # Errors
/// A file that is shorter, and the errors of both sides.
pub fn write_content(
    file: &mut impl Read,
    bytes: u64,
    sink: &mut impl Write,
    mut pace: impl FnMut(Duration),
) -> io::Result<()> {
    let checksum = copy(file, bytes, |chunk, took| {
        sink.write_all(chunk)?;
        pace(took);
        io::Result::Ok(())
    })?;
    sink.write_all(&checksum.to_be_bytes())
}

/// Copies the content of a file, `bytes` long, from the other member to `write`. Returns its CRC-32C.
///
/// # Errors
/// `InvalidData` if the content differs from its checksum, and the errors of both sides.
pub fn read_content<E: From<io::Error>>(
    source: &mut impl Read,
    bytes: u64,
    mut write: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<u32, E> {
    let checksum = copy(source, bytes, |chunk, _| write(chunk))?;
    let expected = u32::from_be_bytes(read_array(source)?);
    if checksum == expected {
        Ok(checksum)
    } else {
        Err(invalid_data("a file differs from its checksum").into())
    }
}

fn copy<E: From<io::Error>>(
    source: &mut impl Read,
    bytes: u64,
    mut write: impl FnMut(&[u8], Duration) -> Result<(), E>,
) -> Result<u32, E> {
    let mut chunk = vec![0; bytes.min(CHUNK_BYTES) as usize];
    let mut remaining = bytes;
    let mut checksum = 0;
    while remaining > 0 {
        let chunk = &mut chunk[..remaining.min(CHUNK_BYTES) as usize];
        let began = Instant::now();
        source.read_exact(chunk)?;
        let took = began.elapsed();
        checksum = crc32c::crc32c_append(checksum, chunk);
        write(chunk, took)?;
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

    fn listed(name: &str, bytes: u64) -> ListedFile {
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
            .map(|(name, content)| listed(name, content.len() as u64))
            .collect();
        let mut sent = Vec::new();
        let mut paces = 0;
        write_list(&files, &mut sent).unwrap();
        for mut content in contents {
            let bytes = content.len() as u64;
            write_content(&mut content, bytes, &mut sent, |_| paces += 1).unwrap();
        }
        assert_eq!(paces, 1 + 4);

        let read = |mut sent: &[u8]| -> io::Result<Vec<Vec<u8>>> {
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
        assert_eq!(read(&sent).unwrap(), contents);
        assert_eq!(
            read(&sent[..sent.len() - 1]).unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
        let last = sent.len() - 100;
        sent[last] ^= 1;
        assert_eq!(read(&sent).unwrap_err().kind(), ErrorKind::InvalidData);
    }

    #[test]
    fn unsafe_file_list_is_refused() {
        let refused = |files: &[ListedFile]| {
            let error = write_list(files, &mut io::sink()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{files:?}");
        };
        let long = "x".repeat(MAX_NAME_BYTES + 1);
        for name in ["", ".", "..", "../a", "a/b", "/a", "a\0", "ä", &long] {
            refused(&[listed(name, 1)]);
        }
        refused(&[listed("a", 1), listed("a", 1)]);
        refused(&[listed("a", u64::MAX), listed("b", 1)]);
        // A count without files, and one that would take all memory.
        assert!(read_list(&mut &2u32.to_be_bytes()[..]).is_err());
        assert!(read_list(&mut &u32::MAX.to_be_bytes()[..]).is_err());
    }
}
