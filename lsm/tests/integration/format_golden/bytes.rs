//! Decodes the primitives of the on-disk format: integers, varints and checksums. Written from
//! docs/internals/format.md, without using any engine code.

/// Returns the CRC-32C of `owner` (such as a file number or WAL epoch), `offset` and `parts`.
pub fn crc(owner: u64, offset: u64, parts: &[&[u8]]) -> u32 {
    let mut crc = crc32c::crc32c(&owner.to_le_bytes());
    crc = crc32c::crc32c_append(crc, &offset.to_le_bytes());
    parts.iter().fold(crc, |crc, part| crc32c::crc32c_append(crc, part))
}

/// A sequential reader over a byte slice that panics on malformed input. `label` identifies the
/// structure in panic messages, and `finish` asserts that all bytes were consumed.
pub struct Reader<'a> {
    pub bytes: &'a [u8],
    pub position: usize,
    pub label: String,
}

impl<'a> Reader<'a> {
    pub fn new(label: impl Into<String>, bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes, position: 0, label: label.into() }
    }

    pub fn take(&mut self, length: usize) -> &'a [u8] {
        let bytes = self.bytes.get(self.position..self.position + length);
        self.position += length;
        bytes.unwrap_or_else(|| {
            panic!("{}: cannot read {length} bytes ending at offset {}", self.label, self.position)
        })
    }

    pub fn u8(&mut self) -> u8 {
        self.take(1)[0]
    }

    pub fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.take(4).try_into().unwrap())
    }

    /// Reads the format version of a file other than the manifest.
    pub fn version(&mut self) -> u32 {
        let version = self.u32();
        assert!((1..=3).contains(&version), "{}: unknown version {version}", self.label);
        version
    }

    pub fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.take(8).try_into().unwrap())
    }

    /// Reads a little-endian unsigned integer of `width` bytes.
    pub fn uint(&mut self, width: usize) -> u64 {
        self.take(width).iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
    }

    pub fn varint(&mut self) -> u64 {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8();
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                assert!(shift == 0 || byte != 0, "{}: varint is not minimally encoded", self.label);
                return value;
            }
        }
        panic!("{}: varint is longer than 10 bytes", self.label)
    }

    pub fn length_prefixed(&mut self) -> &'a [u8] {
        let length = self.varint() as usize;
        self.take(length)
    }

    pub fn expect_zeros(&mut self, length: usize) {
        let start = self.position;
        let is_zero = self.take(length).iter().all(|&byte| byte == 0);
        assert!(is_zero, "{}: the {length} bytes at offset {start} are not all zero", self.label);
    }

    pub fn finish(&self) {
        assert_eq!(self.position, self.bytes.len(), "{}: unexpected trailing bytes", self.label);
    }
}

/// Returns the 8 bytes of `key` after the first `skip`, zero-padded, as a big-endian integer. The
/// specification calls this the key's "head".
pub fn abbreviated_key(key: &[u8], skip: usize) -> u64 {
    let mut bytes = [0; 8];
    let rest = &key[skip.min(key.len())..];
    let length = rest.len().min(8);
    bytes[..length].copy_from_slice(&rest[..length]);
    u64::from_be_bytes(bytes)
}

pub fn common_prefix_len(left: &[u8], right: &[u8]) -> usize {
    left.iter().zip(right).take_while(|(left, right)| left == right).count()
}
