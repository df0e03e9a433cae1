//! Computes the [parity](crate::format::blob::parity) of a new blob file, and rebuilds dictionaries
//! from it.

use crate::file::damaged::read_sectors;
use crate::format::blob::LENGTH_BYTES;
use crate::format::blob::dictionary::decode_dictionary;
use crate::format::blob::parity::{LOCATOR_BYTES, Parity, SECTOR_BYTES};
use crate::format::index::BlockHandle;
use crate::io::File;

/// A larger parity record is corrupt: a file of 4 GiB has at most a few hundred thousand runs.
const RECORD_BYTES_MAX: u64 = 8 << 20;

/// Follows the records of a file that is being written.
#[derive(Debug, Default)]
pub(super) struct ParityBuilder {
    parity: Parity,
    /// The offset and the records of the latest sample, until it becomes a dictionary.
    sample_offset: u32,
    sample: Vec<u8>,
}

impl ParityBuilder {
    /// Notes the next `parts` of the sample that starts at `offset`.
    pub(super) fn extend_sample(&mut self, offset: u32, parts: &[&[u8]]) {
        if std::mem::replace(&mut self.sample_offset, offset) != offset {
            self.sample.clear();
        }
        parts.iter().for_each(|part| self.sample.extend_from_slice(part));
    }

    /// Adds the latest sample to the parity, unless that has been done.
    pub(super) fn keep_sample(&mut self) {
        if !self.sample.is_empty() {
            let (offset, bytes) = (self.sample_offset, self.sample.len() as u32);
            self.parity.add(offset, &self.sample);
            self.parity.runs.push(BlockHandle { offset, bytes });
            self.sample.clear();
        }
    }

    /// Returns the record with which the values that end at `end` are followed, if they need one.
    pub(super) fn finish(self, number: u64, end: u64) -> Option<Vec<u8>> {
        let is_needed = !self.parity.runs.is_empty() && end > SECTOR_BYTES as u64;
        is_needed.then(|| self.parity.encode(number, end as u32))
    }
}

/// Returns the dictionary of `run`, if only one sector of all runs of blob file `number` is
/// corrupt.
pub(super) fn rebuild_dictionary(
    file: &dyn File,
    number: u64,
    run: BlockHandle,
) -> Option<Vec<u8>> {
    let file_bytes = file.size().ok()?;
    let locator = read_sectors(file, file_bytes.checked_sub(LOCATOR_BYTES as u64)?..file_bytes);
    let offset = u64::from(u32::from_le_bytes(*locator.first_chunk()?)) + LENGTH_BYTES as u64;
    if file_bytes.checked_sub(offset)? > RECORD_BYTES_MAX {
        return None;
    }
    let mut parity = Parity::decode(number, offset, &read_sectors(file, offset..file_bytes))?;
    if !parity.runs.contains(&run) {
        return None;
    }
    // The sum of the parity and of what the runs now hold is the difference in the corrupt sector.
    let mut records = Vec::new();
    for other in std::mem::take(&mut parity.runs) {
        let bytes = read_sectors(file, other.offset.into()..other.end());
        parity.add(other.offset, &bytes);
        if other == run {
            records = bytes;
        }
    }
    let sector_of = |offset: u64| offset as usize / SECTOR_BYTES;
    (sector_of(run.offset.into())..=sector_of(run.end() - 1)).find_map(|sector| {
        let correct = |(position, byte): (usize, &u8)| match position / SECTOR_BYTES == sector {
            true => byte ^ parity.sum[position % SECTOR_BYTES],
            false => *byte,
        };
        let corrected: Vec<u8> = (run.offset as usize..).zip(&records).map(correct).collect();
        decode_dictionary(number, run.offset.into(), &corrected).ok()
    })
}
