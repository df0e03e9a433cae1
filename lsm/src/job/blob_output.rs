//! Writes the blob files of a flush or compaction, and tracks the references of the output table.
//!
//! A new blob file holds values of only one output table. The table can therefore record the file's
//! final size, and the file respects the keyspace's guard keys.

use crate::base::error::Result;
use crate::base::key::KeyspaceId;
use crate::base::options::{Compression, KeyspaceOptions};
use crate::base::planted::{Bug, planted};
use crate::base::sync::atomic::{AtomicU64, Ordering};
use crate::file::blob::{BlobWriter, may_use_dictionary};
use crate::file::name;
use crate::file::table_writer::SpaceMeter;
use crate::format::blob::{BlobPointer, HEADER_BYTES};
use crate::format::block::Block;
use crate::format::table_info::BlobReference;
use crate::job::output::JobContext;
use std::path::PathBuf;
use std::sync::Arc;

/// The blob files of one job.
#[derive(Debug)]
pub(super) struct BlobOutput<'a> {
    context: &'a JobContext,
    options: &'a KeyspaceOptions,
    compression: Compression,
    /// The keyspace's entry of [`JobContext::uncompressed_runs`].
    uncompressed_run: &'a AtomicU64,
    /// Whether the job writes its files with direct I/O.
    pub(super) is_direct: bool,
    pub(super) meter: Option<Arc<dyn SpaceMeter>>,
    writer: Option<BlobWriter>,
    /// The current table's use of the blob files of the job's input, in their order.
    old_files: Vec<BlobReference>,
    /// The finished blob files of the current table.
    new_files: Vec<BlobReference>,
    /// The total size of the records that the current table refers to.
    pub(super) referenced_bytes: u64,
    created_paths: Vec<PathBuf>,
}

impl<'a> BlobOutput<'a> {
    pub(super) fn new(
        context: &'a JobContext,
        keyspace: KeyspaceId,
        options: &'a KeyspaceOptions,
    ) -> BlobOutput<'a> {
        let runs = &context.uncompressed_runs;
        BlobOutput {
            context,
            options,
            // A value keeps its stored form as its pointer moves down, and most of the data ends up
            // in the last level.
            compression: options.compression[options.compression.len() - 1],
            uncompressed_run: &runs[keyspace.0 as usize % runs.len()],
            is_direct: context.direct,
            meter: None,
            writer: None,
            old_files: Vec::new(),
            new_files: Vec::new(),
            referenced_bytes: 0,
            created_paths: Vec::new(),
        }
    }

    /// Writes a value. Also inserts it into the block cache if `warm_cache` is set.
    pub(super) fn add(&mut self, value: &[u8], warm_cache: bool) -> Result<BlobPointer> {
        let pointer = self.writer()?.add(value)?;
        self.referenced_bytes += pointer.record_bytes();
        if warm_cache && value.len() <= WARM_BYTES_MAX {
            let mut buffer = self.context.cache.take_buffer(value.len());
            value.clone_into(&mut buffer);
            let block = Arc::new(Block::from_value(buffer));
            self.context.cache.insert(pointer.file, pointer.frame.offset, block);
        }
        Ok(pointer)
    }

    /// Writes a value in the form in which another blob file stores it.
    pub(super) fn add_stored(
        &mut self,
        stored: (Compression, &[u8]),
        value_bytes: u32,
    ) -> Result<BlobPointer> {
        let pointer = self.writer()?.add_stored(stored, value_bytes)?;
        self.referenced_bytes += pointer.record_bytes();
        Ok(pointer)
    }

    /// Records that the current table keeps a pointer into `file`, which has the given index among
    /// the blob files of the job's input.
    #[inline]
    pub(super) fn add_reference(&mut self, index: usize, file: BlobReference) {
        if index >= self.old_files.len() {
            self.old_files.resize(index + 1, BlobReference { number: 0, file_bytes: 0, bytes: 0 });
        }
        let bytes = self.old_files[index].bytes + file.bytes;
        self.old_files[index] = BlobReference { bytes, ..file };
        self.referenced_bytes += file.bytes;
    }

    /// Returns true if the next value would be compressed without a dictionary, and not sampled.
    pub(super) fn stores_alone(&self, value_bytes: u32) -> bool {
        match &self.writer {
            Some(writer) if !self.is_full(writer) => writer.stores_alone(value_bytes),
            _ => !may_use_dictionary(self.compression, value_bytes as usize),
        }
    }

    fn is_full(&self, writer: &BlobWriter) -> bool {
        writer.file_bytes() >= self.options.table_bytes
    }

    fn writer(&mut self) -> Result<&mut BlobWriter> {
        if self.writer.as_ref().is_some_and(|writer| self.is_full(writer)) {
            self.finish_file()?;
        }
        match &mut self.writer {
            Some(writer) => Ok(writer),
            empty => {
                let JobContext { disk, directory, cache, .. } = self.context;
                let number = self.context.new_file_number();
                let path = name::blob(directory, number);
                self.created_paths.push(path.clone());
                let (format, budget) =
                    ((*self.context.format_version.lock(), self.compression), cache.budget());
                let writer =
                    BlobWriter::create(disk, &path, number.0, format, self.is_direct, budget);
                let run = self.uncompressed_run.load(Ordering::Relaxed);
                Ok(empty.insert(writer?.continue_run(run).with_meter(self.meter.clone())))
            }
        }
    }

    fn finish_file(&mut self) -> Result<()> {
        let Some(writer) = self.writer.take() else { return Ok(()) };
        let (number, file_bytes) = (writer.number(), writer.file_bytes());
        let bytes = file_bytes - HEADER_BYTES as u64;
        self.new_files.push(BlobReference { number, file_bytes, bytes });
        self.uncompressed_run.store(writer.uncompressed_run(), Ordering::Relaxed);
        writer.finish()
    }

    /// Syncs the current file, and returns the references of the table that is being finished.
    pub(super) fn finish_table(&mut self) -> Result<Vec<BlobReference>> {
        self.finish_file()?;
        self.referenced_bytes = 0;
        let old_files = self.old_files.drain(..).filter(|file| file.bytes > 0);
        let mut references: Vec<_> = old_files.chain(self.new_files.drain(..)).collect();
        // `planted` is always false except in mutation-testing builds.
        if planted(Bug::BlobReferenceOmitted) && references.len() > 2 {
            references.remove(0);
        }
        references.shrink_to_fit();
        Ok(references)
    }

    /// Closes the current file without finishing it, and returns all files for deletion.
    pub(super) fn abandon(&mut self) -> &[PathBuf] {
        self.writer = None;
        &self.created_paths
    }
}

/// Larger values are cached only when they are read.
const WARM_BYTES_MAX: usize = 128 << 10;
