//! The program that changes the definition of a table.
//!
//! Every change starts an *epoch*. A change of a schema also writes that epoch to the table's fence
//! in each bucket, so all requests with the old schema precede it.

use super::frame::{Access, Failure, Frame};
use crate::base::codec::{decode, encode};
use crate::model::layout::{DATA, PENDING, STREAM, catalog};
use crate::model::records::Garbage;
use crate::model::schema::{Buckets, STREAM_RETENTION_MS, Schema, Stream, StreamDefinition};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use treering_replication::request::{Step, Version};

/// Deleted tables and indexes keep their records this long, for the scans that are in flight.
const GARBAGE_DELAY_MS: u64 = 10_000;

/// Its result is false if the definition no longer has the expected version.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Change {
    pub(crate) name: String,
    pub(crate) old: Option<(Schema, Version)>,
    /// The schema, and the encoded definition that contains it.
    pub(crate) new: Option<(Schema, Bytes)>,
    /// The change ends a restore, whose writes must precede it as well.
    pub(crate) ends_restore: bool,
}

impl Change {
    fn schemas(&self) -> [Option<&Schema>; 2] {
        [self.old.as_ref().map(|it| &it.0), self.new.as_ref().map(|it| &it.0)]
    }

    fn fenced(&self) -> Option<Buckets> {
        let [old, new] = self.schemas();
        old.filter(|_| old != new || self.ends_restore).map(|it| it.buckets)
    }

    /// Adds the inputs, and returns whether the program adds data.
    pub(super) fn declare(&self, steps: &mut Vec<Step>) -> bool {
        steps.extend(
            [catalog::epoch(), catalog::table(&self.name)].map(|it| Access::ReadWrite.to(it)),
        );
        if let Some(buckets) = self.fenced() {
            steps.extend(buckets.slots().map(|slot| Access::Write.to(buckets.fence(slot))));
        }
        // Other changes may be what frees a full disk.
        self.old.is_none()
    }

    pub(super) fn run(&self, frame: &mut Frame<'_>) -> Result<bool, Failure> {
        let ((epoch_key, epoch), (key, definition)) = (frame.take()?, frame.take()?);
        if definition.map(|it| it.version) != self.old.as_ref().map(|it| it.1) {
            return Ok(false);
        }
        // The version keeps the epoch above the fences if a recovery has lost part of the catalog.
        let epoch = epoch.map_or(Ok(0_u64), |it| decode(&it.value))?;
        let epoch = encode(&frame.version.0.max(epoch + 1));
        frame.set(epoch_key.clone(), Some(epoch.clone()));
        frame.set(key.clone(), self.new.as_ref().map(|it| it.1.clone()));
        for _ in 0..self.fenced().map_or(0, |it| it.count) {
            let (fence, _) = frame.take()?;
            frame.set(fence.clone(), Some(epoch.clone()));
        }
        self.update_streams(frame);
        match self.schemas() {
            [Some(old @ Schema { buckets, .. }), None] => {
                for kind in [DATA].into_iter().chain(old.may_have_pending().then_some(PENDING)) {
                    add_garbage(frame, *buckets, buckets.prefix(kind, None), GARBAGE_DELAY_MS);
                }
            }
            [Some(old @ Schema { buckets, .. }), Some(new)] => {
                for id in old.index_ids().filter(|id| !new.has_index(*id)) {
                    add_garbage(frame, *buckets, buckets.prefix(DATA, Some(id)), GARBAGE_DELAY_MS);
                }
            }
            [None, _] => {}
        }
        Ok(true)
    }

    fn update_streams(&self, frame: &mut Frame<'_>) {
        let [old, new] = self.schemas();
        for (schema, other, is_enabled) in [(old, new, false), (new, old, true)] {
            let Some(&Schema { buckets, ref key, stream: Some(stream), .. }) = schema else {
                continue;
            };
            // A stream that gets new shards is stored again, but not disabled.
            let is_kept = |it: Stream| if is_enabled { it == stream } else { it.id == stream.id };
            if other.and_then(|it| it.stream).is_some_and(is_kept) {
                continue;
            }
            let (table_name, key) = (self.name.clone(), key.clone());
            let value = encode(&StreamDefinition { table_name, buckets, key, stream, is_enabled });
            let key = catalog::stream(&self.name, stream.created_ms);
            if is_enabled {
                frame.set(key, Some(value));
            } else {
                frame.put_with_ttl(key, value, STREAM_RETENTION_MS);
                let prefix = buckets.prefix(STREAM, Some(stream.id));
                add_garbage(frame, buckets, prefix, STREAM_RETENTION_MS);
            }
        }
    }
}

fn add_garbage(frame: &mut Frame<'_>, buckets: Buckets, prefix: Vec<u8>, delay_ms: u64) {
    let key = catalog::garbage(frame.now_ms + delay_ms, &prefix);
    frame.set(key, Some(encode(&Garbage { buckets, prefix })));
}
