//! [`ChangeFeed`], which reads commits from the change log, starting at a given sequence number.
//!
//! The change log consists of in-memory buffers for unflushed commits and change files for flushed
//! ones. Both hold frames. A frame is either a commit or a gap marker, which covers sequence
//! numbers that were lost in a crash (`Lost`) or never used by a commit (`Void`).
//!
//! Guarantees:
//! 1. The feed returns whole commits, in order and exactly once. If the next commit is unavailable,
//!    it returns [`Error::ChangesGone`] and never skips ahead.
//! 2. The feed returns a commit only after it is visible to readers.
//! 3. A consumer that saw a commit which a crash then lost gets `ChangesGone` when it resumes,
//!    whether it stopped at that commit or at a later one that was recovered from the same crash. A
//!    consumer that read the recovered commits after the crash and stopped among them gets the
//!    error too, because the two cases are indistinguishable. Later positions are unaffected.
//! 4. A slow consumer does not delay the release of files or memory.

use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::db::change_feed::change_set::ChangeSet;
use crate::db::open::DbHandle;
use crate::db::state::{ChangeLog, ChangeLookup};
use crate::file::change_file::ChangeReader;
use crate::format::change::{FrameHeader, FrameKind};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A stream of a database's commits in sequence number order. Returned by
/// [`Db::changes`](crate::Db::changes), which describes the guarantees.
///
/// A feed keeps the database open, but does not hold back the change log: a consumer that falls too
/// far behind gets [`Error::ChangesGone`].
pub struct ChangeFeed {
    handle: Arc<DbHandle>,
    change_log: Arc<ChangeLog>,
    /// A sequence number within the next commit to return.
    next: SequenceNumber,
    reader: Option<ChangeReader>,
}

impl ChangeFeed {
    pub(crate) fn new(
        handle: Arc<DbHandle>,
        change_log: Arc<ChangeLog>,
        after: u64,
    ) -> Result<ChangeFeed> {
        let mut feed =
            ChangeFeed { handle, change_log, next: after.saturating_add(1), reader: None };
        let visible_sequence = feed.handle.inner.current.visible_sequence();
        let gone = |oldest| Error::ChangesGone { wanted: after.saturating_add(1), oldest };
        if after > visible_sequence {
            return Err(gone(visible_sequence + 1));
        }
        // `lookup` returns (commit, gap marker, next available sequence number).
        let oldest_valid = match feed.lookup(after)? {
            // The last commit that the consumer saw was lost in a crash.
            (None, Some(header), _) if header.kind == FrameKind::Lost => {
                Some(header.last_sequence() + 1)
            }
            // The commit survived, but an earlier one, which the consumer also saw, may not have.
            // Recovery writes a `Lost` frame and the recovered commits that follow it to the same
            // file, so checking this file is enough.
            (Some(_), ..) => {
                let follows_loss = feed.reader.as_ref().is_some_and(ChangeReader::saw_lost_frame);
                follows_loss.then_some(visible_sequence + 1)
            }
            _ => None,
        };
        if let Some(oldest_available) = oldest_valid {
            return Err(gone(oldest_available));
        }
        feed.reader = None;
        // Report an unavailable position now rather than from the first `next`. Reset the reader
        // afterwards, so that `next` reads the same commit again.
        if feed.find_next_commit()?.is_some() {
            // Stay before any gap that precedes the commit. A feed that resumed from the position
            // after the gap would be mistaken for one that has seen the lost commits.
            feed.next = after + 1;
        }
        feed.reader = None;
        Ok(feed)
    }

    /// Returns the next commit, or `None` if the feed has caught up. A later call can return more
    /// commits.
    ///
    /// # Errors
    /// - [`Error::ChangesGone`] if the next commit is no longer available. This is permanent: take
    ///   a new copy of the data and start a new feed.
    /// - [`Error::Corruption`] or [`Error::Io`] if a change file cannot be read.
    /// - [`Error::Closed`] if the database has been closed.
    #[allow(clippy::should_implement_trait, reason = "a feed continues after None")]
    pub fn next(&mut self) -> Result<Option<ChangeSet>> {
        let db = &self.handle.inner;
        db.health.check_open()?;
        let commit = self.find_next_commit()?;
        if let Some(change_set) = &commit {
            self.next = change_set.last() + 1;
        }
        Ok(commit)
    }

    /// Like [`next`](Self::next), but waits up to `timeout` for a commit if the feed has caught up.
    /// May return `None` before the timeout has elapsed.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    pub fn wait(&mut self, timeout: Duration) -> Result<Option<ChangeSet>> {
        if let Some(change_set) = self.next()? {
            return Ok(Some(change_set));
        }
        let (db, next_sequence) = (&self.handle.inner, self.next);
        let is_idle =
            || next_sequence > db.current.visible_sequence() && db.health.check_open().is_ok();
        self.change_log.wait(timeout, is_idle);
        self.next()
    }

    /// Returns the sequence number at which the feed continues, which is the first one that it has
    /// not yet returned. To resume there later, pass it to
    /// [`Db::changes_from`](crate::Db::changes_from). [`Db::changes`](crate::Db::changes) would
    /// start one sequence number later, and could skip a commit.
    pub fn position(&self) -> u64 {
        self.next
    }

    /// Returns the commit that contains `self.next`, or `None` if the feed has caught up.
    /// Advances `self.next` past sequence numbers that belong to no commit.
    fn find_next_commit(&mut self) -> Result<Option<ChangeSet>> {
        while self.next <= self.handle.inner.current.visible_sequence() {
            let target = self.next;
            let (commit, mut gap, mut oldest_available) = self.lookup(target)?;
            if commit.is_some() {
                return Ok(commit);
            }
            if let Some(header) = gap.take() {
                if header.sequence == target {
                    self.next = header.last_sequence() + 1;
                    continue;
                }
                // The position is inside the gap, so the consumer has seen a lost commit.
                oldest_available = Some(header.last_sequence() + 1);
            }
            let visible_sequence = self.handle.inner.current.visible_sequence();
            let oldest_available =
                oldest_available.into_iter().chain(self.change_log.first_after(target)).min();
            return Err(Error::ChangesGone {
                wanted: target,
                oldest: oldest_available.unwrap_or(visible_sequence + 1),
            });
        }
        Ok(None)
    }

    /// Looks up `target` in the open change file, then in the buffers and the other files.
    fn lookup(&mut self, target: SequenceNumber) -> Result<LookupResult> {
        let (mut gap, mut oldest_available) = (None, None::<SequenceNumber>);
        let mut scan_file = |reader: &mut ChangeReader| -> Result<Option<ChangeSet>> {
            match scan(reader, target)? {
                ScanResult::Commit(change_set) => return Ok(Some(change_set)),
                ScanResult::Gap(header) => gap = Some(header),
                ScanResult::SkipsTo(first_sequence) => {
                    oldest_available = oldest_available.into_iter().chain([first_sequence]).min()
                }
                ScanResult::NotFound => {}
            }
            Ok(None)
        };
        if let Some(mut reader) = self.reader.take()
            && let Some(change_set) = scan_file(&mut reader)?
        {
            self.reader = Some(reader);
            return Ok((Some(change_set), None, None));
        }
        let db = &self.handle.inner;
        let mut scanned_files: Vec<SequenceNumber> = Vec::new();
        loop {
            let file_starts = match self.change_log.find(target) {
                ChangeLookup::Change(header, _) if !header.kind.is_commit() => {
                    return Ok((None, Some(header), None));
                }
                ChangeLookup::Change(header, payload) => {
                    return Ok((Some(ChangeSet { header, payload }), None, None));
                }
                ChangeLookup::ChangeFiles(file_starts) => file_starts,
            };
            // Between two lookups, a flush can replace a buffer with a file and an old file can be
            // deleted. Therefore fetch the list of files again on each iteration.
            let Some(first_sequence) = file_starts
                .into_iter()
                .find(|first_sequence| !scanned_files.contains(first_sequence))
            else {
                break;
            };
            scanned_files.push(first_sequence);
            let (disk, directory) = (&db.environment.disk, &db.directory);
            let mut reader = match ChangeReader::open(disk, directory, first_sequence) {
                Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                    continue;
                }
                other => other?,
            };
            if let Some(change_set) = scan_file(&mut reader)? {
                self.reader = Some(reader);
                return Ok((Some(change_set), None, None));
            }
        }
        Ok((None, gap, oldest_available))
    }
}

/// The result of looking up a sequence number: the commit that contains it, the gap marker that
/// covers it, and the smallest later sequence number found. The last two are set only if there is
/// no such commit.
type LookupResult = (Option<ChangeSet>, Option<FrameHeader>, Option<SequenceNumber>);

/// The result of scanning one change file for a sequence number.
enum ScanResult {
    Commit(ChangeSet),
    /// A gap marker covers the sequence number.
    Gap(FrameHeader),
    /// The file skips the sequence number and continues at this later one.
    SkipsTo(SequenceNumber),
    NotFound,
}

/// Advances `reader` to the frame that contains `target`.
fn scan(reader: &mut ChangeReader, target: SequenceNumber) -> Result<ScanResult> {
    if reader.last_sequence() < target {
        return Ok(ScanResult::NotFound);
    }
    while let Some((header, payload)) = reader.next_frame()? {
        if header.last_sequence() >= target {
            return Ok(match header.kind {
                _ if header.sequence > target => ScanResult::SkipsTo(header.sequence),
                kind if kind.is_commit() => {
                    ScanResult::Commit(ChangeSet { header, payload: payload.to_vec() })
                }
                _ => ScanResult::Gap(header),
            });
        }
    }
    Ok(ScanResult::NotFound)
}

impl fmt::Debug for ChangeFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChangeFeed(at {})", self.next)
    }
}
