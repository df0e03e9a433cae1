//! The part of `check` that verifies the blob files, and reads every value that a table points to.

use crate::blobs::{ValueReader, blob_name, for_each_entry, referenced_files, verify_file};
use crate::database::Database;
use crate::key_text::escape_short;
use crate::progress::Progress;
use crate::report::format_count;
use crate::state::ManifestState;
use std::collections::BTreeMap;
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::name;
use treering_lsm::format::blob::BlobPointer;
use treering_lsm::format::table_info::TableInfo;
use treering_lsm::{Error, Result};

/// Totals over the blob files of a database.
#[derive(Debug, Default)]
pub(super) struct BlobTotals {
    /// The number of intact files.
    pub(super) files: u64,
    /// The size of the intact files.
    pub(super) bytes: u64,
    /// The number of pointers that lead to an intact value.
    pub(super) values: u64,
    /// The number of pointers that do not.
    pub(super) lost_values: u64,
}

/// The unreadable values of one blob file.
struct Losses {
    count: u64,
    first_key: String,
    first_offset: u32,
}

/// Checks every blob file that the manifest refers to, and every pointer in `intact_tables`.
/// Appends the corruption to `errors`.
pub(super) fn check(
    database: &Database,
    state: &ManifestState,
    intact_tables: &[&TableInfo],
    errors: &mut Vec<Error>,
) -> Result<BlobTotals> {
    let files = referenced_files(state.tables().map(|(_, _, info)| info));
    let file_bytes: u64 = files.values().map(|sizes| sizes[0]).sum();
    let value_bytes: u64 = intact_tables.iter().map(|info| info.blob_bytes).sum();
    let progress = Progress::new("checking", file_bytes + value_bytes);
    let mut totals = BlobTotals::default();
    for (&number, sizes) in &files {
        progress.set_file(&blob_name(number));
        match verify_file(database, number, sizes) {
            Ok(check) => {
                (totals.files, totals.bytes) = (totals.files + 1, totals.bytes + check.bytes)
            }
            Err(error) => errors.push(error),
        }
        progress.add(sizes[0]);
    }
    let (mut values, mut losses) = (ValueReader::new(database), BTreeMap::new());
    for info in intact_tables.iter().filter(|info| info.blob_count > 0) {
        progress.set_file(&format!("{:06}.sst", info.table_id));
        for_each_entry(&database.open_table_with_info(info)?, |key, tag, encoded| {
            let pointer = BlobPointer::decode(encoded).filter(|_| tag.is_blob_pointer());
            let Some((pointer, _)) = pointer else { return Ok(()) };
            if values.read(key, encoded)?.is_ok() {
                totals.values += 1;
                return Ok(());
            }
            let first_offset = pointer.frame.offset;
            let first = || Losses { count: 0, first_key: escape_short(key), first_offset };
            losses.entry(pointer.file).or_insert_with(first).count += 1;
            Ok(())
        })?;
        progress.add(info.blob_bytes);
    }
    for (number, Losses { count, first_key, first_offset }) in losses {
        totals.lost_values += count;
        let detail = format!(
            "cannot read {} that the tables point to, starting with that of key \"{first_key}\"",
            format_count(count, "value")
        );
        let path = name::blob(&database.path, FileNumber(number));
        errors.push(Error::corruption(&path, first_offset.into(), detail));
    }
    Ok(totals)
}
