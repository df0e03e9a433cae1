//! The keys that the quorum engine stores in the node's system table.
//!
//! ```text
//! watermark:      'f' | keyspace u32 | range u32                         -> the watermark
//! rebuild marker: 'r' | keyspace u32 | range u32                         -> empty
//! key hint:       'h' | keyspace u32 | node u64 | range u32 | 'k' | key  -> empty
//! tablet hint:    'h' | keyspace u32 | node u64 | range u32 | 't'        -> empty
//! deferred write: 'w' | keyspace u32 | operation u64                     -> the client's write
//! held record:    'x' | keyspace u32 | key                               -> see `HeldEntry`
//! held tablet:    'u' | keyspace u32 | range u32                         -> see `HeldTablet`
//! ```
//!
//! A tablet is a token range, and its watermark covers the writes that all its replicas have
//! received. A rebuild marker means that the tablet's local records are incomplete. A tablet hint
//! replaces key hints once their size limit is reached. A deferred write is one that no replica has
//! yet. A held record is one that this node stores as a substitute. Numbers are big-endian so that
//! related keys are adjacent.
//!
//! A split rewrites no key. A tablet without an entry of its own has that of its nearest ancestor.
//! To override one, a finished rebuild stores the byte 0, and a tablet without held records stores
//! an empty value.

use super::split::{has_split, range_of_tablet};
use crate::base::ids::{KeyspaceId, NodeId, RangeId, TabletId};
use crate::protocol::EngineContext;
use crate::storage::{Change, ColumnFamily, Span};
use crate::version::{OperationId, Watermark};
use bytes::Bytes;

const WATERMARK: u8 = b'f';
const REBUILD: u8 = b'r';
pub(crate) const HINT: u8 = b'h';
const DEFERRED_WRITE: u8 = b'w';
pub(crate) const HELD_RECORD: u8 = b'x';
const HELD_TABLET: u8 = b'u';
const KEY: u8 = b'k';
const TABLET: u8 = b't';

/// Returns the spans that cover all system keys of a keyspace.
pub(crate) fn all(keyspace: KeyspaceId) -> [Span; 6] {
    let span = |kind| Span::prefix(&[&[kind], &keyspace.0.to_be_bytes()[..]].concat());
    [WATERMARK, REBUILD, HINT, DEFERRED_WRITE, HELD_RECORD, HELD_TABLET].map(span)
}

/// The data that a replica has missed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum HintTarget {
    /// The latest record of this key.
    Key(Bytes),
    /// Any number of keys in the tablet.
    Tablet,
}

fn tablet_key(cx: &EngineContext<'_>, kind: u8, tablet: TabletId) -> Bytes {
    let range = range_of_tablet(cx, tablet);
    [&[kind], &cx.id.0.to_be_bytes()[..], &range.0.to_be_bytes()].concat().into()
}

/// Returns the changes that remove an entry. After a split they store `cleared` instead, so that no
/// ancestor's entry applies.
fn clear(cx: &EngineContext<'_>, key: Bytes, cleared: &'static [u8]) -> Vec<Change> {
    match has_split(cx) {
        true => vec![Change::Put(ColumnFamily::System, key, cleared.into()), Change::AllowReserve],
        false => vec![Change::Delete(ColumnFamily::System, key)],
    }
}

pub(crate) fn put_watermark(
    cx: &EngineContext<'_>,
    tablet: TabletId,
    watermark: &Watermark,
) -> Change {
    Change::Put(ColumnFamily::System, tablet_key(cx, WATERMARK, tablet), watermark.encode().into())
}

pub(crate) fn watermarks(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[WATERMARK], &keyspace.0.to_be_bytes()[..]].concat())
}

/// Parses the range from the key of a watermark, a rebuild marker or a held tablet.
pub(crate) fn range_of(key: &[u8]) -> Option<RangeId> {
    Some(RangeId(u32::from_be_bytes(key.get(5..)?.try_into().ok()?)))
}

pub(crate) fn put_rebuild_marker(cx: &EngineContext<'_>, tablet: TabletId) -> Change {
    Change::Put(ColumnFamily::System, tablet_key(cx, REBUILD, tablet), Bytes::new())
}

pub(crate) fn clear_rebuild_marker(cx: &EngineContext<'_>, tablet: TabletId) -> Vec<Change> {
    clear(cx, tablet_key(cx, REBUILD, tablet), &[0])
}

pub(crate) fn rebuild_markers(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[REBUILD], &keyspace.0.to_be_bytes()[..]].concat())
}

pub(crate) fn hints(keyspace: KeyspaceId) -> Span {
    Span::prefix(&hint_prefix(keyspace, None))
}

pub(crate) fn hints_for(keyspace: KeyspaceId, node: NodeId) -> Span {
    Span::prefix(&hint_prefix(keyspace, Some(node)))
}

/// Returns the span of the hints for `node` in the ranges from `first` on.
pub(crate) fn hints_from(keyspace: KeyspaceId, node: NodeId, first: RangeId) -> Span {
    let all = hints_for(keyspace, node);
    Span { start: [&all.start[..], &first.0.to_be_bytes()].concat().into(), ..all }
}

pub(crate) fn hint(
    keyspace: KeyspaceId,
    node: NodeId,
    range: RangeId,
    target: &HintTarget,
) -> Bytes {
    let mut bytes = hint_prefix(keyspace, Some(node));
    bytes.extend_from_slice(&range.0.to_be_bytes());
    match target {
        HintTarget::Key(key) => {
            bytes.push(KEY);
            bytes.extend_from_slice(key);
        }
        HintTarget::Tablet => bytes.push(TABLET),
    }
    Bytes::from(bytes)
}

/// Parses the key of a hint.
pub(crate) fn parse_hint(bytes: &Bytes) -> Option<(NodeId, RangeId, HintTarget)> {
    let node = NodeId(u64::from_be_bytes(bytes.get(5..13)?.try_into().ok()?));
    let range = RangeId(u32::from_be_bytes(bytes.get(13..17)?.try_into().ok()?));
    match *bytes.get(17)? {
        KEY => Some((node, range, HintTarget::Key(bytes.slice(18..)))),
        TABLET => Some((node, range, HintTarget::Tablet)),
        _ => None,
    }
}

fn hint_prefix(keyspace: KeyspaceId, node: Option<NodeId>) -> Vec<u8> {
    let mut bytes = vec![HINT];
    bytes.extend_from_slice(&keyspace.0.to_be_bytes());
    if let Some(node) = node {
        bytes.extend_from_slice(&node.0.to_be_bytes());
    }
    bytes
}

pub(crate) fn deferred_write(keyspace: KeyspaceId, operation: OperationId) -> Bytes {
    let mut bytes = vec![DEFERRED_WRITE];
    bytes.extend_from_slice(&keyspace.0.to_be_bytes());
    bytes.extend_from_slice(&operation.0.to_be_bytes());
    Bytes::from(bytes)
}

pub(crate) fn deferred_writes(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[DEFERRED_WRITE], &keyspace.0.to_be_bytes()[..]].concat())
}

/// Returns the system key under which a substitute holds the record of `key`.
pub(crate) fn held_record(keyspace: KeyspaceId, key: &[u8]) -> Bytes {
    Bytes::from([&[HELD_RECORD], &keyspace.0.to_be_bytes()[..], key].concat())
}

/// Returns the record key within the result of [`held_record`].
pub(crate) fn key_of_held_record(system_key: &Bytes) -> Bytes {
    system_key.slice(system_key.len().min(5)..)
}

/// Returns the system keys of the held records whose keys are in `span`.
pub(crate) fn held_records(keyspace: KeyspaceId, span: &Span) -> Span {
    let end = match &span.end {
        Some(end) => Some(held_record(keyspace, end)),
        None => Span::prefix(&held_record(keyspace, &[])).end,
    };
    Span { start: held_record(keyspace, &span.start), end }
}

pub(crate) fn held_tablet(cx: &EngineContext<'_>, tablet: TabletId) -> Bytes {
    tablet_key(cx, HELD_TABLET, tablet)
}

pub(crate) fn clear_held_tablet(cx: &EngineContext<'_>, tablet: TabletId) -> Vec<Change> {
    clear(cx, held_tablet(cx, tablet), &[])
}

pub(crate) fn held_tablets(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[HELD_TABLET], &keyspace.0.to_be_bytes()[..]].concat())
}
