//! Maps the flags of RocksDB's integrated BlobDB to Treering's value separation.

use super::Flags;
use super::settings::{Codec, codec};
use std::collections::BTreeSet;

/// The smallest threshold that the engine accepts.
const THRESHOLD_BYTES_MIN: u32 = 16;

/// The values that go to blob files.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Separation {
    /// The engine's default threshold applies.
    Default,
    Off,
    /// Values of at least this many bytes.
    From(u32),
}

/// The value separation settings of a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct BlobSettings {
    pub(crate) separation: Separation,
    /// Replaces the compression of the last level, which blob files share.
    pub(crate) codec: Option<Codec>,
    /// The size of a separate blob cache. Treering has one cache, which grows by this much.
    pub(crate) cache_bytes: u64,
}

/// Validates the blob flags, and adds a note for each one that Treering cannot follow exactly.
/// `explicit` names the flags that were set.
pub(super) fn blob_settings(
    flags: &Flags,
    explicit: &BTreeSet<String>,
    notes: &mut Vec<String>,
) -> Result<BlobSettings, String> {
    let is_set = |name: &str| explicit.contains(name);
    // As in RocksDB, the other blob flags then have no effect.
    if is_set("enable_blob_files") && !flags.enable_blob_files {
        return Ok(BlobSettings { separation: Separation::Off, codec: None, cache_bytes: 0 });
    }
    let separation = if flags.enable_blob_files || is_set("min_blob_size") {
        let wanted = flags.min_blob_size;
        let bytes = wanted.clamp(THRESHOLD_BYTES_MIN.into(), u32::MAX.into());
        if bytes != wanted {
            notes.push(format!("--min_blob_size={wanted}: using Treering's limit of {bytes}"));
        }
        Separation::From(bytes as u32)
    } else {
        Separation::Default
    };
    let codec = match flags.blob_compression_type.as_str() {
        "" => None,
        name => Some(codec("blob_compression_type", name, notes)?),
    };
    if codec.is_some() && !flags.blob_compression_type.eq_ignore_ascii_case(&flags.compression_type)
    {
        let name = &flags.blob_compression_type;
        notes.push(format!("--blob_compression_type={name}: also applies to the last level"));
    }
    if is_set("enable_blob_garbage_collection") && !flags.enable_blob_garbage_collection {
        let note = "--enable_blob_garbage_collection=false: Treering always collects garbage";
        notes.push(note.to_owned());
    }
    if flags.blob_file_size != 0 && flags.blob_file_size != flags.target_file_size_base as u64 {
        notes.push(format!(
            "--blob_file_size={}: Treering splits blob files at --target_file_size_base ({})",
            flags.blob_file_size, flags.target_file_size_base
        ));
    }
    let has_own_cache = flags.use_blob_cache && !flags.use_shared_block_and_blob_cache;
    let cache_bytes = if has_own_cache { flags.blob_cache_size.min(1 << 50) } else { 0 };
    Ok(BlobSettings { separation, codec, cache_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::Settings;

    fn settings(line: &str) -> Result<Settings, String> {
        Settings::new(crate::flags::parse(line.split_whitespace().map(str::to_owned))?, 1)
    }

    #[test]
    fn threshold_follows_the_flags() {
        for (line, expected, notes) in [
            ("", Separation::Default, 0),
            ("--enable_blob_garbage_collection", Separation::Default, 0),
            ("--enable_blob_files=false --min_blob_size=1024", Separation::Off, 0),
            ("--noenable_blob_files --blob_compression_type=zlib", Separation::Off, 0),
            ("--enable_blob_files --min_blob_size=1024", Separation::From(1024), 0),
            ("--min_blob_size=4096", Separation::From(4096), 0),
            ("--enable_blob_files", Separation::From(16), 1),
            ("--blob_file_size=1000 --noenable_blob_garbage_collection", Separation::Default, 2),
        ] {
            let settings = settings(line).unwrap();
            assert_eq!(settings.engine.blobs.separation, expected, "{line}");
            assert_eq!(settings.notes.len(), notes, "{line}: {:?}", settings.notes);
        }
    }

    #[test]
    fn compression_and_cache_flags_are_mapped() {
        let engine = |line| settings(line).map(|settings| settings.engine);
        assert_eq!(engine("--blob_compression_type=none").unwrap().blobs.codec, Some(Codec::None));
        let error = engine("--blob_compression_type=zlib").unwrap_err();
        assert!(error.starts_with("--blob_compression_type=zlib: unknown type"), "{error}");
        let limit = |line| engine(line).unwrap().memory_limit;
        assert_eq!(limit("--use_blob_cache --blob_cache_size=1000"), limit(""));
        let separate =
            "--use_blob_cache --blob_cache_size=1000 --nouse_shared_block_and_blob_cache";
        assert_eq!(limit(separate), limit("") + 1000);
    }
}
