//! Fuzzes the three kinds of backups.
//!
//! ```text
//! input:  kind u8 │ mode u8 │ contents        odd modes fix the checksums, or compress
//!         0: the manifest of a cluster backup    1: one of its data files
//!         2: the store in a node backup          3: the directory of a `BackupEngine`
//! ```
//!
//! Invariant: a backup is read or rejected with an error. Manifests, data files and catalogs
//! round-trip. Memory use is in proportion to the uncompressed input, plus the limit of an open
//! database.

mod cluster;
mod engine;
mod node;

use crate::input::Input;
use crate::{Target, memory};

pub(crate) const TARGET: Target = Target {
    name: "backup",
    invariant: "a backup is read or rejected with an error, and its metadata round-trips",
    run: |data| _ = accepts(data),
    seeds,
};

const MANIFEST: u8 = 0;
const DATA_FILE: u8 = 1;
const NODE: u8 = 2;
const ENGINE: u8 = 3;
/// The memory for a database with the sample options, its simulated disk and its copy buffers.
const DATABASE_BYTES: usize = 32 << 20;

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let (kind, mode) = (input.u8() % (ENGINE + 1), input.u8());
    let (fixes, limit) = (!mode.is_multiple_of(2), DATABASE_BYTES + 1024 * data.len());
    match kind {
        MANIFEST => cluster::accepts_manifest(input.rest(), fixes),
        DATA_FILE => cluster::accepts_data_file(input.rest(), fixes),
        NODE => memory::with_limit(limit, || node::read(input, fixes).is_ok_and(|count| count > 0)),
        _ => memory::with_limit(limit, || engine::accepts(input, fixes)),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let entries = cluster::entries();
    let mut seeds = vec![
        ([MANIFEST, 1], cluster::manifest()),
        ([DATA_FILE, 0], cluster::compress(&entries)),
        ([DATA_FILE, 1], entries),
        ([ENGINE, 1], engine::directory()),
    ];
    seeds.extend(node::stores().into_iter().map(|store| ([NODE, 1], store)));
    seeds.iter().map(|(header, contents)| [&header[..], contents].concat()).collect()
}
