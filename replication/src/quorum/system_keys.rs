//! The keys that the quorum engine stores in the node's system table.
//!
//! ```text
//! watermark:      'f' | keyspace u32 | tablet u32                        -> the watermark
//! rebuild marker: 'r' | keyspace u32 | tablet u32                        -> empty
//! key hint:       'h' | keyspace u32 | node u64 | tablet u32 | 'k' | key -> empty
//! tablet hint:    'h' | keyspace u32 | node u64 | tablet u32 | 't'       -> empty
//! deferred write: 'w' | keyspace u32 | operation u64                     -> the client's write
//! held record:    'x' | keyspace u32 | key                               -> see `HeldEntry`
//! held tablet:    'u' | keyspace u32 | tablet u32                        -> see `HeldTablet`
//! ```
//!
//! A tablet is a token range, and its watermark covers the writes that all its replicas have
//! received. A rebuild marker means that the tablet's local records are incomplete. A tablet hint
//! replaces key hints once their size limit is reached. A deferred write is one that no replica has
//! yet. A held record is one that this node stores as a substitute. Numbers are big-endian so that
//! related keys are adjacent.

use crate::base::ids::{KeyspaceId, NodeId, TabletId};
use crate::storage::{Change, ColumnFamily, Span};
use crate::version::{OperationId, Watermark};
use bytes::Bytes;

const WATERMARK: u8 = b'f';
const REBUILD: u8 = b'r';
const HINT: u8 = b'h';
const DEFERRED_WRITE: u8 = b'w';
const HELD_RECORD: u8 = b'x';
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

pub(crate) fn put_watermark(
    keyspace: KeyspaceId,
    tablet: TabletId,
    watermark: &Watermark,
) -> Change {
    let mut key = vec![WATERMARK];
    key.extend_from_slice(&keyspace.0.to_be_bytes());
    key.extend_from_slice(&tablet.0.to_be_bytes());
    Change::Put(ColumnFamily::System, Bytes::from(key), Bytes::from(watermark.encode()))
}

pub(crate) fn watermarks(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[WATERMARK], &keyspace.0.to_be_bytes()[..]].concat())
}

/// Parses the tablet from the key of a watermark, a rebuild marker or a held tablet.
pub(crate) fn tablet_of(key: &[u8]) -> Option<TabletId> {
    Some(TabletId(u32::from_be_bytes(key.get(5..)?.try_into().ok()?)))
}

pub(crate) fn rebuild_marker(keyspace: KeyspaceId, tablet: TabletId) -> Bytes {
    let mut key = vec![REBUILD];
    key.extend_from_slice(&keyspace.0.to_be_bytes());
    key.extend_from_slice(&tablet.0.to_be_bytes());
    Bytes::from(key)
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

/// Returns the span of the hints for `node` in the tablets from `first` on.
pub(crate) fn hints_from(keyspace: KeyspaceId, node: NodeId, first: TabletId) -> Span {
    let all = hints_for(keyspace, node);
    Span { start: [&all.start[..], &first.0.to_be_bytes()].concat().into(), ..all }
}

pub(crate) fn hint(
    keyspace: KeyspaceId,
    node: NodeId,
    tablet: TabletId,
    target: &HintTarget,
) -> Bytes {
    let mut bytes = hint_prefix(keyspace, Some(node));
    bytes.extend_from_slice(&tablet.0.to_be_bytes());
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
pub(crate) fn parse_hint(bytes: &Bytes) -> Option<(NodeId, TabletId, HintTarget)> {
    let node = NodeId(u64::from_be_bytes(bytes.get(5..13)?.try_into().ok()?));
    let tablet = TabletId(u32::from_be_bytes(bytes.get(13..17)?.try_into().ok()?));
    match *bytes.get(17)? {
        KEY => Some((node, tablet, HintTarget::Key(bytes.slice(18..)))),
        TABLET => Some((node, tablet, HintTarget::Tablet)),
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

pub(crate) fn held_tablet(keyspace: KeyspaceId, tablet: TabletId) -> Bytes {
    Bytes::from([&held_tablets(keyspace).start[..], &tablet.0.to_be_bytes()].concat())
}

pub(crate) fn held_tablets(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[HELD_TABLET], &keyspace.0.to_be_bytes()[..]].concat())
}
