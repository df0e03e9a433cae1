//! Asynchronous reads: the reactor thread that reads table blocks, a second thread for large
//! blocks, and the futures that deliver the results.

mod allowance;
mod get_future;
mod large_reads;
mod reactor;

pub use get_future::{GetFuture, MultiGetFuture};

pub(crate) use allowance::UNCOUNTED_BYTES_MAX;
pub(crate) use reactor::{PendingGet, Reactor};
