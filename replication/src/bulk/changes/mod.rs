//! Merges the retained changes of a keyspace's tablets into one stream with one cursor.
//!
//! ```text
//! Open ┬─────────────┬→ Opened ┬─────────────────┬→ Close ─→ Read ┬→ Consistent ─→ Follow
//!      ├→ CloseStart ┤         └→ Scan ─→ Survey ┘    ↑           │
//!      └→ Verify ────┘                                └───────────┘
//! ```
//!
//! Each phase but the last ends in all tablets before the next begins. To reach a consistent point,
//! the stream chooses a version as its *cut*, [closes](BoundsRequest::close) it in every tablet,
//! and reads up to the returned positions while it holds back the changes with later versions. A
//! cursor can carry an unfinished cut, which then precedes the stream's own.

mod cursor;
mod parts;
mod progress;
mod types;

pub use types::{
    GapCause, StreamChange, StreamError, StreamOptions, StreamPage, StreamRequestId, StreamStart,
};

use super::{Scan, ScanOptions, Selection};
use crate::base::token::{Tablets, Token};
use crate::cluster::Settings;
use crate::request::{
    BoundsRequest, CHANGES_WAIT_MS_MAX, ChangesRequest, FeedPage, FeedRequest, Level, Read,
    Request, RequestError, Response, StreamBounds, Version,
};
use crate::storage::{KEY_BYTES_MAX, Span};
use cursor::Cursors;
use progress::{Progress, Range};
use std::collections::VecDeque;

/// The number of requests for bounds that may be outstanding.
const BOUNDS_DEPTH: usize = 64;
const SCAN_TIMEOUT_MS: u32 = 5000;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Phase {
    /// Finds the bounds of every tablet, which give a new stream its positions.
    Open,
    /// Closes the version that separates the present from the changes.
    CloseStart,
    /// Probes the positions of a cursor, so that an existing gap precedes the first page.
    Verify,
    /// Waits until the first page is taken.
    Opened,
    Scan,
    /// Interrupts a scan to probe the positions, like `Verify`.
    Recheck,
    /// Finds a version that covers the writes during the scan.
    Survey,
    Close,
    Read,
    /// Waits until the consistent page is taken.
    Consistent,
    Follow,
    Done,
}

/// One call of a consumer. Across any cursors, it returns each change exactly once.
///
/// Until [`ChangeStream::is_done`], its driver executes each [`ChangeStream::next_request`], passes
/// the responses to [`ChangeStream::consume`] in any order, and calls [`ChangeStream::take_page`]
/// if [`ChangeStream::has_page`].
#[derive(Debug)]
pub struct ChangeStream {
    name: String,
    options: StreamOptions,
    is_resumed: bool,
    is_recheck_due: bool,
    cursors: Cursors,
    progress: Progress,
    scan: Scan,
    phase: Phase,
    /// The largest position in the phases `Open` and `Survey`.
    latest: Version,
    /// The version to which the ends of the ranges refer.
    closed: Option<Version>,
    /// The ranges that need the request of the phase, and those that need a probe.
    due: VecDeque<usize>,
    idle: Vec<usize>,
    /// It does not include probes.
    outstanding_count: usize,
    changes: Vec<StreamChange>,
}

impl ChangeStream {
    /// Starts a stream of the keyspace with these `settings`. `scope` distinguishes it from other
    /// keyspaces with its name, in this cluster and elsewhere.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if the options or the cursor are invalid, and a gap for a cursor
    /// of another `scope`.
    pub fn new(
        scope: u64,
        settings: &Settings,
        mut options: StreamOptions,
    ) -> Result<ChangeStream, StreamError> {
        if options.prefix.len() > KEY_BYTES_MAX {
            let length = options.prefix.len();
            let detail = format!("the key prefix has {length} bytes; the limit is {KEY_BYTES_MAX}");
            return Err(RequestError::invalid(detail).into());
        }
        let selection = Selection { segment: options.segment, ..Selection::default() };
        let span = selection.span(settings.tablets)?;
        let cursors = Cursors::new(scope, &settings.name, &span, &options);
        let mut progress = Progress::new(&span);
        let cursor = std::mem::take(&mut options.cursor);
        if cursor.is_empty() {
            progress.scan = (options.start == StreamStart::Scan).then(Default::default);
        } else {
            cursors.resume(&mut progress, &cursor)?;
        }
        progress.divide(settings.tablets);
        let scan_cursor = progress.scan.clone().unwrap_or_default();
        let scan_options = ScanOptions { cursor: scan_cursor, ..ScanOptions::default() };
        let stream = ChangeStream {
            name: settings.name.clone(),
            options,
            is_resumed: !cursor.is_empty(),
            is_recheck_due: false,
            cursors,
            scan: Scan::new(scope, settings.tablets, &selection, scan_options)?,
            phase: Phase::Open,
            latest: Version(0),
            closed: None,
            due: (0..progress.ranges.len()).collect(),
            idle: Vec::new(),
            outstanding_count: 0,
            changes: Vec::new(),
            progress,
        };
        stream.check_until(stream.progress.horizon())?;
        Ok(stream)
    }

    /// Returns the number of tablets that the stream reads. It follows each with one probe.
    pub fn tablet_count(&self) -> usize {
        self.progress.ranges.len()
    }

    /// Returns the largest version in the options and the cursor. The stream raises its tablets to
    /// it, so the driver must first check that an untrusted one is not far in the future.
    pub fn requested_version(&self) -> Version {
        self.options.until.unwrap_or(self.progress.horizon())
    }

    /// Returns true if the last page has been taken.
    pub fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Has a scan in progress check that the changes since its start are still retained. It would
    /// otherwise find a gap only at its end.
    pub fn recheck(&mut self) {
        self.is_recheck_due = true;
    }

    /// Continues with more `tablets`, after a request has failed with [`RequestError::Split`]. It
    /// ignores a lower count. It always abandons the outstanding requests, so the driver must
    /// discard their responses.
    pub fn set_tablets(&mut self, tablets: Tablets) {
        self.scan.set_tablets(tablets);
        self.progress.divide(tablets);
        self.due.clear();
        self.idle.clear();
        self.outstanding_count = 0;
        self.enter(self.phase);
        self.advance();
    }

    /// Returns the next request to execute, if any. At most `depth_max` of the outstanding ones
    /// read a page.
    pub fn next_request(&mut self, depth_max: usize) -> Option<(StreamRequestId, Request)> {
        if let Some(range) = self.idle.pop() {
            let id = StreamRequestId { range, is_probe: true };
            return Some((id, self.feed_request(id)));
        }
        let reads_changes = matches!(self.phase, Phase::Read | Phase::Follow);
        if self.outstanding_count >= if reads_changes { depth_max.max(1) } else { BOUNDS_DEPTH } {
            return None;
        }
        let id = StreamRequestId { range: self.due.pop_front()?, is_probe: false };
        self.outstanding_count += 1;
        // Only a request for the whole tablet can release its hold.
        let (tablets, token) = (self.scan.tablets(), self.progress.ranges[id.range].first_token);
        let bounds = BoundsRequest::of_range(tablets.tokens(tablets.of(Token(token))));
        let request = match self.phase {
            _ if reads_changes => self.feed_request(id),
            Phase::Scan => {
                let (_, target) = self.scan.next_target(1).expect("a due scan has a next page");
                Read { timeout_ms: SCAN_TIMEOUT_MS, ..Read::new(target, Level::Linearizable) }
                    .into()
            }
            Phase::Open => BoundsRequest { hold: self.options.hold, ..bounds }.into(),
            Phase::Verify | Phase::Recheck => self.feed_request(id),
            Phase::Survey => bounds.into(),
            _ => BoundsRequest { close: self.closed.unwrap_or_default(), ..bounds }.into(),
        };
        Some((id, request))
    }

    /// Consumes the response to a request.
    ///
    /// # Errors
    /// If the request has failed or has found a gap. The stream will issue it again, so the driver
    /// decides how long to retry.
    pub fn consume(&mut self, id: StreamRequestId, response: Response) -> Result<(), StreamError> {
        self.outstanding_count -= usize::from(!id.is_probe);
        if let Err(error) = self.apply(id.range, response) {
            self.scan.rewind();
            match id.is_probe {
                true => self.idle.push(id.range),
                false => self.due.push_back(id.range),
            }
            return Err(error);
        }
        self.advance();
        Ok(())
    }

    /// Returns true if the next page is the first one, is consistent, or has changes.
    pub fn has_page(&self) -> bool {
        matches!(self.phase, Phase::Opened | Phase::Consistent) || !self.changes.is_empty()
    }

    /// Returns the changes since the last page, even if there are none. Returns `None` before the
    /// first page is ready, and after the last.
    pub fn take_page(&mut self) -> Option<StreamPage> {
        if matches!(self.phase, Phase::Open | Phase::CloseStart | Phase::Verify | Phase::Done) {
            return None;
        }
        let page = StreamPage {
            changes: std::mem::take(&mut self.changes),
            cursor: self.cursors.encode(&self.progress),
            is_consistent: self.phase == Phase::Consistent,
            latest: (self.phase == Phase::Opened).then_some(self.latest),
        };
        match self.phase {
            Phase::Opened if self.progress.scan.is_some() => self.phase = Phase::Scan,
            Phase::Opened => self.start_cut(),
            Phase::Consistent if self.options.follows => self.enter(Phase::Follow),
            Phase::Consistent => self.phase = Phase::Done,
            _ => {}
        }
        self.advance();
        Some(page)
    }

    fn feed_request(&self, StreamRequestId { range, is_probe }: StreamRequestId) -> Request {
        let range = &self.progress.ranges[range];
        let span = Span::tokens(range.first_token, range.last_token);
        let wait_ms = if is_probe { CHANGES_WAIT_MS_MAX } else { 0 };
        let (after, is_probe) = match self.phase {
            Phase::Verify | Phase::Recheck => (range.complete, true),
            _ => (range.read, is_probe),
        };
        let poll = ChangesRequest { wait_ms, ..ChangesRequest::new(span, Some(after)) };
        let prefix = if is_probe { Default::default() } else { self.options.prefix.clone() };
        FeedRequest { prefix, is_probe, ..FeedRequest::of_stream(poll) }.into()
    }

    fn apply(&mut self, index: usize, response: Response) -> Result<(), StreamError> {
        match response {
            Response::Bounds(_) if self.releases_hold() => {}
            Response::Bounds(bounds) => self.apply_bounds(index, bounds)?,
            Response::Feed(_) if matches!(self.phase, Phase::Verify | Phase::Recheck) => {}
            Response::Feed(page) => self.apply_changes(index, page),
            Response::Read(page) => {
                self.progress.newest = self.progress.newest.max(page.version.unwrap_or_default());
                let page = self.scan.consume(page);
                self.progress.add_entries(page, &self.options.prefix, &mut self.changes);
            }
            Response::Gap { .. } => return Err(StreamError::Gap(GapCause::NotRetained)),
            Response::Error(error) if error == RequestError::dropped() => {
                return Err(StreamError::Gap(GapCause::Replaced));
            }
            Response::Error(error) => return Err(error.into()),
            _ => {
                return Err(RequestError::invalid("the response does not match its request").into());
            }
        }
        Ok(())
    }

    fn apply_bounds(&mut self, index: usize, bounds: StreamBounds) -> Result<(), StreamError> {
        let is_new = self.phase == Phase::Open && !self.is_resumed;
        let start = match bounds.oldest {
            None if is_new => return Err(StreamError::NotKept(self.name.clone())),
            None => return Err(StreamError::Gap(GapCause::TurnedOff)),
            Some(_) if is_new && self.starts_at_present() => {
                self.check_until(bounds.latest)?;
                bounds.latest
            }
            Some(oldest) => oldest,
        };
        let range = &mut self.progress.ranges[index];
        if is_new {
            (range.complete, range.read) = (start, start);
        }
        // The tablet checks any earlier position when the stream reads from it.
        if range.read > bounds.latest {
            return Err(StreamError::Gap(GapCause::NotRetained));
        }
        if matches!(self.phase, Phase::Open | Phase::Survey) {
            (range.surveyed, self.latest) = (bounds.latest, self.latest.max(bounds.latest));
        } else {
            range.end = bounds.latest;
        }
        Ok(())
    }

    fn apply_changes(&mut self, index: usize, mut page: FeedPage) {
        let (latest, is_following) = (page.latest, self.phase == Phase::Follow);
        self.progress.limit(index, &mut page, self.options.page_bytes_max.unwrap_or(usize::MAX));
        self.progress.add_changes(index, page, &mut self.changes);
        let range = &self.progress.ranges[index];
        // The ranges take turns, so that none falls out of its retention while another is read.
        if range.read < if is_following { latest } else { range.end } {
            self.due.push_back(index);
        } else if is_following {
            self.idle.push(index);
        }
    }

    /// Leaves each phase that has no work left.
    fn advance(&mut self) {
        while self.due.is_empty() && self.outstanding_count == 0 {
            match self.phase {
                Phase::Open if self.releases_hold() => self.phase = Phase::Done,
                Phase::Open if self.starts_at_present() => {
                    self.progress.floor = self.latest;
                    self.close(Phase::CloseStart, self.latest);
                }
                Phase::Open if self.is_resumed => self.enter(Phase::Verify),
                Phase::Open | Phase::CloseStart | Phase::Verify => self.phase = Phase::Opened,
                Phase::Scan if self.is_recheck_due => self.enter(Phase::Recheck),
                Phase::Recheck => (self.phase, self.is_recheck_due) = (Phase::Scan, false),
                Phase::Scan if !self.scan.is_done() => self.due.push_back(0),
                Phase::Scan => {
                    self.progress.scan = None;
                    self.enter(Phase::Survey);
                }
                Phase::Survey => self.start_cut(),
                Phase::Close => self.enter(Phase::Read),
                Phase::Read => {
                    self.progress.finish_cut();
                    match self.progress.floor < self.target() {
                        true => self.start_cut(),
                        false => self.phase = Phase::Consistent,
                    }
                }
                Phase::Opened | Phase::Consistent | Phase::Follow | Phase::Done => return,
            }
        }
    }

    fn start_cut(&mut self) {
        let target = self.target();
        let cut = *self.progress.cut.get_or_insert(target);
        self.close(Phase::Close, cut);
    }

    fn close(&mut self, phase: Phase, version: Version) {
        match self.closed.replace(version) == Some(version) {
            true => self.phase = phase,
            false => self.enter(phase),
        }
    }

    fn enter(&mut self, phase: Phase) {
        let is_due = |range: &Range| match phase {
            Phase::Open | Phase::CloseStart | Phase::Recheck | Phase::Survey | Phase::Close => true,
            Phase::Verify => range.complete < range.surveyed,
            Phase::Read => range.read < range.end,
            Phase::Opened | Phase::Scan | Phase::Consistent | Phase::Follow | Phase::Done => false,
        };
        if phase == Phase::Follow {
            self.idle = (0..self.tablet_count()).collect();
        }
        let ranges = self.progress.ranges.iter().enumerate();
        self.due.extend(ranges.filter(|(_, range)| is_due(range)).map(|(index, _)| index));
        self.phase = phase;
    }

    /// Returns the version of the consistent point.
    fn target(&self) -> Version {
        self.options.until.unwrap_or(self.latest.max(self.progress.horizon()))
    }

    fn starts_at_present(&self) -> bool {
        !self.is_resumed && self.options.start != StreamStart::Oldest
    }

    fn releases_hold(&self) -> bool {
        self.options.hold.is_some_and(|hold| hold.ttl_ms == 0)
    }

    /// Checks that a stream that has reached `version` can end where its options require.
    fn check_until(&self, Version(version): Version) -> Result<(), RequestError> {
        match self.options.until {
            Some(_) if self.progress.scan.is_some() => Err(RequestError::invalid(
                "a scan cannot end at a chosen version; finish it first, and then pass \
                 until_version with its cursor",
            )),
            Some(Version(until)) if until < version => Err(RequestError::invalid(format!(
                "the stream starts at version {version}, which is after until_version {until}; \
                 pass a later version or none"
            ))),
            _ => Ok(()),
        }
    }
}
