//! The commands of the `treering` program that read and write entries. `treering-server` builds it.
//!
//! The API of this crate serves only that program. It is unstable, and may change in any release.
//! Doc comments on the clap types are the text of `--help`.
//!
//! Rust compiles an `async fn` in the crate that awaits it, and the release build does not optimize
//! `treering-server`. A loop over entries therefore returns a boxed future, which is compiled here.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`base`] | Exit codes, output, escaping and limits. |
//! | [`options`] | The flags that several commands share. |
//! | [`connection`] | Reaches the nodes through the failover of `treering-client`. |
//! | [`kv`] | `get`, `put`, `scan` and the other commands on entries. |
//! | [`backup`], [`restore`] | Write and load backups. |
//! | [`interchange`] | `export` and `import`. |

pub mod backup;
pub mod base;
pub mod connection;
pub mod interchange;
pub mod kv;
pub mod options;
pub mod restore;

/// Gives the fuzz targets access to the readers and writers of files.
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz {
    pub use crate::backup::fuzz::{encode_entries, read_data_file, reencode_manifest};
    pub use crate::interchange::fuzz::{ImportFlags, Imported, export, import};
}
