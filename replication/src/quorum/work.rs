//! What the replica is asked to do with records, whom the end of it concerns, and what came of it.

use super::exchange;
use super::message::{Joined, Records, Steps};
use super::round::Burial;
use crate::base::ids::{NodeId, TabletId};
use crate::base::time::Timestamp;
use crate::engine::{RequestError, Write};
use crate::version::{CausalContext, Dot, Record, Watermark};
use bytes::Bytes;
use std::sync::Arc;

/// What is to be done with some records.
#[derive(Debug)]
pub(super) enum Work {
    /// A client's write gets its dots here. What a majority held before is joined first, if that
    /// was asked for.
    Coordinate {
        write: Arc<Write>,
        learnt: Vec<(Bytes, Record)>,
        /// When it came to this node: its age counts from here on.
        began_us: u64,
        /// Later it gets no dots: its client was told that nobody knows, and may have tried it
        /// again elsewhere; or what was learnt is old by now.
        until_us: u64,
    },
    /// Records of another replica, with its floor if it has sent one. `encoded` are the same as
    /// they came, or nothing.
    Join { records: Vec<(Bytes, Record)>, encoded: Records, floor: Watermark, is_synced: bool },
    /// As `Join`, of a coordinator who says what its records have come from.
    Follow { records: Records, steps: Steps, is_synced: bool },
    /// Deleted and expired keys go if the tablet's floor allows it.
    Forget {
        keys: Vec<Bytes>,
        expired_before_ms: u64,
        /// Every node that ever had something of the tablet has handed it over: no names are on
        /// their way but under the floor.
        settles_names: bool,
    },
}

impl Work {
    /// Is done when everything that was stored here before is on the device.
    pub(super) fn sync() -> Work {
        let (records, encoded) = (Vec::new(), Records::new());
        Work::Join { records, encoded, floor: Watermark::NONE, is_synced: true }
    }

    /// One of its keys.
    pub(super) fn first_key(&self) -> Option<&Bytes> {
        match self {
            Work::Coordinate { write, .. } => write.entries.first().map(|entry| entry.key.stored()),
            Work::Join { records, .. } => records.first().map(|record| &record.0),
            Work::Follow { records, .. } => records.first().map(|record| &record.0),
            Work::Forget { keys, .. } => keys.first(),
        }
    }

    /// What comes of it where nothing may be changed now.
    pub(super) fn refuse(&self) -> Done {
        match self {
            Work::Coordinate { .. } => {
                Done::Refused(RequestError::Overloaded { retry_after_ms: 50 })
            }
            _ => Done::Stored { joined: Joined::Failed, records: Vec::new() },
        }
    }
}

/// A coordinated write has its dots and is given to the store.
#[derive(Debug)]
pub(super) struct Named {
    /// The write.
    pub(super) id: u64,
    /// As they are now, to be sent to the others.
    pub(super) records: Records,
    /// Those of the records, if others may go by them.
    pub(super) steps: Steps,
    /// By entry of the write what its client has seen.
    pub(super) seen: Vec<CausalContext>,
    /// The latest in the records.
    pub(super) time: Timestamp,
    /// The first that it got, unless it had been named before.
    pub(super) dot: Option<Dot>,
}

/// What came of it.
#[derive(Debug)]
pub(super) enum Done {
    /// A coordinated write was refused and has changed nothing.
    Refused(RequestError),
    /// The store has the records. Of steps that were followed they are not known.
    Stored { joined: Joined, records: Vec<(Bytes, Record)> },
}

/// A job that is done.
pub(super) type Ended = (Concern, Done);

/// Whom the end of a job concerns.
#[derive(Debug)]
pub(super) enum Concern {
    /// A write that is coordinated here.
    Write(u64),
    /// Another replica, which has sent the records.
    Sender {
        to: NodeId,
        id: u64,
        /// That of the records, if there are any.
        tablet: Option<TabletId>,
        /// They are those of a blind write.
        is_blind: bool,
        /// This replica was copying the tablet, so it cannot say what else there was.
        has_lost: bool,
    },
    /// A read that brings this replica up to date.
    Repair(u64),
    /// An exchange, with the step that it is at.
    Exchange(u64, Box<exchange::Step>),
    /// A walk over graves.
    Burial(Box<Burial>),
    /// A copy of a tablet that comes here.
    Copy(u64),
    /// The same, when all of it is to be on the device.
    Copied(u64),
    /// A round, which wants everything that was stored here before on the device.
    Round(u64),
}
