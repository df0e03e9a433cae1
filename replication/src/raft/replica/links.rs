//! Replaces the *links* in a page of the group's data with the batches that they refer to.
//!
//! Holds usually retain changes for less time than the log does. While only holds retain them, a
//! replica therefore stores the index of each batch instead of a second copy, and keeps that part
//! of its log. Links are local to a replica: consumers and snapshots receive the batches.

use crate::raft::io::{Io, Purpose};
use crate::raft::split::layers::{Page, Stack};
use crate::raft::state::batch::Batch;
use crate::raft::state::layout::{Link, changes_key, decode_entries, log_span};
use crate::storage::{PageLimits, Span, StoreError};
use bytes::Bytes;

/// Starts a scan of the group's data, whose result must pass through [`follow`].
pub(super) fn scan(
    io: &mut Io<'_, '_>,
    stack: Stack<'_>,
    purpose: Purpose,
    span: Span,
    limits: PageLimits,
) {
    let purpose = Purpose::Data(Box::new(purpose), limits.bytes_max);
    stack.scan(io, purpose, span, limits);
}

/// Returns the result of a scan without links, or `None` if that takes a further read.
pub(super) fn follow(
    io: &mut Io<'_, '_>,
    stack: Stack<'_>,
    purpose: Purpose,
    page: Result<Page, StoreError>,
) -> Option<(Purpose, Result<Page, StoreError>)> {
    let (purpose, bytes_max, (mut entries, is_last)) = match stack.follow(io, purpose, page)? {
        (Purpose::Data(purpose, bytes_max), Ok(page)) => (purpose, bytes_max, page),
        (Purpose::Links(purpose, links, is_last), Ok((log, _))) => {
            let page = batches(io, &links, is_last, &log).ok_or(StoreError::Corruption);
            return Some((*purpose, page));
        }
        (Purpose::Data(purpose, _) | Purpose::Links(purpose, ..), error) => {
            return Some((*purpose, error));
        }
        other => return Some(other),
    };
    let links = Vec::from_iter(entries.iter().map_while(Link::decode));
    let Some((first, last)) = links.first().zip(links.last()) else {
        let count = entries.iter().take_while(|it| Link::decode(it).is_none()).count();
        let is_last = is_last && count == entries.len();
        entries.truncate(count);
        return Some((*purpose, Ok((entries, is_last))));
    };
    if stack.stream.log_needed_after().is_none_or(|after| first.version <= after) {
        // The link was deleted during the scan.
        purpose.abandon(io);
        return None;
    }
    let span = log_span(io.range, first.index, last.index.max(first.index).saturating_add(1));
    let limits = PageLimits::bulk(bytes_max);
    let is_last = is_last && links.len() == entries.len();
    stack.scan(io, Purpose::Links(purpose, links, is_last), span, limits);
    None
}

/// Returns the batches of the first links, or `None` if `log` does not match them.
fn batches(
    io: &mut Io<'_, '_>,
    links: &[Link],
    is_last: bool,
    log: &[(Bytes, Bytes)],
) -> Option<Page> {
    let (log, mut page) = (decode_entries(log)?, Vec::new());
    for Link { version, index } in links {
        let offset = index.checked_sub(log.first()?.position.index)?;
        let Some(entry) = log.get(offset as usize) else { return Some((page, false)) };
        Batch::decode(&entry.data).filter(|batch| batch.version == *version)?;
        page.push((io.key(&changes_key(io.range, *version)), entry.data.clone()));
    }
    Some((page, is_last))
}
