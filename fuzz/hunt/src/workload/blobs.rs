//! The blob file options of test databases, and counters that show whether a case used blob files.

use crate::runner::{Counters, Random};
use std::cell::Cell;
use treering_lsm::{
    CompactionEnded, CompactionReason, Compression, EventListener, EventTable, FlushEnded,
    KeyspaceOptions,
};

/// The counter of flushes that wrote blob files.
pub const BLOB_FLUSHES: &str = "blob_flushes";
/// The counter of compactions that relocated values from one blob file to another.
pub const BLOB_RELOCATIONS: &str = "blob_relocations";

/// The options of a keyspace that concern blob files.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BlobOptions {
    /// See [`KeyspaceOptions::blob_min_bytes`].
    pub min_bytes: Option<u32>,
    /// See [`KeyspaceOptions::blob_inline_bytes`].
    pub inline_bytes: u16,
    /// Disables the compression of the last level, which also applies to blob files. Test values
    /// compress so well that their garbage would otherwise seldom be worth collecting.
    pub is_uncompressed: bool,
}

impl BlobOptions {
    /// All values stay in tables.
    pub const OFF: BlobOptions =
        BlobOptions { min_bytes: None, inline_bytes: 0, is_uncompressed: false };
    /// The smallest legal threshold, which separates most test values.
    pub const SMALLEST: BlobOptions =
        BlobOptions { min_bytes: Some(16), inline_bytes: 0, is_uncompressed: true };

    /// Returns random options with blob files.
    pub fn random(random: &mut Random) -> BlobOptions {
        BlobOptions {
            min_bytes: Some(*random.pick(&[16, 16, 16, 24, 60, 150, 768])),
            inline_bytes: *random.pick(&[0, 0, 0, 1, 8, 20, 1024]),
            is_uncompressed: random.one_in(2),
        }
    }

    /// Returns random options, which disable blob files 1 time in 4.
    pub fn random_or_off(random: &mut Random) -> BlobOptions {
        if random.one_in(4) { BlobOptions::OFF } else { BlobOptions::random(random) }
    }

    /// Returns the blob options of a keyspace.
    pub fn of(options: &KeyspaceOptions) -> BlobOptions {
        BlobOptions {
            min_bytes: options.blob_min_bytes,
            inline_bytes: options.blob_inline_bytes,
            is_uncompressed: options.blob_min_bytes.is_some()
                && options.compression.last() == Some(&Compression::None),
        }
    }

    /// Sets the blob options of a keyspace.
    pub fn apply_to(self, options: &mut KeyspaceOptions) {
        (options.blob_min_bytes, options.blob_inline_bytes) = (self.min_bytes, self.inline_bytes);
        if let Some(last) = options.compression.last_mut().filter(|_| self.is_uncompressed) {
            *last = Compression::None;
        }
    }

    /// Returns `options` with these blob options.
    pub fn with(self, mut options: KeyspaceOptions) -> KeyspaceOptions {
        self.apply_to(&mut options);
        options
    }
}

thread_local! {
    static FLUSH_COUNT: Cell<u64> = const { Cell::new(0) };
    static RELOCATION_COUNT: Cell<u64> = const { Cell::new(0) };
}

/// Counts the jobs that write blob files. With manual background work, a listener runs on the
/// thread of its case, so the counts are thread-local.
#[derive(Debug)]
pub(super) struct BlobListener;

fn wrote_blob_files(tables: &[EventTable], written_bytes: u64) -> bool {
    written_bytes > tables.iter().map(|table| table.file_bytes).sum()
}

impl EventListener for BlobListener {
    fn flush_ended(&self, event: &FlushEnded) {
        let wrote_blobs = wrote_blob_files(&event.tables, event.written_bytes);
        FLUSH_COUNT.set(FLUSH_COUNT.get() + u64::from(wrote_blobs));
    }

    fn compaction_ended(&self, event: &CompactionEnded) {
        // `Db::compact` relocates values by rewriting one table at a time within its level.
        let is_in_place = matches!(event.inputs[..], [input] if input.level == event.output_level);
        let is_relocation = (is_in_place
            || event.reason == CompactionReason::BlobGarbageCollection)
            && wrote_blob_files(&event.outputs, event.written_bytes);
        RELOCATION_COUNT.set(RELOCATION_COUNT.get() + u64::from(is_relocation));
    }
}

/// Runs `case`, and records [`BLOB_FLUSHES`] and [`BLOB_RELOCATIONS`] for the databases that it
/// opens in a [`manual_environment`](super::manual_environment).
pub fn count_blob_jobs<T>(counters: &mut Counters, case: impl FnOnce(&mut Counters) -> T) -> T {
    let (flushes_before, relocations_before) = (FLUSH_COUNT.get(), RELOCATION_COUNT.get());
    let result = case(counters);
    counters.record(BLOB_FLUSHES, FLUSH_COUNT.get() - flushes_before);
    counters.record(BLOB_RELOCATIONS, RELOCATION_COUNT.get() - relocations_before);
    result
}
