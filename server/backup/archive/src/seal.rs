//! Encryption of uploaded objects: AES-256-GCM in Tink's streaming format (`AES256_GCM_HKDF_1MB`), so that Go, Java and
//! Python can decrypt an object without Cairn. The associated data is the object's path in the archive, so an object
//! cannot be swapped for another.

use std::{
    fmt, fs,
    io::{self, ErrorKind, Read, Write},
    path::Path,
    sync::Arc,
};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hkdf::{self, HKDF_SHA256},
    hmac,
    rand::{SecureRandom, SystemRandom},
};
use base64::{Engine, prelude::BASE64_STANDARD};

use crate::error::Error;

const KEY_BYTES: usize = 32;
const PREFIX_BYTES: usize = 7;
/// Its own length, the salt, and the beginning of all nonces.
const HEADER_BYTES: usize = 1 + KEY_BYTES + PREFIX_BYTES;
const TAG_BYTES: usize = 16;
/// Bytes of a segment with its tag; the header is a part of the first one.
const SEGMENT_BYTES: usize = 1 << 20;
/// The longest file that a key is read from.
const MAX_KEY_FILE_BYTES: u64 = 1024;

/// The key of an archive.
#[derive(Clone)]
pub struct Key(Arc<[u8; KEY_BYTES]>);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// Reads a key: 32 random bytes in base64.
    ///
    /// # Errors
    /// The file has none.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let unusable = |problem: String| {
            Error::Config(format!(
                "{} has no key: {problem}. Make one with: openssl rand -base64 32",
                path.display()
            ))
        };
        let read = || -> io::Result<String> {
            let mut text = String::new();
            let file = fs::File::open(path)?;
            file.take(MAX_KEY_FILE_BYTES).read_to_string(&mut text)?;
            Ok(text)
        };
        let text = read().map_err(|error| unusable(error.to_string()))?;
        let bytes = BASE64_STANDARD
            .decode(text.trim_start_matches('\u{feff}').trim())
            .ok();
        let bytes = bytes
            .and_then(|bytes| bytes.try_into().ok())
            .ok_or_else(|| unusable("it is not 32 bytes in base64".to_owned()))?;
        Ok(Self(Arc::new(bytes)))
    }

    /// A fingerprint that distinguishes keys and reveals nothing of them: 16 hexadecimal digits.
    pub(crate) fn id(&self) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0[..]);
        hex::encode(&hmac::sign(&key, b"cairn key id").as_ref()[..8])
    }

    /// The key of one object.
    fn derive(&self, salt: &[u8], path: &str) -> io::Result<LessSafeKey> {
        let mut key = [0; KEY_BYTES];
        let info = [path.as_bytes()];
        let key = hkdf::Salt::new(HKDF_SHA256, salt)
            .extract(&self.0[..])
            .expand(&info, KeyLength)
            .and_then(|okm| okm.fill(&mut key))
            .and_then(|()| UnboundKey::new(&AES_256_GCM, &key));
        Ok(LessSafeKey::new(key.map_err(io::Error::other)?))
    }
}

/// The keys of an archive. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// Encrypts what is written, and decrypts.
    pub current: Option<Key>,
    /// Only decrypt.
    pub former: Vec<Key>,
    /// Whether backups without a key may be added to encrypted ones.
    pub allow_unencrypted: bool,
}

impl Keys {
    /// All keys that decrypt, the current one first.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Key> {
        self.current.iter().chain(&self.former)
    }
}

/// The key and associated data to encrypt one object.
#[derive(Clone, Debug)]
pub(crate) struct Encryption {
    pub key: Key,
    /// Its path in the archive.
    pub path: String,
}

/// The keys and associated data to decrypt one object. An object does not name its key, so each one is tried, as in Tink.
#[derive(Clone, Debug)]
pub(crate) struct Decryption {
    pub keys: Vec<Key>,
    /// Its path in the archive.
    pub path: String,
}

struct KeyLength;

impl hkdf::KeyType for KeyLength {
    fn len(&self) -> usize {
        KEY_BYTES
    }
}

/// The key of an object, and the nonces of its segments.
struct SegmentCipher {
    key: LessSafeKey,
    prefix: [u8; PREFIX_BYTES],
    counter: u32,
}

impl SegmentCipher {
    /// The nonce is the prefix, a 4-byte counter, and one byte that marks the last segment.
    fn next_nonce(&mut self, is_last: bool) -> io::Result<Nonce> {
        let mut nonce = [0; PREFIX_BYTES + 5];
        nonce[..PREFIX_BYTES].copy_from_slice(&self.prefix);
        nonce[PREFIX_BYTES..][..4].copy_from_slice(&self.counter.to_be_bytes());
        nonce[PREFIX_BYTES + 4] = u8::from(is_last);
        let counter = self.counter.checked_add(1);
        self.counter = counter.ok_or_else(|| io::Error::other("the object is too long"))?;
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}

/// Encrypts what is written. Call [`EncryptingWriter::finish`] at the end.
pub(crate) struct EncryptingWriter<W> {
    to: W,
    segments: SegmentCipher,
    /// Of the segment that is being filled.
    plain: Vec<u8>,
    capacity: usize,
}

impl<W: Write> EncryptingWriter<W> {
    pub fn new(key: &Key, path: &str, mut to: W) -> io::Result<Self> {
        let mut header = [0; HEADER_BYTES];
        SystemRandom::new()
            .fill(&mut header)
            .map_err(io::Error::other)?;
        header[0] = HEADER_BYTES as u8;
        let (salt, prefix) = header[1..].split_at(KEY_BYTES);
        let mut segments = SegmentCipher {
            key: key.derive(salt, path)?,
            prefix: [0; PREFIX_BYTES],
            counter: 0,
        };
        segments.prefix.copy_from_slice(prefix);
        to.write_all(&header)?;
        Ok(Self {
            to,
            segments,
            plain: Vec::with_capacity(SEGMENT_BYTES),
            capacity: SEGMENT_BYTES - TAG_BYTES - HEADER_BYTES,
        })
    }

    fn write_segment(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = self.segments.next_nonce(is_last)?;
        let key = &self.segments.key;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut self.plain)
            .map_err(io::Error::other)?;
        self.to.write_all(&self.plain)?;
        self.plain.clear();
        self.capacity = SEGMENT_BYTES - TAG_BYTES;
        Ok(())
    }

    /// Writes the last segment, without which decryption fails.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_segment(true)?;
        Ok(self.to)
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.is_empty() {
            return Ok(0);
        }
        // The last segment is never empty, unless there is no other: so a full one waits for the next byte.
        if self.plain.len() == self.capacity {
            self.write_segment(false)?;
        }
        let n = bytes.len().min(self.capacity - self.plain.len());
        self.plain.extend_from_slice(&bytes[..n]);
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Decrypts what is read.
pub(crate) struct DecryptingReader<R> {
    from: R,
    segments: SegmentCipher,
    /// The keys to try if that of `segments` does not open the first segment.
    untried: Vec<LessSafeKey>,
    /// Bytes that are read and not yet decrypted. It holds one byte more than the next segment, which shows whether
    /// that is the last one.
    sealed: Vec<u8>,
    capacity: usize,
    plain: Vec<u8>,
    offset: usize,
    is_at_end: bool,
}

impl<R: Read> DecryptingReader<R> {
    pub fn new(Decryption { keys, path }: &Decryption, mut from: R) -> io::Result<Self> {
        let mut header = [0; HEADER_BYTES];
        from.read_exact(&mut header)?;
        if usize::from(header[0]) != HEADER_BYTES {
            return Err(decryption_error());
        }

        let (salt, prefix) = header[1..].split_at(KEY_BYTES);
        let mut untried = keys
            .iter()
            .rev()
            .map(|key| key.derive(salt, path))
            .collect::<io::Result<Vec<_>>>()?;
        let mut segments = SegmentCipher {
            key: untried.pop().ok_or_else(decryption_error)?,
            prefix: [0; PREFIX_BYTES],
            counter: 0,
        };
        segments.prefix.copy_from_slice(prefix);
        Ok(Self {
            from,
            segments,
            untried,
            sealed: Vec::with_capacity(SEGMENT_BYTES + 1),
            capacity: SEGMENT_BYTES - HEADER_BYTES,
            plain: Vec::new(),
            offset: 0,
            is_at_end: false,
        })
    }

    fn read_segment(&mut self) -> io::Result<()> {
        let missing = (self.capacity + 1 - self.sealed.len()) as u64;
        self.from
            .by_ref()
            .take(missing)
            .read_to_end(&mut self.sealed)?;
        self.is_at_end = self.sealed.len() <= self.capacity;
        let next = if self.is_at_end {
            Vec::new()
        } else {
            self.sealed.split_off(self.capacity)
        };

        let nonce = self.segments.next_nonce(self.is_at_end)?;
        while let Some(other) = self.untried.pop() {
            // On a copy, because a failure overwrites the bytes.
            let nonce = Nonce::assume_unique_for_key(*nonce.as_ref());
            let mut copy = self.sealed.clone();
            match self
                .segments
                .key
                .open_in_place(nonce, Aad::empty(), &mut copy)
            {
                Ok(_) => self.untried.clear(),
                Err(_) => self.segments.key = other,
            }
        }

        let key = &self.segments.key;
        let length = key
            .open_in_place(nonce, Aad::empty(), &mut self.sealed)
            .map_err(|_| decryption_error())?
            .len();
        self.plain = std::mem::replace(&mut self.sealed, next);
        self.plain.truncate(length);
        self.offset = 0;
        self.capacity = SEGMENT_BYTES;
        Ok(())
    }
}

impl<R: Read> Read for DecryptingReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.offset == self.plain.len() {
            if self.is_at_end {
                return Ok(0);
            }
            self.read_segment()?;
        }
        let n = to.len().min(self.plain.len() - self.offset);
        to[..n].copy_from_slice(&self.plain[self.offset..][..n]);
        self.offset += n;
        Ok(n)
    }
}

/// A segment cannot be decrypted.
#[derive(Debug, thiserror::Error)]
#[error("it cannot be decrypted with this key")]
pub(crate) struct DecryptionError;

fn decryption_error() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, DecryptionError)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Key {
        Key(Arc::new([byte; KEY_BYTES]))
    }

    fn seal(content: &[u8], step: usize) -> Vec<u8> {
        let mut sealed = EncryptingWriter::new(&key(1), "log/a", Vec::new()).unwrap();
        content
            .chunks(step)
            .for_each(|part| sealed.write_all(part).unwrap());
        sealed.finish().unwrap()
    }

    fn open(keys: &[u8], path: &str, sealed: &[u8]) -> io::Result<Vec<u8>> {
        let decryption = Decryption {
            keys: keys.iter().copied().map(key).collect(),
            path: path.to_owned(),
        };
        let mut content = Vec::new();
        DecryptingReader::new(&decryption, sealed)?.read_to_end(&mut content)?;
        Ok(content)
    }

    #[test]
    fn decryption_needs_right_key_path_and_bytes() {
        let first_segment = SEGMENT_BYTES - HEADER_BYTES - TAG_BYTES;
        let later_segment = SEGMENT_BYTES - TAG_BYTES;
        for length in [
            0,
            1,
            1000,
            first_segment - 1,
            first_segment,
            first_segment + 1,
            first_segment + later_segment,
            first_segment + later_segment + 1,
        ] {
            let content: Vec<u8> = (0..length).map(|n| (n / 7) as u8).collect();
            let sealed = seal(&content, 100_000);

            for keys in [&[1][..], &[1, 2], &[2, 1, 3], &[3, 2, 1]] {
                assert_eq!(open(keys, "log/a", &sealed).unwrap(), content);
            }

            for keys in [&[][..], &[2], &[2, 3]] {
                assert!(open(keys, "log/a", &sealed).is_err());
            }
            assert!(open(&[1], "log/b", &sealed).is_err());

            for cut in [0, 1, HEADER_BYTES, sealed.len() - 1, SEGMENT_BYTES] {
                let cut = cut.min(sealed.len() - 1);
                assert!(
                    open(&[1], "log/a", &sealed[..cut]).is_err(),
                    "{length} {cut}"
                );
            }

            let mut changed = sealed.clone();
            changed[sealed.len() / 2] ^= 1;
            assert!(open(&[1], "log/a", &changed).is_err());
        }
    }

    #[test]
    fn keys_are_32_bytes_in_base64() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        assert!(Key::read(&path).is_err());
        for (text, is_good) in [
            ("AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=\n", true),
            ("AQEB", false),
            ("secret", false),
            ("", false),
        ] {
            fs::write(&path, text).unwrap();
            assert_eq!(Key::read(&path).is_ok(), is_good, "{text}");
        }
    }
}
