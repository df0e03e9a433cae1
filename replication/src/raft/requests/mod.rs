//! Client requests, apart from the work that only a leader does.
//!
//! | module | job |
//! | --- | --- |
//! | `routing` | forwards and retries the requests of this node's clients |
//! | `translate` | validates a request, and expresses a write as a transaction |
//! | `reads` | reads a replica's records |
//! | `evaluate` | runs a transaction against the values of its keys |
//! | `interpret` | runs a program |

pub(super) mod evaluate;
pub(super) mod interpret;
pub(super) mod reads;
pub(super) mod routing;
pub(super) mod translate;
