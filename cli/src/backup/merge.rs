//! Applies the changes of a keyspace to its data files, in bounded memory.
//!
//! A change is an entry, which has no value if it is a deletion. Each data file is replaced
//! atomically, and applying the same changes again has no further effect.

use super::data_file::{self, DataWriter};
use super::folder::Folder;
use super::manifest::{DataFile, Summaries};
use crate::base::exit::{CommandError, Exit, Result};
use treering_archive::base::entry::{Entry, position};
use treering_archive::base::overlay::Changes;
use treering_client::unstable::{tablet_of, token_of};

/// The memory for sorting the changes.
pub(super) const BUFFER_BYTES: usize = 32 << 20;

fn local_failure(error: treering_archive::Error) -> CommandError {
    Exit::Failed.with_message(error.message)
}

/// Collects the latest change of each entry.
pub(super) struct Merger {
    folder: Folder,
    sorter: Changes,
}

impl Merger {
    /// `folder` holds the data files.
    pub(super) fn new(folder: &Folder, buffer_bytes_max: usize) -> Merger {
        let sorter = Changes::new(&folder.scratch_directory(), buffer_bytes_max);
        Merger { folder: folder.clone(), sorter }
    }

    /// Adds changes, which replace the earlier ones of the same entries.
    pub(super) fn extend(&mut self, changes: impl IntoIterator<Item = Entry>) -> Result<()> {
        changes.into_iter().try_for_each(|it| self.sorter.push(&it)).map_err(local_failure)
    }

    /// Rewrites those of a keyspace's `files` that have changes, and returns their new summaries.
    /// Fails if such a file does not match its summary.
    pub(super) fn apply(self, files: &[DataFile], tablet_count: u32) -> Result<Summaries> {
        let (mut changes, mut summaries) =
            (self.sorter.finish().map_err(local_failure)?, Summaries::new());
        let mut read = || changes.next().transpose().map_err(local_failure);
        let mut next = read()?;
        for file in files {
            let is_inside = |change: &Entry| {
                (tablet_of(token_of(&change.key), tablet_count as usize) as u32) < file.tablets.end
            };
            if !next.as_ref().is_some_and(|it| is_inside(&it.1)) {
                continue;
            }
            let mut writer = DataWriter::create(&self.folder, &file.name())?;
            let mut write = |it: Entry| writer.append((!it.values.is_empty()).then_some(it));
            data_file::read(&self.folder, &file.name(), Some(file.summary), &mut |entry| {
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
    use std::collections::BTreeMap;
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
        let folder = Folder::Directory(directory.path().to_owned());
        let mut files = [0, 1, 2, 3].map(|number| {
            let tablets = 2 * number..2 * number + 2;
            DataFile { number, node: None, tablets, summary: Default::default() }
        });
        for file in &mut files {
            file.summary = DataWriter::create(&folder, &file.name()).unwrap().finish().unwrap();
        }
        // The third round repeats the second, like a backup that resumes.
        let rounds = [(0..99, BUFFER_BYTES, 4), (99..226, 1, 4), (99..354, 1, 4), (0..1, 1, 1)];
        for (numbers, buffer_bytes, file_count) in rounds {
            let (changes, mut found) = (numbers.map(change), Vec::new());
            let stored = |it: Entry| (Key::new(&it.key, &it.sort).unwrap().stored().clone(), it);
            model.extend(changes.clone().map(stored));
            let mut merger = Merger::new(&folder, buffer_bytes);
            merger.extend(changes).unwrap();
            let summaries = merger.apply(&files, 8).unwrap();
            assert_eq!(summaries.len(), file_count);
            for file in &mut files {
                file.summary = summaries.get(&file.number).copied().unwrap_or(file.summary);
                let mut visit = |entry: Entry| {
                    assert_eq!(tablet_of(token_of(&entry.key), 4) as u32, file.number);
                    found.push(entry);
                    Ok(())
                };
                data_file::read(&folder, &file.name(), Some(file.summary), &mut visit).unwrap();
            }
            assert!(found.iter().eq(model.values().filter(|it| !it.values.is_empty())));
        }
    }
}
