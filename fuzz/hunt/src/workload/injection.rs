//! Describes a fault to inject into the simulated disk: its kind, and the calls that it affects.

use treering_lsm::io::sim::{Call, Fault};

/// A way in which a disk call can fail.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum InjectionKind {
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

impl InjectionKind {
    /// All kinds.
    pub const ALL: [InjectionKind; 8] = [
        InjectionKind::Eio,
        InjectionKind::Enospc,
        InjectionKind::ShortRead,
        InjectionKind::ShortWrite,
        InjectionKind::Eagain,
        InjectionKind::Eintr,
        InjectionKind::Ecanceled,
        InjectionKind::FlipRead,
    ];

    /// Returns the kind's name in result lines.
    pub fn name(self) -> &'static str {
        match self {
            InjectionKind::Eio => "eio",
            InjectionKind::Enospc => "enospc",
            InjectionKind::ShortRead => "short_read",
            InjectionKind::ShortWrite => "short_write",
            InjectionKind::Eagain => "eagain",
            InjectionKind::Eintr => "eintr",
            InjectionKind::Ecanceled => "ecanceled",
            InjectionKind::FlipRead => "flip_read",
        }
    }

    pub(super) fn to_fault(self) -> Fault {
        match self {
            InjectionKind::Eio => Fault::Error(libc::EIO),
            InjectionKind::Enospc => Fault::Error(libc::ENOSPC),
            InjectionKind::Eagain => Fault::Error(libc::EAGAIN),
            InjectionKind::Eintr => Fault::Error(libc::EINTR),
            InjectionKind::Ecanceled => Fault::Error(libc::ECANCELED),
            InjectionKind::ShortRead | InjectionKind::ShortWrite => Fault::Short,
            InjectionKind::FlipRead => Fault::Flip,
        }
    }

    /// Returns true if this kind of fault can affect `call`.
    pub fn applies_to(self, call: Call) -> bool {
        match self {
            InjectionKind::ShortRead | InjectionKind::FlipRead => call == Call::Read,
            InjectionKind::ShortWrite => matches!(call, Call::Write | Call::WriteDurable),
            _ => true,
        }
    }

    /// Returns true if the fault reaches the storage engine as an error. The other kinds must be
    /// retried transparently by the I/O layer, or detected by a checksum.
    pub fn is_error(self) -> bool {
        matches!(
            self,
            InjectionKind::Eio
                | InjectionKind::Enospc
                | InjectionKind::Eagain
                | InjectionKind::Ecanceled
        )
    }
}

/// A fault to inject at one disk call, or at every call from then on.
#[derive(Clone, Copy, Debug)]
pub struct Injection {
    /// The index of the first affected call, counted from when the probe was armed.
    pub index: u64,
    /// The kind of fault.
    pub kind: InjectionKind,
    /// True to affect only that call, false to also affect all later ones.
    pub once: bool,
}
