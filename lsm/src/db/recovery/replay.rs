//! Replay: what the log holds, on its way into memtables, full ones into tables, and the commits of them into change files.
//!
//! Nothing that was there is changed: the tables and files made are strays until the manifest that names them is in force (`db/open/startup.rs`).

use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::base::planted::{Bug, planted};
use crate::db::install::{apply_batch, batch_cost};
use crate::db::recovery::orphaned_files::change_files;
use crate::db::state::{Buffer, look_at_files};
use crate::file::name;
use crate::file::wal::RecordOrder;
use crate::format::batch::BatchReader;
use crate::format::change::FrameKind;
use crate::format::edit::VersionEdit;
use crate::io::Disk;
use crate::job::flush::{Flushed, flush};
use crate::job::output::{JobContext, remove_all};
use crate::mem::arena::ArenaPool;
use crate::mem::generation::Generation;
use crate::mem::memtable::Memtable;
use crate::version::keyspace::KeyspaceState;
use crate::version::set::VersionSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Sequence numbers that each opening leaves out, once a database has had a change log. More than memtables hold commits, which are what a crash can take
/// back; and few enough for a hundred million openings.
pub(super) const SEQUENCE_JUMP: u64 = 1 << 28;

/// Takes records of the WAL into memtables, and full ones into tables.
pub(super) struct Replay<'a> {
    jobs: &'a JobContext,
    arenas: &'a Arc<ArenaPool>,
    memtable_bytes: usize,
    keyspaces: Vec<KeyspaceState>,
    generation: Option<Generation>,
    /// Full generations are kept, up to so many bytes, instead of being written to tables.
    pub(super) kept_bytes_max: Option<u64>,
    kept: Vec<Arc<Generation>>,
    /// The commits of the generation, where they are kept.
    pub(super) changes: Option<Buffer>,
    /// The last number that the change log knows of, if it knows all before.
    pub(super) followed: Option<SequenceNumber>,
    /// Commits are missing before those of `changes`.
    has_holes: bool,
    /// Change files that begin up to this number count.
    counted: SequenceNumber,
    /// By how much the sequence numbers jump after the last one.
    pub(super) jump: u64,
    edit: VersionEdit,
    pub(super) last_sequence: SequenceNumber,
    order: RecordOrder,
    pub(super) records: u64,
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        jobs: &'a JobContext,
        arenas: &'a Arc<ArenaPool>,
        memtable_bytes: usize,
        versions: &VersionSet,
    ) -> Replay<'a> {
        let keyspaces = versions.keyspaces().to_vec();
        let edit = VersionEdit::default();
        Replay {
            jobs,
            arenas,
            memtable_bytes,
            keyspaces,
            generation: None,
            kept_bytes_max: None,
            kept: Vec::new(),
            changes: None,
            followed: None,
            has_holes: false,
            counted: versions.changes(),
            jump: 0,
            edit,
            last_sequence: 0,
            order: RecordOrder::default(),
            records: 0,
        }
    }

    pub(super) fn apply(
        &mut self,
        sequence: SequenceNumber,
        count: u32,
        batch: &[u8],
    ) -> Result<()> {
        self.check(sequence, count, batch)?;
        if self.records == 0 && self.changes.is_some() && sequence <= self.counted {
            self.distrust_files(sequence)?;
        }
        let count = if planted(Bug::BatchCutInReplay) && count > 1 { count - 1 } else { count };
        let cost = batch_cost(batch, count);
        if self.generation.as_ref().is_some_and(|generation| !generation.has_room(cost)) {
            self.flush()?;
        }
        let generation = match &self.generation {
            Some(generation) => generation,
            None => {
                let arena =
                    self.arenas.take(self.memtable_bytes.max(cost + Memtable::cost(0, 0)))?;
                let prefixes = vec![Vec::new(); self.keyspaces.len()];
                let number = self.kept.len() as u64 + 1;
                self.generation.insert(Generation::new(number, arena, &prefixes))
            }
        };
        // Nobody reads yet, so ranges inside one another need not be told apart.
        apply_batch(generation, batch, count, sequence, 0)?;
        self.follow(sequence);
        let last = sequence + u64::from(count) - 1;
        if let Some(changes) = &mut self.changes {
            changes.push(FrameKind::Batch, sequence, count, &[batch]);
            // Where it does not know what was before, a hole is not known to be of a crash.
            self.followed = self.followed.map(|followed| followed.max(last));
        }
        self.last_sequence = self.last_sequence.max(sequence + u64::from(count) - 1);
        self.records += 1;
        Ok(())
    }

    /// A right checksum says that a record is what was written, not that this release can read it, nor that the manifest is as new.
    fn check(&mut self, sequence: SequenceNumber, count: u32, batch: &[u8]) -> Result<()> {
        let order = self.order.next(sequence, count);
        let wrong = |detail: String| {
            let detail = format!("log record with sequence number {sequence}: {detail}");
            Error::corruption(&self.jobs.directory, 0, detail)
        };
        order.map_err(wrong)?;
        for item in BatchReader::new(batch, count) {
            let operation = item.map_err(|damage| {
                wrong(format!("byte {} of its batch: {}", damage.offset, damage.detail))
            })?;
            let keyspace = operation.keyspace.0;
            if keyspace as usize >= self.keyspaces.len() {
                return Err(wrong(format!("the manifest has no keyspace {keyspace}")));
            }
        }
        Ok(())
    }

    /// The log begins with a number up to which files count. A flush that came to its end would have moved the log's start behind its commits: a file
    /// that goes on from there was written by one that did not, and may tell of commits that are in no table and no log.
    fn distrust_files(&mut self, first: SequenceNumber) -> Result<()> {
        let (disk, directory) = (&self.jobs.disk, &self.jobs.directory);
        let files = look_at_files(disk, directory, &change_files(disk, directory)?, self.counted)?;
        let doubtful = files.kept.iter().filter(|(_, kept)| kept.last >= first);
        let paths: Vec<PathBuf> =
            doubtful.map(|(first, _)| name::changes(directory, *first)).collect();
        remove_all(&**disk, &paths);
        self.followed = None;
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        let generation = self.generation.take();
        // What comes after a hole goes into one file with it: a feed must know that it comes after one.
        if !self.has_holes {
            self.write_changes()?;
        }
        let Some(generation) = generation else { return Ok(()) };
        if let Some(bytes_max) = self.kept_bytes_max {
            self.kept.push(Arc::new(generation));
            let bytes: u64 = self.kept.iter().map(|kept| kept.used() as u64).sum();
            if bytes > bytes_max {
                let detail = format!(
                    "{bytes_max} bytes do not hold what is in the log and not in tables; give more, or open the database once for writing"
                );
                return Err(Error::invalid_option("memory_limit", detail));
            }
            return Ok(());
        }
        for (id, memtable) in generation.memtables().filter(|(_, memtable)| !memtable.is_empty()) {
            let keyspace = &self.keyspaces[id.0 as usize];
            if keyspace.is_dropped {
                continue;
            }
            let (options, shape) = (&keyspace.record.options, &keyspace.shape);
            let Flushed { tables, range_deletes, .. } =
                flush(self.jobs, id, options, shape, memtable, Vec::new())?;
            self.edit.range_deletes.extend(range_deletes.into_iter().map(|range| (id, range)));
            self.edit.added.extend(tables.into_iter().map(|info| (id, 0, info)));
        }
        Ok(())
    }

    /// Notes that numbers before `next` belong to no commit, if that is so.
    fn follow(&mut self, next: SequenceNumber) {
        if let (Some(changes), Some(followed)) = (&mut self.changes, self.followed)
            && next > followed + 1
        {
            changes.push_lost(followed + 1, next - 1);
            self.followed = Some(next - 1);
            self.has_holes = true;
        }
    }

    /// As by a flush: durable before the manifest lets the log go.
    fn write_changes(&mut self) -> Result<()> {
        if let Some(changes) = self.changes.as_mut().filter(|changes| !changes.is_empty()) {
            let changes = std::mem::take(changes);
            changes.write(&self.jobs.disk, &self.jobs.directory)?;
            self.edit.changes = self.edit.changes.max(changes.last());
        }
        Ok(())
    }

    /// The generations that were kept, newest first.
    pub(super) fn kept(mut self) -> Result<Vec<Arc<Generation>>> {
        self.flush()?;
        self.kept.reverse();
        Ok(self.kept)
    }

    /// Writes the rest out; the edit names all tables made. Tables of a replay that fails are strays.
    pub(super) fn finish(mut self, last_sequence: SequenceNumber) -> Result<VersionEdit> {
        let mut last = self.last_sequence.max(last_sequence);
        if self.jump > 0 {
            // Numbers that may have been told to a follower and then taken back are not given out again; nobody knows how many there were.
            last += self.jump;
            self.follow(last);
            // Also where the change log begins anew: from here on it knows all.
            self.changes.iter_mut().for_each(|changes| changes.push_void(last));
        }
        self.write_changes()?;
        self.flush()?;
        self.edit.last_sequence = Some(last);
        Ok(std::mem::take(&mut self.edit))
    }
}

/// The last number that the change log knows of, if it has followed the database until now.
pub(super) fn followed(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    versions: &VersionSet,
    is_new: bool,
) -> Result<Option<SequenceNumber>> {
    // Before anything was in tables the log holds all there is.
    if is_new || (versions.changes() == 0 && versions.last_sequence() == 0) {
        return Ok(Some(0));
    }
    let counted = versions.changes();
    let files = look_at_files(disk, directory, &change_files(disk, directory)?, counted)?;
    Ok(files.kept.values().any(|kept| kept.last == counted).then_some(counted))
}
