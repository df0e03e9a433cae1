//! Readers that keep old data on the disk: a snapshot keeps versions, and a cursor keeps files.

use super::model::Model;
use treering_lsm::{Cursor, Db, Error, ReadOptions};

/// The number of entries that a reader checks when it ends.
const SAMPLE_COUNT: usize = 8;

enum Reader {
    Snapshot(ReadOptions),
    Cursor(Box<Cursor>),
}

/// An open reader of the default keyspace, and some of the entries that it must see.
pub(super) struct Pin {
    reader: Reader,
    samples: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Pin {
    pub(super) fn new(db: &Db, model: &Model, is_snapshot: bool) -> Result<Pin, Error> {
        let options = ReadOptions::default();
        let reader = match is_snapshot {
            true => Reader::Snapshot(ReadOptions { snapshot: Some(db.snapshot()), ..options }),
            false => Reader::Cursor(Box::new(db.default_keyspace().cursor(&options)?)),
        };
        let entries = || model.entries().take_while(|((keyspace, _), _)| *keyspace == 0);
        let sampled = entries().step_by(1 + entries().count() / SAMPLE_COUNT);
        let samples = sampled.map(|((_, key), value)| (key.clone(), value.to_vec())).collect();
        Ok(Pin { reader, samples })
    }

    /// Closes the reader. Returns true if it still saw its entries.
    pub(super) fn release(self, db: &Db) -> Result<bool, Error> {
        let mut cursor = match self.reader {
            Reader::Snapshot(options) => db.default_keyspace().cursor(&options)?,
            Reader::Cursor(cursor) => *cursor,
        };
        for (key, value) in &self.samples {
            cursor.seek(key)?;
            if !cursor.valid() || cursor.key() != key || cursor.value() != value {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
