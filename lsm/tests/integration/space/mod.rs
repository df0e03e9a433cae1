//! Tests how the database manages disk space. The stress suite for small volumes adds crashes and
//! random operations.

mod amplification;
mod busy;
mod deferred_recovery;
mod full_disk;
mod idle;
mod many_keyspaces;
mod neighbour;
mod progress;
mod quota;
mod reserve;
mod small_files;
mod target_wait;
