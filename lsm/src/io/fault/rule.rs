//! Fault injection rules: which faults exist and which calls trigger them. The `fault` and `sim`
//! backends share these types.

use crate::io::Operation;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A kind of I/O call, for counting, tracing and fault injection.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[repr(u8)]
pub enum Call {
    /// `Disk::create_directory`.
    CreateDirectory = 1,
    /// `Disk::list`.
    List = 2,
    /// `Disk::open`.
    Open = 3,
    /// `Disk::remove`.
    Remove = 4,
    /// `Disk::rename`. Rules match on the source path.
    Rename = 5,
    /// `Disk::sync_directory`.
    SyncDirectory = 6,
    /// `Disk::lock` or `Disk::lock_shared`.
    Lock = 7,
    /// `Disk::map_shared`.
    Map = 8,
    /// `Disk::free_bytes`.
    FreeBytes = 9,
    /// `File::read_at`, or a queued read.
    Read = 10,
    /// `File::write_at`, or a queued write.
    Write = 11,
    /// `File::write_at` with `durable` set.
    WriteDurable = 12,
    /// `File::sync_data`.
    Sync = 13,
    /// `File::size`.
    Size = 14,
    /// `File::set_size`.
    SetSize = 15,
    /// `Disk::hard_link`. Rules match on the source path.
    Link = 16,
    /// `File::check_writeback`.
    CheckWriteback = 17,
}

impl Call {
    fn is_transfer(self) -> bool {
        matches!(self, Call::Read | Call::Write | Call::WriteDurable)
    }

    /// Returns the direction of the transfer. Only meaningful for reads and writes.
    pub(in crate::io) fn operation(self) -> Operation {
        if self == Call::Read { Operation::Read } else { Operation::Write }
    }

    fn is_sync(self) -> bool {
        matches!(self, Call::Sync | Call::WriteDurable | Call::SyncDirectory)
    }
}

/// A fault that can be injected into a call.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fault {
    /// The call fails with this errno. A write that fails with EIO may take partial effect. A
    /// failed sync makes nothing durable, and whether a later sync covers the same data depends on
    /// the backend. EINTR is retried internally, as in the real backends: it counts as fired, but
    /// the caller does not see it.
    Error(i32),
    /// A read or write transfers about half of the requested bytes (whole alignment units for a
    /// direct file). A queued request is resumed, as the [`Queue`](crate::io::Queue) contract
    /// requires.
    Short,
    /// One bit of the data read or written is silently flipped.
    Flip,
    /// The call takes this much longer. The simulated disk does not model time and ignores this
    /// fault.
    Delay(Duration),
    /// A sync or durable write returns `Ok` without making anything durable. No storage engine can
    /// guarantee durability on such a device. Tests use this fault to verify that they detect lost
    /// data.
    SyncIgnored,
}

impl Fault {
    /// Returns the kind under which this fault is counted.
    pub fn kind(self) -> FaultKind {
        match self {
            Fault::Error(code) => FaultKind::Error(code),
            Fault::Short => FaultKind::Short,
            Fault::Flip => FaultKind::Flip,
            Fault::Delay(_) => FaultKind::Delay,
            Fault::SyncIgnored => FaultKind::SyncIgnored,
        }
    }
}

impl From<i32> for Fault {
    fn from(errno: i32) -> Fault {
        Fault::Error(errno)
    }
}

/// The category under which a fired fault is counted.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum FaultKind {
    /// [`Fault::Error`] with this errno.
    Error(i32),
    /// [`Fault::Short`].
    Short,
    /// [`Fault::Flip`].
    Flip,
    /// [`Fault::Delay`].
    Delay,
    /// [`Fault::SyncIgnored`].
    SyncIgnored,
    /// The simulated disk was full.
    DiskFull,
}

/// Counts of fired faults, by call and kind.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct FaultCounts {
    counts: BTreeMap<(Call, FaultKind), u64>,
}

impl FaultCounts {
    /// Returns the total number of fired faults.
    pub fn total(&self) -> u64 {
        self.counts.values().sum()
    }

    /// Returns the number of fired faults of one kind.
    pub fn of_kind(&self, kind: FaultKind) -> u64 {
        self.iter()
            .filter(|(_, fault_kind, _)| *fault_kind == kind)
            .map(|(_, _, count)| count)
            .sum()
    }

    /// Returns the number of faults that fired on one kind of call.
    pub fn of_call(&self, call: Call) -> u64 {
        self.iter()
            .filter(|(fault_call, _, _)| *fault_call == call)
            .map(|(_, _, count)| count)
            .sum()
    }

    /// Iterates over each fired (call, kind) pair and its count, in a fixed order.
    pub fn iter(&self) -> impl Iterator<Item = (Call, FaultKind, u64)> + '_ {
        self.counts.iter().map(|((call, kind), count)| (*call, *kind, *count))
    }

    pub(in crate::io) fn add(&mut self, call: Call, kind: FaultKind) {
        *self.counts.entry((call, kind)).or_default() += 1;
    }
}

impl fmt::Display for FaultCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (call, kind, count)) in self.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{count} {kind:?} at {call:?}")?;
        }
        Ok(())
    }
}

/// The properties of a call that fault rules are matched against.
#[derive(Clone, Copy, Debug)]
pub(in crate::io) struct CallTarget<'a> {
    pub(in crate::io) call: Call,
    pub(in crate::io) path: &'a Path,
    /// The number of bytes requested, or 0 if the call transfers no data.
    pub(in crate::io) length: usize,
    /// The alignment unit: transfer lengths are multiples of it.
    pub(in crate::io) unit: usize,
    /// Whether the backend can inject delays.
    pub(in crate::io) supports_delay: bool,
}

impl<'a> CallTarget<'a> {
    /// Describes a call that transfers no data.
    pub(in crate::io) fn new(call: Call, path: &'a Path) -> CallTarget<'a> {
        CallTarget { call, path, length: 0, unit: 1, supports_delay: false }
    }

    /// Returns the length of a short transfer, or `None` if the call cannot be shortened.
    pub(in crate::io) fn short_length(&self) -> Option<usize> {
        let half = self.length / 2 / self.unit * self.unit;
        (self.call.is_transfer() && half > 0).then_some(half)
    }

    fn is_applicable(&self, fault: Fault) -> bool {
        match fault {
            Fault::Error(_) => true,
            Fault::Short => self.short_length().is_some(),
            Fault::Flip => self.call.is_transfer() && self.length > 0,
            Fault::Delay(_) => self.supports_delay,
            Fault::SyncIgnored => self.call.is_sync(),
        }
    }
}

pub(in crate::io) type Matcher = Arc<dyn Fn(Call, &Path) -> bool + Send + Sync>;

enum Trigger {
    At(u64),
    Matching(Matcher),
}

struct Rule {
    trigger: Trigger,
    fault: Fault,
    once: bool,
}

/// The armed rules and the counts of fired faults. The first rule that matches a call and applies
/// to it fires.
#[derive(Default)]
pub(in crate::io) struct FaultRules {
    rules: Vec<Rule>,
    pub(in crate::io) counts: FaultCounts,
}

impl FaultRules {
    pub(in crate::io) fn add_at_index(&mut self, index: u64, fault: Fault, once: bool) {
        self.rules.push(Rule { trigger: Trigger::At(index), fault, once });
    }

    pub(in crate::io) fn add_matching(&mut self, matcher: Matcher, fault: Fault, once: bool) {
        self.rules.push(Rule { trigger: Trigger::Matching(matcher), fault, once });
    }

    pub(in crate::io) fn clear(&mut self) {
        self.rules.clear();
    }

    /// Returns the fault for the call with this index, if any, and counts it as fired. A one-shot
    /// rule is removed when it fires.
    pub(in crate::io) fn next_fault(
        &mut self,
        index: u64,
        target: &CallTarget<'_>,
    ) -> Option<Fault> {
        let position = self.rules.iter().position(|rule| {
            let is_match = match &rule.trigger {
                Trigger::At(rule_index) if rule.once => *rule_index == index,
                Trigger::At(rule_index) => *rule_index <= index,
                Trigger::Matching(matcher) => matcher(target.call, target.path),
            };
            is_match && target.is_applicable(rule.fault)
        })?;
        let fault = self.rules[position].fault;
        if self.rules[position].once {
            self.rules.remove(position);
        }
        self.counts.add(target.call, fault.kind());
        Some(fault)
    }
}

/// Flips bit number `bit` of `bytes`.
pub(in crate::io) fn flip_bit(bytes: &mut [u8], bit: u64) {
    bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
}
