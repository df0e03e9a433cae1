//! Key encoding. A key is its key number in big-endian order, padded with ASCII `0` to `key_size`
//! bytes.
//!
//! ```text
//! keys_per_prefix = 0:   | number, 8 bytes big-endian | '0' '0' ...      |
//! keys_per_prefix > 0:   | prefix number | '0' ...    | number | '0' ... |
//! ```
//! With prefixes, the first two fields take `prefix_size` bytes. A field shorter than 8 bytes holds
//! the low bytes of its number.

/// The format of the keys of a benchmark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyFormat {
    /// Key size in bytes.
    pub key_size: usize,
    /// Prefix size in bytes, or 0 without prefixes.
    pub prefix_size: usize,
    /// Number of keys per prefix, or 0 without prefixes.
    pub keys_per_prefix: u64,
    /// Number of keys in the database. It determines the number of prefixes.
    pub num: u64,
}

impl KeyFormat {
    /// Returns a key-sized buffer for [`KeyFormat::write`].
    pub(crate) fn buffer(&self) -> Vec<u8> {
        vec![b'0'; self.key_size]
    }

    /// Encodes `number` into `key`.
    #[inline]
    pub(crate) fn write(&self, number: u64, key: &mut [u8]) {
        let start = if self.keys_per_prefix > 0 {
            self.write_prefix(number, key);
            self.prefix_size
        } else {
            0
        };
        let field = &mut key[start..];
        if field.len() >= 8 {
            field[..8].copy_from_slice(&number.to_be_bytes());
            field[8..].fill(b'0');
        } else {
            let length = field.len();
            field.copy_from_slice(&number.to_be_bytes()[8 - length..]);
        }
    }

    fn write_prefix(&self, number: u64, key: &mut [u8]) {
        let prefix = number % (self.num / self.keys_per_prefix).max(1);
        let length = self.prefix_size.min(8);
        key[..length].copy_from_slice(&prefix.to_be_bytes()[8 - length..]);
        key[length..self.prefix_size].fill(b'0');
    }

    /// Changes `key` to have a prefix that no fill writes, by putting a `1` in the prefix padding.
    /// Used by `--seek_missing_prefix`, which requires a prefix longer than 8 bytes.
    pub(crate) fn set_missing_prefix(&self, key: &mut [u8]) {
        key[8] = b'1';
    }

    /// Returns true if every number below `num` has a distinct key, so that keys can be decoded.
    pub(crate) fn is_invertible(&self) -> bool {
        let field_bytes =
            self.key_size - if self.keys_per_prefix > 0 { self.prefix_size } else { 0 };
        field_bytes >= 8 || self.num <= 1u64 << (8 * field_bytes)
    }

    /// Decodes the number of `key`. Returns `None` unless it is a key in this format for a number
    /// below `num`.
    pub(crate) fn decode(&self, key: &[u8]) -> Option<u64> {
        if key.len() != self.key_size {
            return None;
        }
        let start = if self.keys_per_prefix > 0 { self.prefix_size } else { 0 };
        let field = &key[start..];
        let mut bytes = [0; 8];
        let length = field.len().min(8);
        bytes[8 - length..].copy_from_slice(&field[..length]);
        let number = u64::from_be_bytes(bytes);
        let mut expected = self.buffer();
        self.write(number, &mut expected);
        (expected == key && number < self.num).then_some(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_in_every_format() {
        for (key_size, prefix_size, keys_per_prefix) in
            [(16, 0, 0), (8, 0, 0), (4, 0, 0), (20, 4, 10), (32, 12, 100), (12, 8, 3)]
        {
            let format = KeyFormat { key_size, prefix_size, keys_per_prefix, num: 1000 };
            assert!(format.is_invertible());
            let mut key = format.buffer();
            for number in [0, 1, 255, 256, 999] {
                format.write(number, &mut key);
                assert_eq!(format.decode(&key), Some(number), "{format:?}");
            }
            if key_size > prefix_size + 8 {
                key[key_size - 1] ^= 0x80;
                assert_eq!(format.decode(&key), None, "{format:?}: wrong padding");
            }
        }
        let plain = KeyFormat { key_size: 16, prefix_size: 0, keys_per_prefix: 0, num: 1000 };
        let mut key = plain.buffer();
        plain.write(0x0102, &mut key);
        assert_eq!(key, *b"\0\0\0\0\0\0\x01\x0200000000");
        assert!(!KeyFormat { key_size: 1, num: 257, ..plain }.is_invertible());
    }
}
