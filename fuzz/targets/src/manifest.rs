//! Fuzzes the readers for `CURRENT` and the manifest, and the recovery of a `VersionSet` from them.
//!
//! ```text
//! input:  mode u8 │ manifest number u8 │ durable length u16
//!         │ if mode bit 2 is set: length of CURRENT u8 │ CURRENT
//!         │ manifest contents            odd modes fix the checksums
//! ```
//!
//! Invariant: reading yields either version edits or an error with a file's path, and modifies no
//! file. The edits round-trip through a new manifest. In a recovered version set, the tables of
//! each level below L0 are sorted and disjoint. Memory use is the files plus the decoded edits.

use crate::archive::{DIRECTORY, Files, create_disk, read_files};
use crate::input::Input;
use crate::{Target, fix_checksums, samples};
use std::path::Path;
use std::sync::Arc;
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::manifest::{HEADER_BYTES, ManifestWriter, RECORD_HEADER_BYTES, read};
use treering_lsm::file::name;
use treering_lsm::io::Disk;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::mem::budget::MemoryBudget;
use treering_lsm::version::set::VersionSet;
use treering_lsm::version::table::TableContext;
use treering_lsm::{Error, Result};

pub(crate) const TARGET: Target = Target {
    name: "manifest",
    invariant: "CURRENT and a manifest yield edits that round-trip, or an error with the file's \
        path",
    run,
    seeds,
};

fn run(data: &[u8]) {
    let mut input = Input::new(data);
    let mode = input.u8();
    let number = FileNumber(input.u8().into());
    let durable_bytes = input.u16();
    let name = name::manifest(Path::new(""), number).to_string_lossy().into_owned();
    let mut current = format!("{name} durable={durable_bytes} crc32c=").into_bytes();
    let should_fix = !mode.is_multiple_of(2);
    if mode & 4 != 0 {
        let length = usize::from(input.u8());
        current = input.take(length).to_vec();
    }
    if should_fix || mode & 4 == 0 {
        fix_checksums::current(&mut current);
    }
    let mut manifest = input.rest().to_vec();
    if should_fix {
        fix_checksums::manifest(&mut manifest, number);
    }
    let files = Files::from([(name::CURRENT.to_owned(), current), (name, manifest)]);
    let disk = create_disk(&files);
    let result = check(&disk);
    assert_eq!(read_files(&disk), files, "reading modified the files");
    match result {
        Ok(()) => {}
        Err(Error::Corruption { path, detail, .. }) => {
            assert!(path.starts_with(DIRECTORY) && !detail.is_empty());
        }
        Err(Error::NewerFormat { path, .. }) => assert!(path.starts_with(DIRECTORY)),
        Err(other) => panic!("expected a corruption error, got: {other}"),
    }
}

fn check(disk: &SimDisk) -> Result<()> {
    let handle: Arc<dyn Disk> = Arc::new(disk.clone());
    let directory = Path::new(DIRECTORY);
    let contents = read(&handle, directory)?.expect("CURRENT exists");
    assert!(!contents.edits.is_empty());
    check_round_trip(&contents.edits)?;

    let budget = MemoryBudget::new(4 << 20);
    let context = Arc::new(TableContext::new(handle, directory.to_owned(), budget));
    let version_set = VersionSet::recover(context)?.expect("CURRENT exists");
    for keyspace in version_set.keyspaces().iter() {
        keyspace.record.options.validate().expect("options are validated when decoded");
        for level in &keyspace.version.levels()[1..] {
            let is_ordered = |pair: &[Arc<_>]| key_range(&pair[0]).1 < key_range(&pair[1]).0;
            assert!(level.tables().windows(2).all(is_ordered));
            for table in level.tables() {
                let actual = level.find(&table.info().smallest).map(|actual| actual.number());
                assert_eq!(actual, Some(table.number()));
            }
        }
    }
    assert!(version_set.next_file_number() > contents.number.0);
    Ok(())
}

fn key_range(table: &treering_lsm::version::table::Table) -> (&[u8], &[u8]) {
    (&table.info().smallest, &table.info().largest)
}

fn check_round_trip(edits: &[treering_lsm::format::edit::VersionEdit]) -> Result<()> {
    let disk: Arc<dyn Disk> = Arc::new(create_disk(&Files::new()));
    let directory = Path::new(DIRECTORY);
    let (first, rest) = edits.split_first().expect("a manifest has at least one edit");
    let mut writer = ManifestWriter::create(&disk, directory, FileNumber(7), first)?;
    rest.iter().try_for_each(|edit| writer.append(edit))?;
    writer.make_current(&disk, directory)?;
    let reread = read(&disk, directory)?.expect("CURRENT was just written");
    assert_eq!(reread.edits, edits);
    Ok(())
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (commits, close) in [(1, true), (40, true), (60, false)] {
        let files = samples::database(commits, close);
        let current = &files[name::CURRENT];
        let manifest_file = files.iter().find_map(|(name, bytes)| match name::parse(name)? {
            name::FileKind::Manifest(number) => Some((number.0 as u8, bytes)),
            _ => None,
        });
        let (number, manifest) = manifest_file.expect("a database has a manifest");
        for mode in [0, 1] {
            seeds.push([&[mode, number, 0, 0], &manifest[..]].concat());
            let length = current.len() as u8;
            seeds.push([&[mode | 4, number, 0, 0, length], &current[..], manifest].concat());
        }
        let torn_length = HEADER_BYTES + RECORD_HEADER_BYTES + 3;
        seeds.push([&[1, number, 0, 0], &manifest[..torn_length]].concat());
    }
    seeds
}
