//! A sequential reader for fuzz inputs. Integers are little-endian, and bytes past the end read as
//! zero, so every input is valid and truncating one only makes it simpler.

/// The unread part of a fuzz input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Input<'a> {
    rest: &'a [u8],
}

impl<'a> Input<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Input<'a> {
        Input { rest: bytes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Consumes and returns `length` bytes, or fewer at the end of the input.
    pub(crate) fn take(&mut self, length: usize) -> &'a [u8] {
        let (bytes, rest) = self.rest.split_at(length.min(self.rest.len()));
        self.rest = rest;
        bytes
    }

    /// Consumes a byte string that [`put_part`] wrote.
    pub(crate) fn part(&mut self) -> &'a [u8] {
        let length = self.u16();
        self.take(length.into())
    }

    pub(crate) fn rest(self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn u8(&mut self) -> u8 {
        self.read_integer(1) as u8
    }

    pub(crate) fn u16(&mut self) -> u16 {
        self.read_integer(2) as u16
    }

    pub(crate) fn u32(&mut self) -> u32 {
        self.read_integer(4) as u32
    }

    pub(crate) fn u64(&mut self) -> u64 {
        self.read_integer(8)
    }

    fn read_integer(&mut self, width: usize) -> u64 {
        self.take(width).iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
    }
}

/// Appends `part` after its length, which is a `u16`.
pub(crate) fn put_part(input: &mut Vec<u8>, part: &[u8]) {
    input.extend(u16::try_from(part.len()).expect("seeds are small").to_le_bytes());
    input.extend(part);
}
