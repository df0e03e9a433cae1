//! Asynchronous scans. The polling thread steps a cursor through cached data, and a read thread
//! continues wherever that would wait for the disk.
//!
//! ```text
//!   poll ──> cache-only step ──(entry)─────────────────────────────> caller
//!                 └──(miss)──> read thread: blocking steps ──> page ──┘
//! ```
//!
//! A miss leaves the cursor invalid, so the scan opens a new one after the last key that it
//! returned. That discards the read-ahead buffers. The scan therefore stays on the read threads
//! until it has grown by [`RETRY_GROWTH`], and a cold scan has few misses however long it is.
//!
//! Guarantees:
//! 1. The entries are those of one [`CursorView`], which the scan pins. It needs no snapshot, whose
//!    creation can wait for a manifest write.
//! 2. A page is read only when the caller asks for an entry. It exceeds [`PAGE_BYTES_MIN`] or 1/4
//!    of the bytes returned so far by at most one entry.
//! 3. All state is in the scan, so an abandoned poll loses no entry.

use crate::base::cache_only::scan_cached_counting;
use crate::base::error::Result;
use crate::base::key::KeyspaceId;
use crate::base::slice::PinnedSlice;
use crate::base::yielding::{add_work, must_yield};
use crate::db::read::cursor::{Cursor, CursorView};
use crate::db::read::options::ReadOptions;
use crate::db::state::DbInner;
use crate::db::workers::Task;
use crate::mem::budget::{Charge, MemoryCategory};
use crate::version::blob_scan::ValueMode;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker, ready};

const PAGE_BYTES_MIN: usize = 4 << 10;
const PAGE_BYTES_MAX: usize = 256 << 10;
/// The memory that an entry of a page uses in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// A page holds copies of the values below this size. Each could otherwise pin a larger block.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// After a miss, the bytes returned must grow by this factor before the next cache-only step.
const RETRY_GROWTH: usize = 4;

/// An entry, or `None` at the end of the scan.
type Step = Result<Option<(Vec<u8>, PinnedSlice)>>;

/// A cursor that moves in one direction, and the means to open it again.
struct Scanner {
    view: CursorView,
    options: ReadOptions,
    is_reverse: bool,
    /// Positioned on the last entry read. If `None`, the scan continues at a bound of `options`.
    cursor: Option<Cursor>,
}

impl Scanner {
    fn step(&mut self, db: &Arc<DbInner>) -> Step {
        let (has_entry, cursor) = match &mut self.cursor {
            Some(cursor) if self.is_reverse => (cursor.prev()?, cursor),
            Some(cursor) => (cursor.next()?, cursor),
            None => {
                let cursor = db.open_cursor(&self.view, &self.options, ValueMode::Whole)?;
                let cursor = self.cursor.insert(cursor);
                let seek =
                    if self.is_reverse { Cursor::seek_to_last } else { Cursor::seek_to_first };
                (seek(cursor)?, cursor)
            }
        };
        Ok(has_entry.then(|| (cursor.key().to_vec(), cursor.pin_value())))
    }

    /// Drops the cursor, and narrows the bounds to the keys that follow `last_key`, if any.
    fn restart_after(&mut self, last_key: Option<Vec<u8>>) {
        self.cursor = None;
        match last_key {
            Some(key) if self.is_reverse => self.options.upper_bound = Some(key),
            Some(key) => self.options.lower_bound = Some([&key[..], &[0]].concat()),
            None => {}
        }
    }

    /// Reads at least `bytes_min`, unless the scan ends or fails first. May block.
    fn read_page(mut self, db: &Arc<DbInner>, bytes_min: usize) -> Page {
        let (mut steps, mut bytes) = (VecDeque::new(), 0);
        while bytes < bytes_min {
            match db.health.check_open().and_then(|()| self.step(db)) {
                Ok(Some((key, value))) => {
                    bytes += key.len() + value.len() + ENTRY_OVERHEAD_BYTES;
                    let is_copied = value.len() < COPIED_BYTES_MAX;
                    let value = if is_copied { value.to_vec().into() } else { value };
                    steps.push_back(Ok(Some((key, value))));
                }
                last_step => {
                    steps.push_back(last_step);
                    break;
                }
            }
        }
        let _charge = db.memory_budget.charge(MemoryCategory::Jobs, bytes as u64);
        Page { steps, cursor: self.cursor, _charge }
    }
}

/// The steps that a read thread has taken, and the cursor that continues after them.
struct Page {
    steps: VecDeque<Step>,
    cursor: Option<Cursor>,
    _charge: Charge,
}

/// The source of a scan's next step.
enum Stage {
    Cursor,
    Reading(Task<Page>),
    Page(Box<Page>),
}

/// An asynchronous scan that has not ended.
pub(crate) struct AsyncScan {
    db: Arc<DbInner>,
    scanner: Scanner,
    stage: Stage,
    /// The last key returned, unless the scanner's bounds already exclude it.
    last_key: Option<Vec<u8>>,
    returned_bytes: usize,
    /// The value of `returned_bytes` from which cache-only steps are tried again.
    retry_bytes: usize,
}

impl AsyncScan {
    /// Creates a forward scan of the current state, or of the snapshot in `options`. Does no I/O.
    pub(crate) fn new(
        db: &Arc<DbInner>,
        keyspace: KeyspaceId,
        options: ReadOptions,
    ) -> Result<AsyncScan> {
        let view = db.cursor_view(keyspace, &options)?;
        Ok(AsyncScan {
            db: Arc::clone(db),
            scanner: Scanner { view, options, is_reverse: false, cursor: None },
            stage: Stage::Cursor,
            last_key: None,
            returned_bytes: 0,
            retry_bytes: 0,
        })
    }

    /// Continues from the other end of the entries that have not been returned.
    pub(crate) fn reverse(&mut self) {
        self.scanner.restart_after(self.last_key.take());
        self.scanner.is_reverse = !self.scanner.is_reverse;
        (self.stage, self.returned_bytes, self.retry_bytes) = (Stage::Cursor, 0, 0);
    }

    /// Polls for the next entry. Must not be called again after the end or an error.
    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<Step> {
        if must_yield(1, 0) {
            waker.wake_by_ref();
            return Poll::Pending;
        }
        let entry = ready!(self.poll_step(waker))?;
        if let Some((key, value)) = &entry {
            self.last_key.get_or_insert_default().clone_from(key);
            self.returned_bytes += key.len() + value.len() + ENTRY_OVERHEAD_BYTES;
            add_work(0, key.len() + value.len());
        }
        Poll::Ready(Ok(entry))
    }

    fn poll_step(&mut self, waker: &Waker) -> Poll<Step> {
        loop {
            match &mut self.stage {
                Stage::Cursor => match self.step_inline() {
                    Some(step) => return Poll::Ready(step),
                    None => self.stage = Stage::Reading(self.queue_page()),
                },
                Stage::Reading(task) => {
                    self.stage = Stage::Page(Box::new(ready!(task.poll(waker))?))
                }
                Stage::Page(page) => match page.steps.pop_front() {
                    Some(step) => return Poll::Ready(step),
                    None => (self.scanner.cursor, self.stage) = (page.cursor.take(), Stage::Cursor),
                },
            }
        }
    }

    /// Steps on this thread. Returns `None` if a read thread must take the step.
    fn step_inline(&mut self) -> Option<Step> {
        if !self.db.has_async_threads() {
            return Some(self.scanner.step(&self.db));
        }
        if self.returned_bytes < self.retry_bytes {
            return None;
        }
        let (step, work_bytes) = scan_cached_counting(|| self.scanner.step(&self.db));
        add_work(0, work_bytes);
        if let Ok(None) = step {
            self.scanner.restart_after(self.last_key.take());
            self.retry_bytes = self.returned_bytes.saturating_mul(RETRY_GROWTH);
        }
        step.transpose()
    }

    /// Hands the cursor to a read thread.
    fn queue_page(&mut self) -> Task<Page> {
        let Scanner { view, options, is_reverse, cursor } = &mut self.scanner;
        let bytes_max = if options.read_ahead { PAGE_BYTES_MAX } else { PAGE_BYTES_MIN };
        let bytes = (self.returned_bytes / 4).clamp(PAGE_BYTES_MIN, bytes_max);
        let scanner = Scanner {
            view: view.clone(),
            options: options.clone(),
            is_reverse: *is_reverse,
            cursor: cursor.take(),
        };
        let db = Arc::clone(&self.db);
        self.db.workers.reads.submit(&self.db.thread_pool, move || scanner.read_page(&db, bytes))
    }
}
