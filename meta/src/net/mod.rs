//! The other members: their addresses, the connections to them, and whose messages count.

pub(crate) mod addresses;
pub(crate) mod fence;
pub(crate) mod fitness;
pub(crate) mod peers;
pub(crate) mod protocol;
pub(crate) mod transport;
