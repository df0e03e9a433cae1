//! The change feed: every commit from a sequence number on, in order, each once.
//!
//! Promises:
//! 1. What it yields are whole commits in their order, without a gap: where the next one is not to be had, it says so
//!    ([`Error::ChangesGone`]) and never goes on behind it.
//! 2. It yields a commit only when readers see it.
//! 3. Who has seen a commit that a crash took back is told so when he goes on, wherever he is in what that crash left. So is one who came after the crash and
//!    stopped there; whoever is behind it is not.
//! 4. It holds nothing back: neither files nor memory wait for a feed that is slow.

use crate::base::error::{Error, Result};
use crate::base::key::SequenceNumber;
use crate::db::change_feed::change_set::ChangeSet;
use crate::db::open::Handle;
use crate::db::state::{ChangeLog, Found};
use crate::file::change_file::ChangeReader;
use crate::format::change::{FrameHead, FrameKind};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Follows a database. Made by [`Db::changes`](crate::Db::changes); keeps the database open.
pub struct ChangeFeed {
    handle: Arc<Handle>,
    log: Arc<ChangeLog>,
    /// What is yielded next holds this number.
    next: SequenceNumber,
    reader: Option<ChangeReader>,
}

impl ChangeFeed {
    pub(crate) fn new(handle: Arc<Handle>, log: Arc<ChangeLog>, after: u64) -> Result<ChangeFeed> {
        let mut feed = ChangeFeed { handle, log, next: after.saturating_add(1), reader: None };
        let visible = feed.handle.engine.current.visible();
        if after > visible {
            return Err(Error::ChangesGone {
                wanted: after.saturating_add(1),
                oldest: visible + 1,
            });
        }
        let good_from = match feed.look(after)? {
            // The commit that was seen last is no more.
            (None, Some(head), _) if head.kind == FrameKind::Lost => Some(head.last() + 1),
            // One before it is no more, and who had seen this one had seen that one: what a replay writes behind a loss is in one file with it.
            (Some(_), ..) => {
                let is_behind = feed.reader.as_ref().is_some_and(ChangeReader::has_passed_loss);
                is_behind.then_some(visible + 1)
            }
            _ => None,
        };
        if let Some(oldest) = good_from {
            return Err(Error::ChangesGone { wanted: after.saturating_add(1), oldest });
        }
        feed.reader = None;
        // Whether it is to be had is said now, not at the first commit. What was read to know it is read again.
        feed.find()?;
        feed.reader = None;
        Ok(feed)
    }

    /// The next commit; `None` if readers see none yet.
    ///
    /// # Errors
    /// [`Error::ChangesGone`]: the next commit is not to be had, and no later call will have it; begin a new feed, from a copy of the data.
    /// [`Error::Corruption`], [`Error::Io`] of a change file; [`Error::Closed`].
    #[allow(clippy::should_implement_trait, reason = "its end is not final")]
    pub fn next(&mut self) -> Result<Option<ChangeSet>> {
        let engine = &self.handle.engine;
        engine.health.check_open()?;
        let found = self.find()?;
        if let Some(set) = &found {
            self.next = set.last() + 1;
        }
        Ok(found)
    }

    /// As [`next`](Self::next), but waits up to `timeout` for a commit. `None` may come sooner than that.
    ///
    /// # Errors
    /// As `next`.
    pub fn wait(&mut self, timeout: Duration) -> Result<Option<ChangeSet>> {
        if let Some(set) = self.next()? {
            return Ok(Some(set));
        }
        let (engine, next) = (&self.handle.engine, self.next);
        let is_idle = || next > engine.current.visible() && engine.health.check_open().is_ok();
        self.log.wait(timeout, is_idle);
        self.next()
    }

    /// The sequence number that the next commit will hold.
    pub fn position(&self) -> u64 {
        self.next
    }

    /// The commit that holds `self.next`, which goes over numbers that belong to none; `None` if there is none yet.
    fn find(&mut self) -> Result<Option<ChangeSet>> {
        while self.next <= self.handle.engine.current.visible() {
            let wanted = self.next;
            let (found, mut lost, mut oldest) = self.look(wanted)?;
            if found.is_some() {
                return Ok(found);
            }
            if let Some(head) = lost.take() {
                if head.sequence == wanted {
                    self.next = head.last() + 1;
                    continue;
                }
                // Whoever comes from inside has seen a commit that is no more.
                oldest = Some(head.last() + 1);
            }
            let visible = self.handle.engine.current.visible();
            let oldest = oldest.into_iter().chain(self.log.first_after(wanted)).min();
            return Err(Error::ChangesGone { wanted, oldest: oldest.unwrap_or(visible + 1) });
        }
        Ok(None)
    }

    /// The commit that holds a number; or what says that it was lost, and the next number that was met.
    fn look(&mut self, wanted: SequenceNumber) -> Result<Looked> {
        let (mut lost, mut oldest) = (None, None);
        let mut judge = |reader: &mut ChangeReader| -> Result<Option<ChangeSet>> {
            match scan(reader, wanted)? {
                Scanned::Commit(set) => return Ok(Some(set)),
                Scanned::Lost(head) => lost = Some(head),
                Scanned::Beyond(first) => {
                    oldest = Some(oldest.map_or(first, |o: u64| o.min(first)))
                }
                Scanned::Nothing => {}
            }
            Ok(None)
        };
        if let Some(mut reader) = self.reader.take()
            && let Some(set) = judge(&mut reader)?
        {
            self.reader = Some(reader);
            return Ok((Some(set), None, None));
        }
        let engine = &self.handle.engine;
        let mut tried: Vec<SequenceNumber> = Vec::new();
        loop {
            let firsts = match self.log.find(wanted) {
                Found::Change(head, _) if !head.kind.is_commit() => {
                    return Ok((None, Some(head), None));
                }
                Found::Change(head, payload) => {
                    return Ok((Some(ChangeSet { head, payload }), None, None));
                }
                Found::Files(firsts) => firsts,
            };
            // A file may take the place of a buffer, and an old one may go, between two looks.
            let Some(first) = firsts.into_iter().find(|first| !tried.contains(first)) else {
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
            if let Some(set) = judge(&mut reader)? {
                self.reader = Some(reader);
                return Ok((Some(set), None, None));
            }
        }
        Ok((None, lost, oldest))
    }
}

/// A commit, or what says that it was lost, and the next number that was met.
type Looked = (Option<ChangeSet>, Option<FrameHead>, Option<SequenceNumber>);

/// What a file has of a number.
enum Scanned {
    Commit(ChangeSet),
    /// That there is no such commit.
    Lost(FrameHead),
    /// Nothing, but something of this one.
    Beyond(SequenceNumber),
    Nothing,
}

/// Goes on to the frame that holds a number.
fn scan(reader: &mut ChangeReader, wanted: SequenceNumber) -> Result<Scanned> {
    if reader.last() < wanted {
        return Ok(Scanned::Nothing);
    }
    while let Some((head, payload)) = reader.next_frame()? {
        if head.last() >= wanted {
            return Ok(match head.kind {
                _ if head.sequence > wanted => Scanned::Beyond(head.sequence),
                kind if kind.is_commit() => {
                    Scanned::Commit(ChangeSet { head, payload: payload.to_vec() })
                }
                _ => Scanned::Lost(head),
            });
        }
    }
    Ok(Scanned::Nothing)
}

impl fmt::Debug for ChangeFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChangeFeed(at {})", self.next)
    }
}
