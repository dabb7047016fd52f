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
const SALT_BYTES: usize = KEY_BYTES;
const NONCE_PREFIX_BYTES: usize = 7;
/// An object begins with a header: one byte with the header's length, the salt, and the prefix of all nonces.
const HEADER_BYTES: usize = 1 + SALT_BYTES + NONCE_PREFIX_BYTES;
const TAG_BYTES: usize = 16;
/// The size of an encrypted segment, including its tag. The header counts as part of the first segment.
const SEGMENT_BYTES: usize = 1 << 20;
/// Maximum number of bytes that are read from a key file.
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
    /// The file cannot be read, or does not contain such a key.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let unusable = |problem: String| {
            Error::Config(format!(
                "{} has no key: {problem}. Make one with: openssl rand -base64 32",
                path.display()
            ))
        };
        let read_file = || -> io::Result<String> {
            let mut bytes = Vec::new();
            let file = fs::File::open(path)?;
            file.take(MAX_KEY_FILE_BYTES).read_to_end(&mut bytes)?;
            Ok(units::decode_text(&bytes)?.into_owned())
        };
        let text = read_file().map_err(|error| unusable(error.to_string()))?;
        let bytes = BASE64_STANDARD.decode(text.trim()).ok();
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

    /// Derives the key of one object with HKDF, from its random salt and its path.
    fn derive(&self, salt: &[u8], path: &str) -> io::Result<LessSafeKey> {
        let mut key_bytes = [0; KEY_BYTES];
        let info = [path.as_bytes()];
        let key = hkdf::Salt::new(HKDF_SHA256, salt)
            .extract(&self.0[..])
            .expand(&info, KeyLength)
            .and_then(|okm| okm.fill(&mut key_bytes))
            .and_then(|()| UnboundKey::new(&AES_256_GCM, &key_bytes));
        Ok(LessSafeKey::new(key.map_err(io::Error::other)?))
    }
}

/// The keys of an archive. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    /// The key that encrypts new objects. It also decrypts.
    pub current: Option<Key>,
    /// Earlier keys, which are used only for decryption.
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
    /// The object's path in the archive.
    pub path: String,
}

/// The keys and associated data to decrypt one object. An object does not name its key, so all keys are tried.
#[derive(Clone, Debug)]
pub(crate) struct Decryption {
    pub keys: Vec<Key>,
    /// The object's path in the archive.
    pub path: String,
}

/// The length of a derived key, in the form that HKDF's API requires.
struct KeyLength;

impl hkdf::KeyType for KeyLength {
    fn len(&self) -> usize {
        KEY_BYTES
    }
}

/// The key of an object, and the nonces of its segments.
struct SegmentCipher {
    key: LessSafeKey,
    nonce_prefix: [u8; NONCE_PREFIX_BYTES],
    counter: u32,
}

impl SegmentCipher {
    /// The nonce is the prefix, a 4-byte counter, and one byte that marks the last segment.
    fn next_nonce(&mut self, is_last: bool) -> io::Result<Nonce> {
        let mut nonce = [0; NONCE_PREFIX_BYTES + 4 + 1];
        nonce[..NONCE_PREFIX_BYTES].copy_from_slice(&self.nonce_prefix);
        nonce[NONCE_PREFIX_BYTES..][..4].copy_from_slice(&self.counter.to_be_bytes());
        nonce[NONCE_PREFIX_BYTES + 4] = u8::from(is_last);
        let counter = self.counter.checked_add(1);
        self.counter = counter.ok_or_else(|| io::Error::other("the object is too long"))?;
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}

/// Encrypts the written bytes, segment by segment. Call [`EncryptingWriter::finish`] at the end.
pub(crate) struct EncryptingWriter<W> {
    writer: W,
    cipher: SegmentCipher,
    /// The plaintext of the segment that is being filled. It is encrypted in place.
    buffer: Vec<u8>,
    /// How much plaintext fits into the current segment. The first segment has less room, because of the header.
    segment_capacity: usize,
}

impl<W: Write> EncryptingWriter<W> {
    pub fn new(key: &Key, path: &str, mut writer: W) -> io::Result<Self> {
        // The salt and the nonce prefix are random. The first byte is then overwritten with the header's length.
        let mut header = [0; HEADER_BYTES];
        SystemRandom::new()
            .fill(&mut header)
            .map_err(io::Error::other)?;
        header[0] = HEADER_BYTES as u8;
        let (salt, nonce_prefix) = header[1..].split_at(SALT_BYTES);
        let mut cipher = SegmentCipher {
            key: key.derive(salt, path)?,
            nonce_prefix: [0; NONCE_PREFIX_BYTES],
            counter: 0,
        };
        cipher.nonce_prefix.copy_from_slice(nonce_prefix);
        writer.write_all(&header)?;
        Ok(Self {
            writer,
            cipher,
            buffer: Vec::with_capacity(SEGMENT_BYTES),
            // The header counts as part of the first segment.
            segment_capacity: SEGMENT_BYTES - TAG_BYTES - HEADER_BYTES,
        })
    }

    fn write_segment(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = self.cipher.next_nonce(is_last)?;
        let key = &self.cipher.key;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut self.buffer)
            .map_err(io::Error::other)?;
        self.writer.write_all(&self.buffer)?;
        self.buffer.clear();
        self.segment_capacity = SEGMENT_BYTES - TAG_BYTES;
        Ok(())
    }

    /// Writes the last segment, without which decryption fails.
    pub fn finish(mut self) -> io::Result<W> {
        self.write_segment(true)?;
        Ok(self.writer)
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.is_empty() {
            return Ok(0);
        }
        // A full segment is written only when more bytes follow, because the last segment must be marked as such.
        if self.buffer.len() == self.segment_capacity {
            self.write_segment(false)?;
        }
        let length = bytes.len().min(self.segment_capacity - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

/// Decrypts an object while it is read, segment by segment.
pub(crate) struct DecryptingReader<R> {
    reader: R,
    cipher: SegmentCipher,
    /// The keys to try next, last first, if the key of `cipher` does not decrypt the first segment.
    untried_keys: Vec<LessSafeKey>,
    /// Bytes that were read but not yet decrypted. One byte is read beyond the next segment, to learn whether that
    /// segment is the last one.
    ciphertext: Vec<u8>,
    /// The encrypted size of the next segment, unless it is the last one.
    segment_capacity: usize,
    plaintext: Vec<u8>,
    /// How much of `plaintext` the caller has already read.
    offset: usize,
    is_at_end: bool,
}

impl<R: Read> DecryptingReader<R> {
    pub fn new(Decryption { keys, path }: &Decryption, mut reader: R) -> io::Result<Self> {
        let mut header = [0; HEADER_BYTES];
        reader.read_exact(&mut header)?;
        // The first byte is the header's length.
        if usize::from(header[0]) != HEADER_BYTES {
            return Err(decryption_error());
        }

        let (salt, nonce_prefix) = header[1..].split_at(SALT_BYTES);
        let mut untried_keys = keys
            .iter()
            .rev()
            .map(|key| key.derive(salt, path))
            .collect::<io::Result<Vec<_>>>()?;
        let mut cipher = SegmentCipher {
            key: untried_keys.pop().ok_or_else(decryption_error)?,
            nonce_prefix: [0; NONCE_PREFIX_BYTES],
            counter: 0,
        };
        cipher.nonce_prefix.copy_from_slice(nonce_prefix);
        Ok(Self {
            reader,
            cipher,
            untried_keys,
            ciphertext: Vec::with_capacity(SEGMENT_BYTES + 1),
            // The header counts as part of the first segment.
            segment_capacity: SEGMENT_BYTES - HEADER_BYTES,
            plaintext: Vec::new(),
            offset: 0,
            is_at_end: false,
        })
    }

    fn read_segment(&mut self) -> io::Result<()> {
        // One byte is read beyond the segment. If there is none, this segment is the last one.
        let missing = (self.segment_capacity + 1 - self.ciphertext.len()) as u64;
        self.reader
            .by_ref()
            .take(missing)
            .read_to_end(&mut self.ciphertext)?;
        self.is_at_end = self.ciphertext.len() <= self.segment_capacity;
        let lookahead = if self.is_at_end {
            Vec::new()
        } else {
            self.ciphertext.split_off(self.segment_capacity)
        };

        let nonce = self.cipher.next_nonce(self.is_at_end)?;
        // At the first segment, move on to the next key while the current one fails. The last key is tried below.
        while let Some(next_key) = self.untried_keys.pop() {
            // The trial uses a copy, because a failed decryption overwrites its input.
            let nonce = Nonce::assume_unique_for_key(*nonce.as_ref());
            let mut copy = self.ciphertext.clone();
            match self
                .cipher
                .key
                .open_in_place(nonce, Aad::empty(), &mut copy)
            {
                Ok(_) => self.untried_keys.clear(),
                Err(_) => self.cipher.key = next_key,
            }
        }

        let key = &self.cipher.key;
        let length = key
            .open_in_place(nonce, Aad::empty(), &mut self.ciphertext)
            .map_err(|_| decryption_error())?
            .len();
        self.plaintext = std::mem::replace(&mut self.ciphertext, lookahead);
        self.plaintext.truncate(length);
        self.offset = 0;
        self.segment_capacity = SEGMENT_BYTES;
        Ok(())
    }
}

impl<R: Read> Read for DecryptingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.offset == self.plaintext.len() {
            if self.is_at_end {
                return Ok(0);
            }
            self.read_segment()?;
        }
        let length = buffer.len().min(self.plaintext.len() - self.offset);
        buffer[..length].copy_from_slice(&self.plaintext[self.offset..][..length]);
        self.offset += length;
        Ok(length)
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

    /// Encrypts `content` with `key(1)` for the path "log/a", in writes of `write_size` bytes.
    fn encrypt(content: &[u8], write_size: usize) -> Vec<u8> {
        let mut writer = EncryptingWriter::new(&key(1), "log/a", Vec::new()).unwrap();
        content
            .chunks(write_size)
            .for_each(|part| writer.write_all(part).unwrap());
        writer.finish().unwrap()
    }

    /// Decrypts with the keys `key(n)` for each `n` in `key_numbers`.
    fn decrypt(key_numbers: &[u8], path: &str, ciphertext: &[u8]) -> io::Result<Vec<u8>> {
        let decryption = Decryption {
            keys: key_numbers.iter().copied().map(key).collect(),
            path: path.to_owned(),
        };
        let mut content = Vec::new();
        DecryptingReader::new(&decryption, ciphertext)?.read_to_end(&mut content)?;
        Ok(content)
    }

    #[test]
    fn decryption_needs_right_key_path_and_bytes() {
        let first_segment_bytes = SEGMENT_BYTES - HEADER_BYTES - TAG_BYTES;
        let later_segment_bytes = SEGMENT_BYTES - TAG_BYTES;
        // Lengths around the boundaries of segments.
        for length in [
            0,
            1,
            1000,
            first_segment_bytes - 1,
            first_segment_bytes,
            first_segment_bytes + 1,
            first_segment_bytes + later_segment_bytes,
            first_segment_bytes + later_segment_bytes + 1,
        ] {
            let content: Vec<u8> = (0..length).map(|n| (n / 7) as u8).collect();
            let ciphertext = encrypt(&content, 100_000);

            // `encrypt` uses key 1 and the path "log/a". Decryption finds that key at any position in the list.
            for keys in [&[1][..], &[1, 2], &[2, 1, 3], &[3, 2, 1]] {
                assert_eq!(decrypt(keys, "log/a", &ciphertext).unwrap(), content);
            }

            // Decryption fails without that key, and under another path.
            for keys in [&[][..], &[2], &[2, 3]] {
                assert!(decrypt(keys, "log/a", &ciphertext).is_err());
            }
            assert!(decrypt(&[1], "log/b", &ciphertext).is_err());

            // It also fails if the object is truncated, even at the end of a segment, or if one bit is changed.
            for cut in [0, 1, HEADER_BYTES, ciphertext.len() - 1, SEGMENT_BYTES] {
                let cut = cut.min(ciphertext.len() - 1);
                assert!(
                    decrypt(&[1], "log/a", &ciphertext[..cut]).is_err(),
                    "{length} {cut}"
                );
            }

            let mut changed = ciphertext.clone();
            changed[ciphertext.len() / 2] ^= 1;
            assert!(decrypt(&[1], "log/a", &changed).is_err());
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
