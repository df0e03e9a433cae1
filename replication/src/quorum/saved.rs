//! What the engine keeps in the node's own table.
//!
//! ```text
//! floor:  'f' | keyspace u32 | tablet u32                         -> the floor
//! mark:   'r' | keyspace u32 | tablet u32                         -> nothing: the tablet's records are not complete
//! hint:   'h' | keyspace u32 | node u64 | tablet u32 | 'k' | key  -> nothing
//!         'h' | keyspace u32 | node u64 | tablet u32 | 't'        -> nothing: more was missed than there was room to note
//! write:  'w' | keyspace u32 | operation u64                      -> a client's write that no replica has yet
//! ```
//!
//! Numbers are big-endian, so that what belongs together lies together.

use crate::base::ids::{KeyspaceId, NodeId, TabletId};
use crate::store::{Change, Span, Table};
use crate::version::{OperationId, Watermark};
use bytes::Bytes;

const FLOOR: u8 = b'f';
const RECOVERY: u8 = b'r';
const HINT: u8 = b'h';
const WRITE: u8 = b'w';
const KEY: u8 = b'k';
const TABLET: u8 = b't';

/// Everything of a keyspace.
pub(crate) fn all(keyspace: KeyspaceId) -> [Span; 4] {
    let span = |kind| Span::prefix(&[&[kind], &keyspace.0.to_be_bytes()[..]].concat());
    [FLOOR, RECOVERY, HINT, WRITE].map(span)
}

/// What a node has missed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Missed {
    /// The newest record of a key.
    Key(Bytes),
    /// Any number of keys.
    Tablet,
}

pub(super) fn floor(keyspace: KeyspaceId, tablet: TabletId, floor: &Watermark) -> Change {
    let mut key = vec![FLOOR];
    key.extend_from_slice(&keyspace.0.to_be_bytes());
    key.extend_from_slice(&tablet.0.to_be_bytes());
    Change::Put(Table::System, Bytes::from(key), Bytes::from(floor.encode()))
}

pub(super) fn floors(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[FLOOR], &keyspace.0.to_be_bytes()[..]].concat())
}

/// From the key of a floor or mark.
pub(super) fn tablet_of(key: &[u8]) -> Option<TabletId> {
    Some(TabletId(u32::from_be_bytes(key.get(5..)?.try_into().ok()?)))
}

pub(super) fn recovery(keyspace: KeyspaceId, tablet: TabletId) -> Bytes {
    let mut key = vec![RECOVERY];
    key.extend_from_slice(&keyspace.0.to_be_bytes());
    key.extend_from_slice(&tablet.0.to_be_bytes());
    Bytes::from(key)
}

pub(super) fn recoveries(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[RECOVERY], &keyspace.0.to_be_bytes()[..]].concat())
}

pub(super) fn hints(keyspace: KeyspaceId) -> Span {
    Span::prefix(&hint_prefix(keyspace, None))
}

pub(super) fn hints_for(keyspace: KeyspaceId, node: NodeId) -> Span {
    Span::prefix(&hint_prefix(keyspace, Some(node)))
}

pub(super) fn hint(keyspace: KeyspaceId, node: NodeId, tablet: TabletId, missed: &Missed) -> Bytes {
    let mut bytes = hint_prefix(keyspace, Some(node));
    bytes.extend_from_slice(&tablet.0.to_be_bytes());
    match missed {
        Missed::Key(key) => {
            bytes.push(KEY);
            bytes.extend_from_slice(key);
        }
        Missed::Tablet => bytes.push(TABLET),
    }
    Bytes::from(bytes)
}

/// Node, tablet and what was missed, from the key of a hint.
pub(super) fn read_hint(bytes: &Bytes) -> Option<(NodeId, TabletId, Missed)> {
    let node = NodeId(u64::from_be_bytes(bytes.get(5..13)?.try_into().ok()?));
    let tablet = TabletId(u32::from_be_bytes(bytes.get(13..17)?.try_into().ok()?));
    match *bytes.get(17)? {
        KEY => Some((node, tablet, Missed::Key(bytes.slice(18..)))),
        TABLET => Some((node, tablet, Missed::Tablet)),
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

pub(super) fn write(keyspace: KeyspaceId, operation: OperationId) -> Bytes {
    let mut bytes = vec![WRITE];
    bytes.extend_from_slice(&keyspace.0.to_be_bytes());
    bytes.extend_from_slice(&operation.0.to_be_bytes());
    Bytes::from(bytes)
}

pub(super) fn writes(keyspace: KeyspaceId) -> Span {
    Span::prefix(&[&[WRITE], &keyspace.0.to_be_bytes()[..]].concat())
}
