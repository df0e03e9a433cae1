//! Applies the changes of a keyspace to its data files, in bounded memory.
//!
//! A change is an entry, which has no value if it is a deletion. The changes are sorted in *runs*,
//! which are unnamed files that disappear with the process. Each data file is replaced atomically,
//! and applying the same changes again has no further effect.

use super::data_file::{self, DataWriter, read_entry, write_entry};
use super::manifest::{DataFile, Summaries};
use crate::base::exit::{CommandError, Result};
use prost::Message;
use std::collections::BTreeMap;
use std::io::{self, BufReader, Seek};
use std::iter;
use std::path::{Path, PathBuf};
use treering_client::proto::scan_response::Entry;
use treering_client::unstable::{tablet_of, token_of};

/// The memory for the changes that are in no run yet.
pub(super) const BUFFER_BYTES: usize = 32 << 20;
/// The memory of a buffered change in addition to its bytes.
const OVERHEAD_BYTES: usize = 128;

/// Changes of distinct entries, in the order of their [`position`]s.
type Run = Box<dyn Iterator<Item = io::Result<(Vec<u8>, Entry)>> + Send>;

/// Returns the key under which nodes store an entry, which determines the order of a scan.
fn position(Entry { key, sort, .. }: &Entry) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(11 + key.len() + sort.len());
    bytes.extend_from_slice(&token_of(key).to_be_bytes());
    prost::encode_length_delimiter(key.len(), &mut bytes).expect("a vector grows");
    bytes.extend_from_slice(key);
    bytes.extend_from_slice(sort);
    bytes
}

/// Merges two runs, and keeps the newer change of each entry.
fn overlay(older: Run, newer: Run) -> Run {
    let (mut older, mut newer) = (older.peekable(), newer.peekable());
    Box::new(iter::from_fn(move || match (older.peek(), newer.peek()) {
        (Some(Ok(old)), Some(Ok(new))) if old.0 == new.0 => older.next().and(newer.next()),
        (Some(Ok(old)), Some(Ok(new))) if old.0 < new.0 => older.next(),
        (Some(Err(_)), _) | (_, None) => older.next(),
        _ => newer.next(),
    }))
}

/// Collects the latest change of each entry.
pub(super) struct Merger {
    directory: PathBuf,
    /// The changes are encoded, because a decoded one shares the memory of a whole response.
    buffer: BTreeMap<Vec<u8>, Vec<u8>>,
    buffer_bytes: usize,
    buffer_bytes_max: usize,
    /// The runs, oldest first. There is one for each bit that is set in `spill_count`.
    runs: Vec<Run>,
    spill_count: u64,
}

impl Merger {
    /// `directory` holds the data files, and receives the runs.
    pub(super) fn new(directory: &Path, buffer_bytes_max: usize) -> Merger {
        let (directory, buffer, runs) = (directory.to_owned(), BTreeMap::new(), Vec::new());
        Merger { directory, buffer, buffer_bytes: 0, buffer_bytes_max, runs, spill_count: 0 }
    }

    /// Adds changes, which replace the earlier ones of the same entries.
    pub(super) fn extend(&mut self, changes: impl IntoIterator<Item = Entry>) -> Result<()> {
        for change in changes {
            let (position, encoded) = (position(&change), change.encode_to_vec());
            self.buffer_bytes += position.len() + encoded.len() + OVERHEAD_BYTES;
            self.buffer.insert(position, encoded);
            if self.buffer_bytes >= self.buffer_bytes_max {
                self.spill().map_err(CommandError::file(&self.directory))?;
            }
        }
        Ok(())
    }

    /// Removes the buffer and the newest `run_count` runs, and merges them.
    fn take(&mut self, run_count: usize) -> Run {
        self.buffer_bytes = 0;
        let buffer = std::mem::take(&mut self.buffer).into_iter();
        let buffer = buffer.map(|(position, encoded)| Ok((position, Entry::decode(&encoded[..])?)));
        let runs = self.runs.drain(self.runs.len() - run_count..);
        runs.rfold(Box::new(buffer) as Run, |newer, older| overlay(older, newer))
    }

    fn spill(&mut self) -> io::Result<()> {
        let mut encoder = zstd::Encoder::new(tempfile::tempfile_in(&self.directory)?, 1)?;
        encoder.include_checksum(true)?;
        for change in self.take(self.spill_count.trailing_ones() as usize) {
            write_entry(&mut encoder, change?.1)?;
        }
        let mut file = encoder.finish()?;
        file.rewind()?;
        let mut decoder = BufReader::new(zstd::Decoder::new(file)?);
        let changes = iter::from_fn(move || read_entry(&mut decoder).transpose());
        self.runs.push(Box::new(changes.map(|change| change.map(|it| (position(&it), it)))));
        self.spill_count += 1;
        Ok(())
    }

    /// Rewrites those of a keyspace's `files` that have changes, and returns their summaries.
    pub(super) fn apply(mut self, files: &[DataFile], tablet_count: u32) -> Result<Summaries> {
        let (mut changes, mut summaries) = (self.take(self.runs.len()), Summaries::new());
        let mut read = || changes.next().transpose().map_err(CommandError::file(&self.directory));
        let mut next = read()?;
        for file in files {
            let is_inside = |change: &Entry| {
                (tablet_of(token_of(&change.key), tablet_count as usize) as u32) < file.tablets.end
            };
            if !next.as_ref().is_some_and(|it| is_inside(&it.1)) {
                continue;
            }
            let path = self.directory.join(file.name());
            let mut writer = DataWriter::create(&path)?;
            let mut write = |it: Entry| writer.append((!it.values.is_empty()).then_some(it));
            data_file::read(&path, None, &mut |entry| {
                let (scanned, mut is_replaced) = (position(&entry), false);
                while let Some((position, change)) = next.take_if(|it| it.0 <= scanned) {
                    (is_replaced, next) = (position == scanned, read()?);
                    write(change)?;
                }
                if is_replaced { Ok(()) } else { write(entry) }
            })?;
            while let Some((_, change)) = next.take_if(|it| is_inside(&it.1)) {
                write(change)?;
                next = read()?;
            }
            summaries.insert(file.number, writer.finish()?);
        }
        Ok(summaries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use treering_client::proto::Value;
    use treering_replication::storage::Key;

    fn change(number: u64) -> Entry {
        let [key, sort, kind, ..] = token_of(&number.to_le_bytes()).to_le_bytes().map(usize::from);
        let value = (kind % 3 > 0).then(|| Value { version: number, ..Value::default() });
        let [key, sort] = [1 + key % 40 * 7, sort % 4].map(|length| vec![b'k'; length].into());
        Entry { key, sort, values: Vec::from_iter(value), ..Entry::default() }
    }

    #[test]
    fn files_get_the_latest_change_of_each_entry_in_scan_order() {
        let (directory, mut model) = (tempfile::tempdir().unwrap(), BTreeMap::new());
        let files = [0, 1, 2, 3].map(|number| {
            let tablets = 2 * number..2 * number + 2;
            DataFile { number, node: None, tablets, summary: Default::default() }
        });
        let paths = files.each_ref().map(|file| directory.path().join(file.name()));
        for path in &paths {
            DataWriter::create(path).unwrap().finish().unwrap();
        }
        // The third round repeats the second, like a backup that resumes.
        let rounds = [(0..99, BUFFER_BYTES, 0), (99..226, 1, 7), (99..354, 1, 8), (0..1, 1, 1)];
        for (numbers, buffer_bytes, run_count) in rounds {
            let (changes, mut found) = (numbers.map(change), Vec::new());
            let stored = |it: Entry| (Key::new(&it.key, &it.sort).unwrap().stored().clone(), it);
            model.extend(changes.clone().map(stored));
            let mut merger = Merger::new(directory.path(), buffer_bytes);
            merger.extend(changes).unwrap();
            assert_eq!(merger.runs.len(), run_count);
            let summaries = merger.apply(&files, 8).unwrap();
            assert_eq!(summaries.len(), if run_count == 1 { 1 } else { 4 });
            for (number, path) in (0..).zip(&paths) {
                let mut visit = |entry: Entry| {
                    assert_eq!(tablet_of(token_of(&entry.key), 4) as u32, number);
                    found.push(entry);
                    Ok(())
                };
                data_file::read(path, summaries.get(&number).copied(), &mut visit).unwrap();
            }
            assert!(found.iter().eq(model.values().filter(|it| !it.values.is_empty())));
        }
    }
}
