//! Applies changes to sorted entries. A change is an entry, which has no value if it is a deletion.

use super::entry::{Entry, position};
use super::error::{Error, ErrorKind, Result};
use super::sorter::{Keep, Sorted, Sorter};
use prost::Message;
use std::path::{Path, PathBuf};
use std::{io, iter};

/// Distinct entries with their [`position`]s, in that order.
pub type Run = Box<dyn Iterator<Item = Result<(Vec<u8>, Entry)>> + Send>;

/// Merges two runs, and keeps the newer change of each entry.
pub fn overlay(older: Run, newer: Run) -> Run {
    let (mut older, mut newer) = (older.peekable(), newer.peekable());
    Box::new(iter::from_fn(move || match (older.peek(), newer.peek()) {
        (Some(Ok(old)), Some(Ok(new))) if old.0 == new.0 => older.next().and(newer.next()),
        (Some(Ok(old)), Some(Ok(new))) if old.0 < new.0 => older.next(),
        (Some(Err(_)), _) | (_, None) => older.next(),
        _ => newer.next(),
    }))
}

/// Collects the latest change of each entry, in bounded memory.
pub struct Changes(Sorter);

fn explain(directory: &Path, error: &io::Error) -> Error {
    ErrorKind::Unavailable.with_message(format!("cannot sort in {}: {error}", directory.display()))
}

impl Changes {
    /// `directory` receives the temporary files.
    pub fn new(directory: &Path, memory_bytes: usize) -> Changes {
        Changes(Sorter::new(directory, memory_bytes, Keep::Latest))
    }

    /// Adds a change, which replaces the earlier one of the same entry.
    pub fn push(&mut self, change: &Entry) -> Result<()> {
        let position = position(change);
        let token = position.first_chunk().expect("a position starts with the token");
        let encode = |output: &mut Vec<u8>| Ok(change.encode(output)?);
        let pushed = self.0.push(u64::from_be_bytes(*token), &position, encode);
        pushed.map_err(|error| explain(&self.0.directory, &error))
    }

    /// Returns the changes.
    pub fn finish(self) -> Result<Run> {
        let directory = self.0.directory.clone();
        let sorted = self.0.finish().map_err(|error| explain(&directory, &error))?;
        Ok(decode(sorted, directory))
    }
}

fn decode(mut sorted: Sorted, directory: PathBuf) -> Run {
    let mut next = move || {
        let Some((_, position, bytes)) = sorted.pop()? else { return Ok(None) };
        Ok(Some((position.to_vec(), Entry::decode(bytes)?)))
    };
    Box::new(iter::from_fn(move || next().map_err(|it| explain(&directory, &it)).transpose()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use treering_client::proto::Value;

    #[test]
    fn few_runs_hold_the_latest_change_of_each_entry() {
        for (count, run_count) in [(7, 7), (8, 1), (63, 14), (64, 1), (75, 5)] {
            let (mut sorter, mut model) = (Changes::new(&std::env::temp_dir(), 1), BTreeMap::new());
            for version in 0..count {
                let (key, value) =
                    (vec![version as u8 % 23], Value { version, ..Value::default() });
                let change = Entry { key: key.into(), values: vec![value], ..Entry::default() };
                sorter.push(&change).unwrap();
                model.insert(position(&change), change);
            }
            let (directory, sorted) = (sorter.0.directory.clone(), sorter.0.finish().unwrap());
            assert_eq!(sorted.run_count(), run_count);
            assert!(decode(sorted, directory).map(Result::unwrap).eq(model));
        }
    }
}
