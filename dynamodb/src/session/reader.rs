//! Reads the items of a query or a scan, in order.

use super::context::Session;
use super::items::consistency;
use crate::base::error::{Error, Result};
use crate::model::key::KeyRange;
use crate::model::layout::{HASH_COUNT, Slot, hash_in};
use crate::model::schema::{Index, PartId};
use crate::store::catalog::Table;
use crate::store::cursor::Cursor;
use crate::value::{Item, StoredItem, Value};
use bytes::Bytes;
use futures_util::future::try_join;
use std::sync::atomic::Ordering;
use treering_replication::storage::{Key, Span};

const FETCH_BYTES_MAX: usize = 256 << 10;

/// What a query and a scan have in common.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) table: &'a Table,
    pub(crate) index: Option<&'a Index>,
    /// The key attributes of the last item of the previous page, in the table and the index.
    pub(crate) start_after: Option<&'a Item>,
    /// How many items the caller expects to take. It may take more.
    pub(crate) limit: usize,
    pub(crate) is_consistent: bool,
}

impl Source<'_> {
    fn part(&self) -> Result<PartId> {
        match self.index {
            Some(Index { id, name, .. }) if self.table.backfilling.contains(id) => {
                Err(Error::validation(format!(
                    "Cannot read from backfilling global secondary index: {name}"
                )))
            }
            index => Ok(index.map_or(PartId::ITEMS, |it| it.id)),
        }
    }

    fn start_key(&self) -> Result<Option<Key>> {
        let Some(item) = self.start_after else { return Ok(None) };
        let message = "The provided starting key is invalid: The provided key element does not \
                       match the schema";
        self.table
            .schema
            .key_in(self.index, item)
            .map(Some)
            .ok_or_else(|| Error::validation(message))
    }
}

/// Yields items, or the projected items of an index.
pub(crate) struct Reader<'a> {
    session: &'a Session<'a>,
    source: Source<'a>,
    cursor: Cursor<'a>,
    /// The slot whose fence the first fetch checks.
    unchecked: Option<Slot>,
    fetched: std::vec::IntoIter<(Key, Bytes)>,
}

impl<'a> Reader<'a> {
    fn new(
        session: &'a Session<'a>,
        source: Source<'a>,
        first: Span,
        later: impl Iterator<Item = Span> + Send + Sync + 'static,
    ) -> Result<Reader<'a>> {
        let unchecked = Some(Slot::of_token(first.first_token()));
        let (spans, limits) = ([first].into_iter().chain(later), (source.limit, FETCH_BYTES_MAX));
        let cursor = Cursor::new(
            &session.store()?.records,
            spans,
            limits,
            consistency(source.is_consistent),
        );
        Ok(Reader { session, source, cursor, unchecked, fetched: Vec::new().into_iter() })
    }

    /// Reads the keys that start with the values `leading`, and continue with one in `range`. The
    /// values must be valid for their attributes, and `leading` must cover the hash key.
    pub(crate) fn query(
        session: &'a Session<'a>,
        source: Source<'a>,
        (leading, range): (&[Value], &KeyRange),
        is_forward: bool,
    ) -> Result<Reader<'a>> {
        let key = source.index.map_or(&source.table.schema.key, |it| &it.key);
        let (buckets, part) = (source.table.schema.buckets, source.part()?);
        let mut span = buckets.query_span(part, key, leading, range);
        match source.start_key()? {
            Some(start) if !span.contains(start.stored()) => {
                let all =
                    buckets.query_span(part, key, &leading[..key.hash().len()], &KeyRange::ALL);
                return Err(Error::validation(match all.contains(start.stored()) {
                    true => "The provided starting key does not match the range key predicate",
                    false => {
                        "The provided starting key is outside query boundaries based on \
                              provided conditions"
                    }
                }));
            }
            Some(start) if is_forward => span = span.after(start.stored()),
            Some(start) => span.end = Some(start.into()),
            None => {}
        }
        let mut reader = Reader::new(session, source, span, std::iter::empty())?;
        reader.cursor.limits.is_reverse = !is_forward;
        Ok(reader)
    }

    /// Scans one of `total` segments. `segment` must be less than that.
    pub(crate) fn scan(
        session: &'a Session<'a>,
        source: Source<'a>,
        (segment, total): (u32, u32),
    ) -> Result<Reader<'a>> {
        let bound = |segment: u32| u64::from(segment) * HASH_COUNT / u64::from(total);
        let (mut hashes, start) = (bound(segment)..bound(segment + 1), source.start_key()?);
        if let Some(hash) = start.as_ref().and_then(hash_in).map(u64::from) {
            if !hashes.contains(&hash) {
                return Err(Error::validation(format!(
                    "The provided starting key is invalid: Invalid ExclusiveStartKey. Please use \
                     ExclusiveStartKey with correct Segment. TotalSegments: {total} Segment: \
                     {segment}"
                )));
            }
            hashes.start = hash;
        }
        let mut spans = source.table.schema.buckets.scan_spans(source.part()?, hashes);
        let first = spans.next().expect("a segment has a bucket");
        let first = start.map(|start| first.after(start.stored())).unwrap_or(first);
        Reader::new(session, source, first, spans)
    }

    pub(crate) async fn next(&mut self) -> Result<Option<StoredItem>> {
        if self.fetched.len() == 0 {
            Box::pin(self.fetch()).await?;
        }
        self.fetched.next().map(|(_, value)| StoredItem::from_stored(value)).transpose()
    }

    async fn fetch(&mut self) -> Result<()> {
        let (session, Source { table, is_consistent, .. }) = (self.session, self.source);
        let fetched = match self.unchecked.take() {
            Some(slot) => {
                let fence = [table.schema.buckets.fence(slot)];
                let fence = session.store()?.records.get(fence, consistency(is_consistent));
                let ([fence], fetched) = try_join(fence, self.cursor.fetch()).await?;
                session.check_fence(table, fence).map(|()| fetched)?
            }
            None => self.cursor.fetch().await?,
        };
        let Some(fetched) = fetched else { return Ok(()) };
        session.charge(fetched.iter().map(|it| it.1.len()).sum())?;
        table.activity.read_count.fetch_add(fetched.len() as u64, Ordering::Relaxed);
        self.fetched = fetched.into_iter();
        Ok(())
    }
}
