//! The compression, encryption and checksum of every file.
//!
//! ```text
//! "TRAR" | version u8 = 1 | 0 | zstd frame                                          | CRC-32C LE
//! "TRAR" | version u8 = 1 | 1 | key id 8 B | salt 32 B | encrypted frame | tag 16 B | CRC-32C LE
//! ```
//!
//! The checksum and the tag also cover the file's name, so files cannot be exchanged. Each file has
//! its own AES-256-GCM key, from HKDF-SHA256 with its random salt, so the nonce can be 0.

use crate::base::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::{hkdf, hmac};
use std::io::{Cursor, Read};
use std::path::Path;

/// The limit on a file, and on its contents. The largest entry fits into a file that is full.
pub(crate) const FILE_BYTES_MAX: u64 = 128 << 20;
const MAGIC: &[u8] = b"TRAR";
const VERSION: u8 = 1;
const SALT_BYTES: usize = 32;
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;
const COMPRESSION_LEVEL: i32 = 1;

/// The secrets of an encrypted archive.
#[derive(Clone)]
pub struct Key {
    /// Encrypts new files.
    pub(crate) current: Secret,
    /// Only decrypt.
    pub(crate) others: Vec<Secret>,
}

#[derive(Clone, Copy)]
pub(crate) struct Secret(pub(crate) [u8; 32]);

impl Key {
    #[cfg(any(test, feature = "fuzz"))]
    pub(crate) const fn new(secret: [u8; 32]) -> Key {
        Key { current: Secret(secret), others: Vec::new() }
    }

    /// Reads a file with 64 hexadecimal digits per line. The first line encrypts.
    pub fn read(path: &Path) -> Result<Key> {
        let refuse = |cause: &dyn std::fmt::Display| {
            let message = format!("cannot use the archive key {}: {cause}", path.display());
            ErrorKind::Invalid.with_message(message)
        };
        let (mut text, mut key) = (Vec::new(), [0; 32]);
        let name = path.as_os_str().as_encoded_bytes();
        if hex::decode_to_slice(name, &mut key).is_ok() && !path.exists() {
            return Err(ErrorKind::Invalid.with_message("--archive-key takes a file, not the key"));
        }
        std::fs::File::open(path)
            .and_then(|file| file.take(KEY_FILE_BYTES_MAX + 1).read_to_end(&mut text))
            .map_err(|error| refuse(&error))?;
        if text.len() as u64 > KEY_FILE_BYTES_MAX {
            return Err(refuse(&format!("it is larger than {} KiB", KEY_FILE_BYTES_MAX >> 10)));
        }
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
        let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        // The decoder's error would quote the secret.
        let decode = |line| hex::decode_to_slice(line, &mut key).ok().map(|()| Secret(key));
        let secrets: Option<Vec<_>> = lines.filter(|it| !it.is_empty()).map(decode).collect();
        match secrets.as_deref() {
            Some([current, others @ ..]) => Ok(Key { current: *current, others: others.into() }),
            _ => Err(refuse(
                &"each line must have 64 hexadecimal digits, as from `openssl rand -hex 32`",
            )),
        }
    }
}

impl Secret {
    fn id(&self) -> [u8; 8] {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), b"treering key id");
        *tag.as_ref().first_chunk().expect("a tag has 32 bytes")
    }

    fn derive(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        let key = secret.expand(&[b"treering archive 1"], &AES_256_GCM).expect("the key is short");
        (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; 12]))
    }
}

pub(crate) fn checksum(name: &str, body: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), body).to_le_bytes()
}

/// Returns the file `name` with these contents.
pub(crate) fn seal(name: &str, key: Option<&Key>, contents: &[u8]) -> Result<Bytes> {
    let capacity = zstd::zstd_safe::compress_bound(contents.len()) + 128;
    if capacity as u64 > FILE_BYTES_MAX {
        let message = format!("{name} would exceed {} MiB", FILE_BYTES_MAX >> 20);
        return Err(ErrorKind::Invalid.with_message(message));
    }
    let mut file = Vec::with_capacity(capacity);
    file.extend_from_slice(MAGIC);
    file.extend([VERSION, key.is_some().into()]);
    let cipher = key.map(|Key { current: key, .. }| {
        let mut salt = [0; SALT_BYTES];
        getrandom::fill(&mut salt).expect("the kernel provides random numbers");
        file.extend(key.id().into_iter().chain(salt));
        key.derive(&salt)
    });
    let (start, mut output) = (file.len(), Cursor::new(&mut file));
    output.set_position(start as u64);
    zstd::bulk::Compressor::new(COMPRESSION_LEVEL)
        .and_then(|mut compressor| compressor.compress_to_buffer(contents, &mut output))
        .map_err(|error| ErrorKind::Unavailable.with_message(format!("{name}: {error}")))?;
    if let Some((key, nonce)) = cipher {
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(name), &mut file[start..]);
        file.extend_from_slice(tag.expect("the file is within the cipher's limit").as_ref());
    }
    file.extend(checksum(name, &file));
    Ok(file.into())
}

/// Verifies the file `name`, and returns its contents. Errors refer to it as `path`.
pub(crate) fn open(name: &str, path: &str, key: Option<&Key>, file: Bytes) -> Result<Bytes> {
    let corrupt = |detail: &str| Error::corrupt(path, detail);
    let refuse = |problem: &str| Err(ErrorKind::Invalid.with_message(format!("{path} {problem}")));
    let mut file = Vec::from(file);
    let checked = file.split_last_chunk_mut().filter(|(body, end)| checksum(name, body) == **end);
    let (body, _) = checked.ok_or_else(|| corrupt("checksum mismatch"))?;
    let parts = body.split_first_chunk_mut::<6>().filter(|it| it.0.starts_with(MAGIC));
    let (&mut [.., version, cipher], rest) = parts.ok_or_else(|| corrupt("no header"))?;
    let frame = match (version, cipher, key) {
        (VERSION, 0, None) => rest,
        (VERSION, 0, Some(_)) => {
            return refuse("is not encrypted; omit --archive-key, or choose another target");
        }
        (VERSION, 1, None) => return refuse("is encrypted; pass its key file with --archive-key"),
        (VERSION, 1, Some(key)) => {
            let parts = rest.split_at_mut_checked(8 + SALT_BYTES);
            let (header, sealed) = parts.ok_or_else(|| corrupt("no header"))?;
            let ((id, salt), mut keys) =
                (header.split_at(8), key.others.iter().chain([&key.current]));
            let Some(key) = keys.rfind(|it| it.id() == id) else {
                return refuse("is encrypted with a different key; check --archive-key");
            };
            let (key, nonce) = key.derive(salt);
            let opened = key.open_in_place(nonce, Aad::from(name), sealed);
            opened.map_err(|_| corrupt("authentication failed"))?
        }
        _ => return refuse(&format!("has format {version}.{cipher}; use a newer Treering")),
    };
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok().flatten();
    let size = size.filter(|it| *it <= FILE_BYTES_MAX).ok_or_else(|| corrupt("invalid size"))?;
    let contents = zstd::bulk::decompress(frame, size as usize);
    contents.map(Bytes::from).map_err(|error| Error::corrupt(path, error))
}
