//! Describes a fault to inject into the simulated disk: its kind, and the calls that it affects.

use treering_lsm::io::sim::{Call, Fault};

/// A way in which a disk call can fail.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Kind {
    /// `EIO`: a device error.
    Eio,
    /// `ENOSPC`: the disk is full.
    Enospc,
    /// A read returns about half of the requested bytes.
    ShortRead,
    /// A write accepts about half of its bytes.
    ShortWrite,
    /// `EAGAIN`: the resource is temporarily unavailable.
    Eagain,
    /// `EINTR`: a signal interrupted the call.
    Eintr,
    /// `ECANCELED`: io_uring returns this for a request that is linked after a failed one.
    Ecanceled,
    /// A read succeeds but returns one flipped bit.
    FlipRead,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 8] = [
        Kind::Eio,
        Kind::Enospc,
        Kind::ShortRead,
        Kind::ShortWrite,
        Kind::Eagain,
        Kind::Eintr,
        Kind::Ecanceled,
        Kind::FlipRead,
    ];

    /// Returns the kind's name in result lines.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Eio => "eio",
            Kind::Enospc => "enospc",
            Kind::ShortRead => "short_read",
            Kind::ShortWrite => "short_write",
            Kind::Eagain => "eagain",
            Kind::Eintr => "eintr",
            Kind::Ecanceled => "ecanceled",
            Kind::FlipRead => "flip_read",
        }
    }

    pub(super) fn fault(self) -> Fault {
        match self {
            Kind::Eio => Fault::Error(libc::EIO),
            Kind::Enospc => Fault::Error(libc::ENOSPC),
            Kind::Eagain => Fault::Error(libc::EAGAIN),
            Kind::Eintr => Fault::Error(libc::EINTR),
            Kind::Ecanceled => Fault::Error(libc::ECANCELED),
            Kind::ShortRead | Kind::ShortWrite => Fault::Short,
            Kind::FlipRead => Fault::Flip,
        }
    }

    /// Returns true if this kind of fault can affect `call`.
    pub fn meets(self, call: Call) -> bool {
        match self {
            Kind::ShortRead | Kind::FlipRead => call == Call::Read,
            Kind::ShortWrite => matches!(call, Call::Write | Call::WriteDurable),
            _ => true,
        }
    }

    /// Returns true if the fault reaches the storage engine as an error. The other kinds must be
    /// retried transparently by the I/O layer, or detected by a checksum.
    pub fn is_error(self) -> bool {
        matches!(self, Kind::Eio | Kind::Enospc | Kind::Eagain | Kind::Ecanceled)
    }
}

/// A fault to inject at one disk call, or at every call from then on.
#[derive(Clone, Copy, Debug)]
pub struct Strike {
    /// The index of the first affected call, counted from when the probe was armed.
    pub index: u64,
    /// The kind of fault.
    pub kind: Kind,
    /// True to affect only that call, false to also affect all later ones.
    pub once: bool,
}
