//! The stored types, and the decisions that depend only on them. `docs/internals/archive.md`
//! specifies the format.
//!
//! ```text
//! ARCHIVE                     `Marker`
//! catalogs/SEQUENCE           `Catalog` ─→ `Chain` ┬→ log: tree of files with changes
//! files/SEQUENCE-RANDOM                            └→ `Base` ─→ page tree ─→ `Slice` ─→ `Layer`
//! ```

pub(crate) mod catalog;
pub(crate) mod changes;
pub(crate) mod definition;
pub(crate) mod envelope;
pub(crate) mod file;
pub(crate) mod shift;
pub(crate) mod slice;
pub(crate) mod summary;
pub(crate) mod window;
pub(crate) mod windows;
