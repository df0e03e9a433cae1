//! The replicated state of a group, and its stored formats. Nothing here does I/O.
//!
//! | module | job |
//! | --- | --- |
//! | `layout` | the keys and records in the store |
//! | `batch` | the payload of a log entry |
//! | `commit` | the records and messages of transactions across tablets |
//! | `resident` | the state that replicas also keep in memory |
//! | `stream` | the part of that which determines the retained changes |
//! | `history` | the part of that which recognizes the versions of lost writes |
//! | `opening` | determines how far a stored replica has applied its log |

pub(super) mod batch;
pub(super) mod commit;
pub(super) mod history;
pub(super) mod layout;
pub(super) mod opening;
pub(super) mod resident;
pub(super) mod stream;
