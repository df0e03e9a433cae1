//! Writes an encoding into a buffer that is known to be large enough.

use super::coding::varint_front;

/// A varint may overwrite this many bytes after its end, so a buffer needs them to spare.
pub const SPARE_BYTES: usize = 8;

/// The unwritten part of a buffer. Unlike the length of a `Vec`, this slice stays in registers.
///
/// Every method panics if the buffer is too small.
#[derive(Debug)]
pub struct SliceWriter<'a>(&'a mut [u8]);

impl<'a> SliceWriter<'a> {
    /// Starts at the beginning of `buffer`.
    #[inline(always)]
    pub fn new(buffer: &'a mut [u8]) -> SliceWriter<'a> {
        SliceWriter(buffer)
    }

    /// Returns the number of unwritten bytes.
    #[inline(always)]
    pub fn remaining(&self) -> usize {
        self.0.len()
    }

    /// Returns the next bytes, which the caller must fill, now or later. They need not be 0.
    #[inline(always)]
    pub fn take<const BYTES: usize>(&mut self) -> &'a mut [u8; BYTES] {
        let (front, rest) = std::mem::take(&mut self.0)
            .split_first_chunk_mut()
            .expect("the buffer was sized for its contents");
        self.0 = rest;
        front
    }

    /// Writes `bytes`.
    #[inline(always)]
    pub fn put(&mut self, bytes: &[u8]) {
        let (front, rest) = std::mem::take(&mut self.0).split_at_mut(bytes.len());
        front.copy_from_slice(bytes);
        self.0 = rest;
    }

    /// Returns the unwritten bytes, for a caller that then calls [`SliceWriter::advance`].
    #[inline(always)]
    pub(crate) fn unwritten(&mut self) -> &mut [u8] {
        self.0
    }

    /// Counts the next `length` bytes as written.
    #[inline(always)]
    pub(crate) fn advance(&mut self, length: usize) {
        self.0 = &mut std::mem::take(&mut self.0)[length..];
    }

    /// Writes a varint.
    #[inline(always)]
    pub fn varint(&mut self, number: u64) {
        let group = |index: u32| (number >> (7 * index)) as u8;
        match number {
            0..0x80 => *self.take() = [group(0)],
            0x80..0x4000 => *self.take() = [group(0) | 0x80, group(1)],
            0x4000..0x20_0000 => *self.take() = [group(0) | 0x80, group(1) | 0x80, group(2)],
            _ => {
                let (front, length) = varint_front(number);
                self.0[..front.len()].copy_from_slice(&front);
                self.advance(length);
                match group(8) {
                    0 => {}
                    last @ 1..0x80 => *self.take() = [last],
                    next => *self.take() = [next, 1],
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::coding::put_varint;

    #[test]
    fn varints_equal_those_of_a_vector() {
        let powers = (0..64).map(|bits| 1 << bits);
        for number in powers.flat_map(|power: u64| [power - 1, power, !power, power | power >> 2]) {
            let (mut expected, mut buffer) = (Vec::new(), [0; 10]);
            put_varint(&mut expected, number);
            let mut writer = SliceWriter::new(&mut buffer);
            writer.varint(number);
            let length = 10 - writer.remaining();
            assert_eq!(buffer[..length], expected, "{number}");
        }
    }
}
