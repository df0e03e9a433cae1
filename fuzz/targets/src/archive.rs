//! An archive format that packs the files of a database directory into one fuzz input.
//!
//! Runs of zeros are run-length encoded. The 128 KiB WAL ring buffer file is mostly empty, and
//! storing it in full would make the fuzzer spend its mutations on zeros.
//!
//! ```text
//! file:  kind u8 │ number u8 │ run ...           `file_name` maps kind and number to a name
//! run:   length u16 │ bytes │ zeros u32          the file ends when both counts are 0
//! ```

use crate::input::Input;
use std::collections::BTreeMap;
use std::path::Path;
use treering_lsm::base::key::FileNumber;
use treering_lsm::file::name;
use treering_lsm::io::sim::SimDisk;
use treering_lsm::io::{Disk, OpenMode, read_whole, write_full};

/// The contents of a directory, keyed by file name.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;

/// The database directory on the simulated disk.
pub(crate) const DIRECTORY: &str = "/db";

/// Maximum total size of the unpacked files. Anything beyond it is truncated.
const BYTES_MAX: usize = 1 << 20;
const FILES_MAX: usize = 24;
/// Minimum length of a run of zeros that [`pack`] encodes as a count.
const ZEROS_MIN: usize = 16;
const KIND_COUNT: u8 = 8;
/// The smallest kind byte that names a blob file.
const BLOB_KIND_MIN: u8 = KIND_COUNT + 6;

fn file_name(kind: u8, number: u8) -> String {
    let directory = Path::new("");
    let path = match kind % KIND_COUNT {
        0 => return name::CURRENT.into(),
        1 => return name::RING.into(),
        2 => return name::BALLAST.into(),
        3 => name::manifest(directory, FileNumber(number.into())),
        4 => name::table(directory, FileNumber(number.into())),
        5 => name::wal(directory, number.into()),
        // Kind 6 is shared, because another kind would change the meaning of the saved inputs.
        6 if kind >= BLOB_KIND_MIN => name::blob(directory, FileNumber(number.into())),
        6 => return format!("{number:06}.sst.tmp"),
        _ => return format!("note-{number}"),
    };
    path.to_string_lossy().into_owned()
}

/// Decodes the files in `input`.
pub(crate) fn unpack(input: &mut Input<'_>) -> Files {
    let mut files = Files::new();
    let mut remaining_bytes = BYTES_MAX;
    while !input.is_empty() && files.len() < FILES_MAX {
        let name = file_name(input.u8(), input.u8());
        let mut bytes = Vec::new();
        while !input.is_empty() {
            let length = usize::from(input.u16());
            let run = input.take(length);
            let zeros = input.u32() as usize;
            if length == 0 && zeros == 0 {
                break;
            }
            let run = &run[..run.len().min(remaining_bytes)];
            let zeros = zeros.min(remaining_bytes - run.len());
            remaining_bytes -= run.len() + zeros;
            bytes.extend_from_slice(run);
            bytes.resize(bytes.len() + zeros, 0);
        }
        files.insert(name, bytes);
    }
    files
}

/// Encodes `files` as an input, skipping those whose names the format cannot represent.
pub(crate) fn pack(files: &Files) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, bytes) in files {
        let of_kind = |kind| (0..=u8::MAX).map(move |number| (kind, number));
        let encoded_name = (0..KIND_COUNT)
            .chain([BLOB_KIND_MIN])
            .flat_map(of_kind)
            .find(|&(kind, number)| file_name(kind, number) == *name);
        let Some((kind, number)) = encoded_name else { continue };
        out.extend_from_slice(&[kind, number]);
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let is_zero_run = |window: &[u8]| window.iter().all(|&byte| byte == 0);
            let literal_bytes = rest.windows(ZEROS_MIN).position(is_zero_run).unwrap_or(rest.len());
            let literal_bytes = literal_bytes.min(usize::from(u16::MAX));
            let zeros = rest[literal_bytes..].iter().take_while(|&&byte| byte == 0).count();
            out.extend_from_slice(&(literal_bytes as u16).to_le_bytes());
            out.extend_from_slice(&rest[..literal_bytes]);
            out.extend_from_slice(&(zeros as u32).to_le_bytes());
            rest = &rest[literal_bytes + zeros..];
        }
        out.extend_from_slice(&[0; 6]);
    }
    out
}

/// Creates a simulated disk that contains `files`, all synced.
pub(crate) fn create_disk(files: &Files) -> SimDisk {
    let disk = SimDisk::new(1);
    disk.create_directory(Path::new(DIRECTORY)).expect("no faults are injected");
    for (name, bytes) in files {
        let path = Path::new(DIRECTORY).join(name);
        let file = disk.open(&path, OpenMode::CREATE).expect("no faults are injected");
        write_full(&*file, 0, bytes, false).expect("no faults are injected");
        file.sync_data().expect("no faults are injected");
    }
    disk.sync_directory(Path::new(DIRECTORY)).expect("no faults are injected");
    disk
}

/// Reads all files in the database directory of `disk`.
pub(crate) fn read_files(disk: &SimDisk) -> Files {
    let names = disk.list(Path::new(DIRECTORY)).expect("the directory exists");
    let read = |name: String| {
        let bytes = read_whole(disk, &Path::new(DIRECTORY).join(&name), u64::MAX);
        (name, bytes.expect("a listed file exists"))
    };
    names.into_iter().map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_round_trip_through_archive_and_disk() {
        let mut ring = vec![0; 5000];
        ring[100] = 7;
        let noise: Vec<u8> = (0..70_000u32).map(|i| (i % 251) as u8 + 1).collect();
        let files = Files::from([
            ("CURRENT".into(), b"text\n".to_vec()),
            ("RING".into(), ring),
            ("000009.sst".into(), noise),
            ("000010.blob".into(), vec![1]),
            ("000001.wal".into(), Vec::new()),
        ]);
        assert_eq!(unpack(&mut Input::new(&pack(&files))), files);
        assert_eq!(read_files(&create_disk(&files)), files);
    }
}
