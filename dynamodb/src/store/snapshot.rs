//! Reads a table from the archive, as it was at one time.

use super::catalog::decode_definition;
use crate::base::archive::{Archive, Batches, ReadPurpose};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::layout::catalog;
use crate::model::schema::Definition;
use bytes::Bytes;
use futures_util::TryStreamExt;
use treering_replication::storage::{Key, Span};

/// One read for both the items and the definition, which can arrive among them.
pub(crate) struct Snapshot {
    batches: Batches,
    definition_key: Key,
    definition: Option<Definition>,
}

impl Snapshot {
    /// Reads the definition of the table `name`, and the items in the disjoint `spans`.
    pub(crate) fn open(
        archive: &dyn Archive,
        (keyspace, name): (&str, &str),
        at_ms: u64,
        mut spans: Vec<Span>,
        purpose: ReadPurpose,
    ) -> Snapshot {
        let definition_key = catalog::table(name);
        spans.extend([catalog::restore_marker(), definition_key.clone()].map(|key| {
            let end = Some([&key.stored()[..], &[0]].concat().into());
            Span { start: key.into(), end }
        }));
        tiny_sort::stable::sort_by(&mut spans, |left, right| left.start.cmp(&right.start));
        let batches = archive.read(keyspace, at_ms, spans, purpose);
        Snapshot { batches, definition_key, definition: None }
    }

    /// Returns the next items, which may be none, or `None` at the end.
    pub(crate) async fn fetch(&mut self) -> Result<Option<Vec<(Key, Bytes)>>> {
        let Some(mut records) = self.batches.try_next().await? else { return Ok(None) };
        if let Some(position) = records.iter().position(|it| it.0 == self.definition_key) {
            self.definition = Some(decode_definition(&records.remove(position).1)?);
        }
        let marker = catalog::restore_marker();
        if records.iter().any(|it| it.0 == marker)
            || self.definition.as_ref().is_some_and(|it| it.refusal().is_some())
        {
            let message = "The source table was incomplete at that time, because a restore or an \
                           import was writing it; choose another time";
            return Err(Error::new(ErrorKind::InvalidRestoreTime, message));
        }
        Ok(Some(records))
    }

    /// Returns the definition if the table existed. [`Snapshot::fetch`] must have reached the end.
    pub(crate) fn finish(self) -> Option<Definition> {
        self.definition
    }
}
