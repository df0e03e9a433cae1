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
    log: Arc<ChangeLog>,
    /// A sequence number within the next commit to return.
    next: SequenceNumber,
    reader: Option<ChangeReader>,
}

impl ChangeFeed {
    pub(crate) fn new(
        handle: Arc<DbHandle>,
        log: Arc<ChangeLog>,
        after: u64,
    ) -> Result<ChangeFeed> {
        let mut feed = ChangeFeed { handle, log, next: after.saturating_add(1), reader: None };
        let visible = feed.handle.inner.current.visible();
        if after > visible {
            return Err(Error::ChangesGone {
                wanted: after.saturating_add(1),
                oldest: visible + 1,
            });
        }
        // `lookup` returns (commit, gap marker, next available sequence number).
        let oldest_valid = match feed.lookup(after)? {
            // The last commit that the consumer saw was lost in a crash.
            (None, Some(head), _) if head.kind == FrameKind::Lost => Some(head.last() + 1),
            // The commit survived, but an earlier one, which the consumer also saw, may not have.
            // Recovery writes a `Lost` frame and the recovered commits that follow it to the same
            // file, so checking this file is enough.
            (Some(_), ..) => {
                let follows_loss = feed.reader.as_ref().is_some_and(ChangeReader::saw_lost_frame);
                follows_loss.then_some(visible + 1)
            }
            _ => None,
        };
        if let Some(oldest) = oldest_valid {
            return Err(Error::ChangesGone { wanted: after.saturating_add(1), oldest });
        }
        feed.reader = None;
        // Report an unavailable position now rather than from the first `next`. Reset the reader
        // afterwards, so that `next` reads the same commit again.
        feed.find_next_commit()?;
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
        let engine = &self.handle.inner;
        engine.health.check_open()?;
        let found = self.find_next_commit()?;
        if let Some(set) = &found {
            self.next = set.last() + 1;
        }
        Ok(found)
    }

    /// Like [`next`](Self::next), but waits up to `timeout` for a commit if the feed has caught up.
    /// May return `None` before the timeout has elapsed.
    ///
    /// # Errors
    /// Same as [`next`](Self::next).
    pub fn wait(&mut self, timeout: Duration) -> Result<Option<ChangeSet>> {
        if let Some(set) = self.next()? {
            return Ok(Some(set));
        }
        let (engine, next) = (&self.handle.inner, self.next);
        let is_idle = || next > engine.current.visible() && engine.health.check_open().is_ok();
        self.log.wait(timeout, is_idle);
        self.next()
    }

    /// Returns the sequence number at which the feed continues, which is the first one that it has
    /// not yet returned.
    pub fn position(&self) -> u64 {
        self.next
    }

    /// Returns the commit that contains `self.next`, or `None` if the feed has caught up.
    /// Advances `self.next` past sequence numbers that belong to no commit.
    fn find_next_commit(&mut self) -> Result<Option<ChangeSet>> {
        while self.next <= self.handle.inner.current.visible() {
            let target = self.next;
            let (found, mut gap, mut oldest) = self.lookup(target)?;
            if found.is_some() {
                return Ok(found);
            }
            if let Some(head) = gap.take() {
                if head.sequence == target {
                    self.next = head.last() + 1;
                    continue;
                }
                // The position is inside the gap, so the consumer has seen a lost commit.
                oldest = Some(head.last() + 1);
            }
            let visible = self.handle.inner.current.visible();
            let oldest = oldest.into_iter().chain(self.log.first_after(target)).min();
            return Err(Error::ChangesGone {
                wanted: target,
                oldest: oldest.unwrap_or(visible + 1),
            });
        }
        Ok(None)
    }

    /// Looks up `target` in the open change file, then in the buffers and the other files.
    fn lookup(&mut self, target: SequenceNumber) -> Result<LookupResult> {
        let (mut gap, mut oldest) = (None, None);
        let mut scan_file = |reader: &mut ChangeReader| -> Result<Option<ChangeSet>> {
            match scan(reader, target)? {
                ScanResult::Commit(set) => return Ok(Some(set)),
                ScanResult::Gap(head) => gap = Some(head),
                ScanResult::Beyond(first) => {
                    oldest = Some(oldest.map_or(first, |o: u64| o.min(first)))
                }
                ScanResult::NotFound => {}
            }
            Ok(None)
        };
        if let Some(mut reader) = self.reader.take()
            && let Some(set) = scan_file(&mut reader)?
        {
            self.reader = Some(reader);
            return Ok((Some(set), None, None));
        }
        let engine = &self.handle.inner;
        let mut tried: Vec<SequenceNumber> = Vec::new();
        loop {
            let file_starts = match self.log.find(target) {
                ChangeLookup::Change(head, _) if !head.kind.is_commit() => {
                    return Ok((None, Some(head), None));
                }
                ChangeLookup::Change(head, payload) => {
                    return Ok((Some(ChangeSet { head, payload }), None, None));
                }
                ChangeLookup::ChangeFiles(file_starts) => file_starts,
            };
            // Between two lookups, a flush can replace a buffer with a file and an old file can be
            // deleted. Therefore fetch the list of files again on each iteration.
            let Some(first) = file_starts.into_iter().find(|first| !tried.contains(first)) else {
                break;
            };
            tried.push(first);
            let (disk, directory) = (&engine.environment.disk, &engine.directory);
            let mut reader = match ChangeReader::open(disk, directory, first) {
                Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                    continue;
                }
                other => other?,
            };
            if let Some(set) = scan_file(&mut reader)? {
                self.reader = Some(reader);
                return Ok((Some(set), None, None));
            }
        }
        Ok((None, gap, oldest))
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
    Beyond(SequenceNumber),
    NotFound,
}

/// Advances `reader` to the frame that contains `target`.
fn scan(reader: &mut ChangeReader, target: SequenceNumber) -> Result<ScanResult> {
    if reader.last() < target {
        return Ok(ScanResult::NotFound);
    }
    while let Some((head, payload)) = reader.next_frame()? {
        if head.last() >= target {
            return Ok(match head.kind {
                _ if head.sequence > target => ScanResult::Beyond(head.sequence),
                kind if kind.is_commit() => {
                    ScanResult::Commit(ChangeSet { head, payload: payload.to_vec() })
                }
                _ => ScanResult::Gap(head),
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
