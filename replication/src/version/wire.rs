//! Records, contexts and floors as bytes: in the engine, between replicas, and in the hands of clients.
//!
//! ```text
//! record:   version u8 = 3 | context | siblings: count varint, each: | settled: count varint, each: | forgotten: count varint, each: dot
//!   dot:      entry of the context varint | its counter less this one varint
//!   sibling:  flags u8 | dot | time u64 | operation u64 if flag 4 | expires varint if flag 2 | value: length varint, bytes if flag 1
//!   settled:  flags u8 | dot | time as less than that before it varint | operation u64 | operation that replaced it u64 if flag 16      the latest first
//! context:  entries: count varint, each: node varint | birth varint | counter varint       rising by node and birth
//! floor:    time u64 | entries: count varint, each: node varint | birth varint | counter varint   rising by node
//! ```
//!
//! Words are little-endian. A dot refers to the context, which covers it, so that one value costs about 30 bytes on top. What was replaced last comes first: mostly by the operation
//! before it, and the first by that of the first sibling, which then need not be named again. So each costs about 16 bytes. Decoding trusts nothing: what these functions do not write is
//! [`Error::Malformed`]. A [`Glance`], which is for what the own store holds, checks only the form: not the numbers of context and dots.

use super::context::Context;
use super::dot::{Dot, Incarnation, OperationId};
use super::floor::Floor;
use super::glance::Glance;
use super::record::{Record, SETTLED_COUNT_MAX, Settled, Sibling};
use crate::base::coding::{
    put_bytes, put_varint, skip_varints, take_bytes, take_u8, take_u64, take_varint,
};
use crate::base::error::{Error, Result};
use crate::base::ids::NodeId;
use crate::base::time::Timestamp;
use bytes::Bytes;

const VERSION: u8 = 3;
const HAS_VALUE: u8 = 1;
const EXPIRES: u8 = 2;
const HAS_OPERATION: u8 = 4;
/// It was named by a second try.
const IS_AGAIN: u8 = 8;
/// It was replaced by another operation than the one before it.
const HAS_BY: u8 = 16;

impl Context {
    /// As bytes, which a client gets and passes back.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(1 + 12 * self.seen.len());
        self.put(&mut bytes);
        bytes
    }

    /// From [`Context::encode`].
    ///
    /// # Errors
    /// [`Error::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Context> {
        let mut context = Context::EMPTY;
        whole(bytes, "context", |rest| context.fill(rest))?;
        Ok(context)
    }

    fn put(&self, bytes: &mut Vec<u8>) {
        put_varint(bytes, self.seen.len() as u64);
        for (incarnation, counter) in &self.seen {
            put_varint(bytes, incarnation.node.0);
            put_varint(bytes, incarnation.birth);
            put_varint(bytes, *counter);
        }
    }

    /// Takes an empty one off the front.
    fn fill(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let mut last = None;
        for _ in 0..take_varint(bytes)? {
            let node = NodeId(take_varint(bytes)?);
            let incarnation = Incarnation { node, birth: take_varint(bytes)? };
            let counter = take_varint(bytes)?;
            if counter == 0 || last >= Some(incarnation) {
                return None;
            }
            last = Some(incarnation);
            self.seen.push((incarnation, counter));
        }
        Some(())
    }
}

impl Floor {
    /// As bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(9 + 12 * self.last.len());
        bytes.extend_from_slice(&self.time.0.to_le_bytes());
        put_varint(&mut bytes, self.last.len() as u64);
        for (node, (birth, counter)) in &self.last {
            put_varint(&mut bytes, node.0);
            put_varint(&mut bytes, *birth);
            put_varint(&mut bytes, *counter);
        }
        bytes
    }

    /// From [`Floor::encode`].
    ///
    /// # Errors
    /// [`Error::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Floor> {
        whole(bytes, "floor", |bytes| {
            let time = Timestamp(take_u64(bytes)?);
            let mut last: Vec<(NodeId, (u64, u64))> = Vec::new();
            for _ in 0..take_varint(bytes)? {
                let node = NodeId(take_varint(bytes)?);
                if last.last().is_some_and(|entry| entry.0 >= node) {
                    return None;
                }
                last.push((node, (take_varint(bytes)?, take_varint(bytes)?)));
            }
            Some(Floor { last, time })
        })
    }
}

impl Record {
    /// As bytes.
    pub fn encode(&self) -> Vec<u8> {
        let values = self.siblings.iter().map(|it| it.value.as_ref().map_or(0, Bytes::len));
        let values: usize = values.map(|length| length + 40).sum();
        let length = 8 + values + 28 * self.context.seen.len() + 20 * self.settled.len();
        let mut bytes = Vec::with_capacity(length);
        self.encode_to(&mut bytes);
        bytes
    }

    /// Appends what [`Record::encode`] makes.
    pub fn encode_to(&self, bytes: &mut Vec<u8>) {
        bytes.push(VERSION);
        self.context.put(bytes);
        put_varint(bytes, self.siblings.len() as u64);
        for sibling in &self.siblings {
            self.put_sibling(sibling, bytes);
        }
        put_varint(bytes, self.settled.len() as u64);
        let mut before = self.before_settled();
        for settled in self.settled.iter().rev() {
            let has_by = settled.by != before.1;
            let flags = (u8::from(settled.is_again) * IS_AGAIN) | (u8::from(has_by) * HAS_BY);
            bytes.push(flags);
            self.put_dot(settled.dot, bytes);
            put_varint(bytes, before.0.0.wrapping_sub(settled.time.0));
            bytes.extend_from_slice(&settled.operation.0.to_le_bytes());
            if has_by {
                bytes.extend_from_slice(&settled.by.0.to_le_bytes());
            }
            before = (settled.time, settled.operation);
        }
        put_varint(bytes, self.forgotten.seen.len() as u64);
        self.forgotten.last_dots().for_each(|dot| self.put_dot(dot, bytes));
    }

    /// From [`Record::encode`]. Values are parts of `bytes`, not copies.
    ///
    /// # Errors
    /// [`Error::Malformed`].
    pub fn decode(bytes: &Bytes) -> Result<Record> {
        let mut record = Record::default();
        record.fill(bytes)?;
        Ok(record)
    }

    /// As [`Record::decode`], into an empty record where it lies: some hundred bytes need not be moved. After an error it is worth nothing.
    ///
    /// # Errors
    /// [`Error::Malformed`].
    pub fn fill(&mut self, bytes: &Bytes) -> Result<()> {
        whole(bytes, "record", |rest| self.take(bytes, rest))
    }

    /// True if the bytes begin as those of a record that this version writes.
    pub fn has_known_form(bytes: &[u8]) -> bool {
        bytes.first() == Some(&VERSION)
    }

    fn take(&mut self, whole: &Bytes, rest: &mut &[u8]) -> Option<()> {
        if take_u8(rest)? != VERSION {
            return None;
        }
        self.context.fill(rest)?;
        // Any number: joined, replicas may have more than one of them takes.
        let count = take_varint(rest)?;
        for _ in 0..count {
            let sibling = take_sibling(&self.context, whole, rest)?;
            if self.siblings.last().is_some_and(|last| last.dot >= sibling.dot) {
                return None;
            }
            self.siblings.push(sibling);
        }
        let count = take_varint(rest)?;
        let room = count.min(SETTLED_COUNT_MAX as u64) as usize;
        // One needs no memory of its own. More do, and have it for the next write, too.
        self.settled.reserve_exact(room + usize::from(room > 1));
        let mut before = self.before_settled();
        for _ in 0..count {
            let flags = take_u8(rest).filter(|flags| flags & !(IS_AGAIN | HAS_BY) == 0)?;
            let dot = take_dot(&self.context, rest)?;
            let time = Timestamp(before.0.0.wrapping_sub(take_varint(rest)?));
            let operation = OperationId(take_u64(rest)?);
            let by = match flags & HAS_BY {
                0 => before.1,
                _ => OperationId(take_u64(rest)?),
            };
            let is_again = flags & IS_AGAIN != 0;
            self.settled.push(Settled { time, operation, by, dot, is_again });
            before = (time, operation);
        }
        self.settled.reverse();
        for _ in 0..take_varint(rest)? {
            let dot = take_dot(&self.context, rest)?;
            if self.forgotten.seen.last().is_some_and(|last| last.0 >= dot.incarnation) {
                return None;
            }
            self.forgotten.seen.push((dot.incarnation, dot.counter));
        }
        Some(())
    }

    /// What the time and the replacing operation of the latest settled one are told by.
    fn before_settled(&self) -> (Timestamp, OperationId) {
        let first = self.siblings.first();
        first.map_or((Timestamp(0), OperationId::NONE), |first| (first.time, first.operation))
    }

    /// As an entry of the context, which covers it.
    fn put_dot(&self, dot: Dot, bytes: &mut Vec<u8>) {
        let seen = &self.context.seen;
        let entry = seen.iter().position(|entry| entry.0 == dot.incarnation);
        let entry = entry.expect("the context covers every dot of a record");
        put_varint(bytes, entry as u64);
        put_varint(bytes, seen[entry].1 - dot.counter);
    }

    fn put_sibling(&self, sibling: &Sibling, bytes: &mut Vec<u8>) {
        let has_operation = sibling.operation != OperationId::NONE;
        let flags = (u8::from(sibling.value.is_some()) * HAS_VALUE)
            | (u8::from(sibling.expires.is_some()) * EXPIRES)
            | (u8::from(has_operation) * HAS_OPERATION)
            | (u8::from(sibling.is_again) * IS_AGAIN);
        bytes.push(flags);
        self.put_dot(sibling.dot, bytes);
        bytes.extend_from_slice(&sibling.time.0.to_le_bytes());
        if has_operation {
            bytes.extend_from_slice(&sibling.operation.0.to_le_bytes());
        }
        if let Some(expires) = sibling.expires {
            put_varint(bytes, expires);
        }
        if let Some(value) = &sibling.value {
            put_bytes(bytes, value);
        }
    }
}

impl<'a> Glance<'a> {
    /// From [`Record::encode`], at this time (milliseconds since 1970). `None` unless the bytes have the form of a record with one sibling.
    #[inline]
    pub fn of(record: &'a [u8], now_millis: u64) -> Option<Glance<'a>> {
        let start = record.strip_prefix(&[VERSION])?;
        let mut rest = start;
        // A reader passes the context on as it is, and needs no dot.
        for _ in 0..take_varint(&mut rest)? {
            skip_varints::<3>(&mut rest)?;
        }
        let context = &start[..start.len() - rest.len()];
        take_varint(&mut rest).filter(|count| *count == 1)?;
        let flags = take_u8(&mut rest)?;
        take_varint(&mut rest).and(take_varint(&mut rest))?;
        let Written { time, operation, expires, value } = Written::take(flags, &mut rest)?;
        // What stands behind it is for writers; that it ends with the record shows that the value is whole.
        for _ in 0..take_varint(&mut rest)? {
            let has_by = take_u8(&mut rest)? & HAS_BY != 0;
            skip_varints::<3>(&mut rest)?;
            rest = rest.get(size_of::<OperationId>() << u8::from(has_by)..)?;
        }
        (0..take_varint(&mut rest)?).try_for_each(|_| skip_varints::<2>(&mut rest))?;
        let value = value.filter(|_| expires.is_none_or(|expires| now_millis < expires));
        rest.is_empty().then_some(Glance { value, time, expires, context, operation })
    }
}

fn take_sibling(context: &Context, whole: &Bytes, rest: &mut &[u8]) -> Option<Sibling> {
    let flags = take_u8(rest)?;
    let dot = take_dot(context, rest)?;
    let Written { time, operation, expires, value } = Written::take(flags, rest)?;
    let (value, is_again) = (value.map(|value| whole.slice_ref(value)), flags & IS_AGAIN != 0);
    Some(Sibling { dot, time, operation, is_again, expires, value })
}

/// What stands behind the dot of a sibling.
struct Written<'a> {
    time: Timestamp,
    operation: OperationId,
    expires: Option<u64>,
    value: Option<&'a [u8]>,
}

impl<'a> Written<'a> {
    #[inline(always)]
    fn take(flags: u8, rest: &mut &'a [u8]) -> Option<Written<'a>> {
        if flags > HAS_VALUE | EXPIRES | HAS_OPERATION | IS_AGAIN {
            return None;
        }
        let time = Timestamp(take_u64(rest)?);
        let operation = match flags & HAS_OPERATION {
            0 => OperationId::NONE,
            _ => Some(OperationId(take_u64(rest)?)).filter(|it| *it != OperationId::NONE)?,
        };
        let expires = match flags & EXPIRES {
            0 => None,
            _ => Some(take_varint(rest)?),
        };
        let value = match flags & HAS_VALUE {
            0 => None,
            _ => Some(take_bytes(rest)?),
        };
        Some(Written { time, operation, expires, value })
    }
}

#[inline(always)]
fn take_dot(context: &Context, rest: &mut &[u8]) -> Option<Dot> {
    let (incarnation, last) = *context.seen.get(usize::try_from(take_varint(rest)?).ok()?)?;
    let counter = last.checked_sub(take_varint(rest)?).filter(|counter| *counter > 0)?;
    Some(Dot { incarnation, counter })
}

/// All of `bytes` as one thing.
fn whole<T>(
    bytes: &[u8],
    what: &'static str,
    take: impl FnOnce(&mut &[u8]) -> Option<T>,
) -> Result<T> {
    let mut rest = bytes;
    match take(&mut rest) {
        Some(taken) if rest.is_empty() => Ok(taken),
        _ => {
            let at = bytes.len() - rest.len();
            Err(Error::malformed(what, format!("{} bytes, wrong at about byte {at}", bytes.len())))
        }
    }
}
