//! Reads the local records of a [`ReadTarget`], whole or without their values.

use crate::protocol::EngineContext;
use crate::quorum::message::{RecordPage, Records};
use crate::request::ReadTarget;
use crate::storage::{
    ColumnFamily, Key, PageLimits, ReadLimit, StoreRequest, StoreResponse, StoreResult,
};
use crate::version::{Record, to_head};
use bytes::Bytes;

/// A read of the local store that is in flight.
#[derive(Debug)]
pub(crate) struct LocalRead {
    target: ReadTarget,
    /// Only version data is needed, so the values of the result may be empty.
    reads_heads: bool,
}

/// The result of one store call of a [`LocalRead`].
#[derive(Debug)]
pub(crate) enum LocalPage {
    /// The records as they are stored, or `None` if the read failed.
    Done(Option<RecordPage>),
    /// A head was cut short. The read's next call gets the whole records.
    Repeat,
}

impl LocalRead {
    /// Creates a read that omits values if the target says so.
    pub(crate) fn new(target: ReadTarget) -> LocalRead {
        let reads_heads = target.page_limits().is_some_and(|limits| limits.reads_heads);
        LocalRead { target, reads_heads }
    }

    /// Creates a read that omits values.
    pub(super) fn of_heads(target: ReadTarget) -> LocalRead {
        LocalRead { target, reads_heads: true }
    }

    pub(super) fn is_scan(&self) -> bool {
        matches!(self.target, ReadTarget::Span { .. })
    }

    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let keys = match &self.target {
            ReadTarget::Keys(keys) => &keys[..],
            ReadTarget::Span { .. } => &[],
        };
        keys.iter().map(Key::stored)
    }

    /// Returns the store call to issue.
    #[inline]
    pub(crate) fn call(&self, cx: &EngineContext<'_>) -> StoreRequest {
        let table = ColumnFamily::Records(cx.id);
        match (&self.target, self.target.page_limits()) {
            (ReadTarget::Span { span, .. }, Some(mut limits)) => {
                limits.reads_heads = self.reads_heads;
                StoreRequest::Scan(table, span.clone(), limits)
            }
            _ if self.reads_heads => {
                StoreRequest::Read(table, self.target.stored_keys(), ReadLimit::Heads)
            }
            _ => StoreRequest::read(table, self.target.stored_keys()),
        }
    }

    /// Counts the reply towards the load of its tablet.
    pub(crate) fn count(&self, cx: &mut EngineContext<'_>, reply: &StoreResult) {
        cx.count_read(self.keys(), reply);
    }

    /// Returns the key and the stored bytes, if the read is for one record and has found it.
    pub(super) fn only_record<'a>(
        &'a self,
        reply: &'a StoreResult,
    ) -> Option<(&'a Bytes, &'a Bytes)> {
        let Ok(StoreResponse::Values(values)) = reply else { return None };
        let [stored] = &values[..] else { return None };
        self.keys().next().zip(stored.as_ref())
    }

    /// Handles the reply to [`LocalRead::call`].
    #[inline]
    pub(crate) fn on_reply(&mut self, reply: StoreResult) -> LocalPage {
        let mut page = stored_page_of(self.keys(), self.target.is_reverse(), reply);
        if let Some((records, _)) = page.as_mut().filter(|_| self.reads_heads) {
            for (_, record) in records {
                let Some(head) = to_head(record) else {
                    self.reads_heads = false;
                    return LocalPage::Repeat;
                };
                *record = head;
            }
        }
        LocalPage::Done(page)
    }
}

/// Converts the reply to a read of `keys`, or to a scan, into a page. Returns `None` if the read
/// failed.
#[inline]
pub(super) fn stored_page_of<'a>(
    keys: impl IntoIterator<Item = &'a Bytes>,
    is_reverse: bool,
    reply: StoreResult,
) -> Option<RecordPage> {
    match reply.ok()? {
        StoreResponse::Values(mut values) => {
            let mut records = Records::with_capacity(values.len());
            for (key, value) in keys.into_iter().zip(&mut values) {
                if let Some(value) = value.take() {
                    records.push((key.clone(), value));
                }
            }
            // Pages are in key order, regardless of the order of the requested keys.
            records.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            Some((records, None))
        }
        StoreResponse::Page { entries, is_last } => {
            let until =
                PageLimits { is_reverse, ..PageLimits::bytes(0) }.boundary(&entries, is_last);
            Some((entries.into(), until))
        }
        StoreResponse::Written => None,
    }
}

/// Returns the sum of the version hashes of a page. Returns `None` if a record cannot be decoded,
/// or if the page ends before its span does.
pub(super) fn digest_of((records, until): RecordPage) -> Option<u64> {
    let add = |digest: u64, (key, stored): &(Bytes, Bytes)| {
        let mut record = Record::default();
        record.decode_for_reading(stored)?;
        Some(digest.wrapping_add(record.version_hash(key)))
    };
    records.iter().try_fold(0, add).filter(|_| until.is_none())
}
