//! The high-water mark: a counter that can be raised durably even on a full disk.
//!
//! The value is encoded in the name of an empty file, so it needs a directory entry but no data
//! block. The new file is made durable before older ones are removed. If several files exist, the
//! largest value is current.

use crate::base::error::{Error, IoContext, Result};
use crate::base::limits::NUMBER_MAX;
use crate::db::state::DbInner;
use crate::file::name::{self, FileKind};
use crate::io::OpenMode;
use crate::job::output::remove_files;

impl DbInner {
    /// Implements [`Db::high_water_mark`](crate::Db::high_water_mark).
    pub(crate) fn high_water_mark(&self) -> Result<u64> {
        self.health.check_open()?;
        Ok(self.list_high_water_marks()?.into_iter().max().unwrap_or(0))
    }

    /// Implements [`Db::raise_high_water_mark`](crate::Db::raise_high_water_mark).
    pub(crate) fn raise_high_water_mark(&self, value: u64) -> Result<()> {
        match self.check_writable() {
            Ok(()) | Err(Error::NoSpace { .. }) => {}
            Err(error) => return Err(error),
        }
        if value > NUMBER_MAX {
            let detail = format!("the high-water mark {value} exceeds the maximum of {NUMBER_MAX}");
            return Err(Error::invalid_option("value", detail));
        }
        let _file_operation = self.begin_file_operation()?;
        let (disk, directory) = (&self.environment.disk, &self.directory);
        let marks = self.list_high_water_marks()?;
        if marks.iter().all(|mark| *mark < value) {
            let path = name::mark(directory, value);
            let created = disk.open(&path, OpenMode { exclusive: false, ..OpenMode::CREATE });
            // Fall back to a hard link to the empty lock file, which needs no new inode.
            let link_fallback =
                |error| disk.hard_link(&directory.join(name::LOCK), &path).or(Err(error));
            created.map(drop).or_else(link_fallback).context("create", &path)?;
        }
        // Sync even if a large enough mark exists: the call that created it may not have synced it.
        disk.sync_directory(directory).context("sync", directory)?;
        let older_marks = marks.into_iter().filter(|mark| *mark < value);
        let paths: Vec<_> = older_marks.map(|mark| name::mark(directory, mark)).collect();
        remove_files(&**disk, &paths);
        Ok(())
    }

    fn list_high_water_marks(&self) -> Result<Vec<u64>> {
        let names = self.environment.disk.list(&self.directory).context("list", &self.directory)?;
        let parse_mark = |entry: &String| match name::parse(entry) {
            Some(FileKind::Mark(value)) => Some(value),
            _ => None,
        };
        Ok(names.iter().filter_map(parse_mark).collect())
    }
}
