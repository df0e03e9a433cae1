//! Compression with a dictionary: bytes that the compressor and the decompressor both treat as if
//! they preceded the input.

#[cfg(feature = "lz4")]
use super::lz4_dictionary;
use crate::base::options::Compression;
#[cfg(feature = "zstd")]
use zstd::zstd_safe::{CCtx, CDict};

/// A dictionary that is indexed for compression.
pub struct Dictionary(Index);

enum Index {
    #[cfg(feature = "lz4")]
    Lz4(lz4_dictionary::Dictionary),
    #[cfg(feature = "zstd")]
    Zstd(CDict<'static>),
}

impl Dictionary {
    /// Indexes `content`, which must not start with the magic number of trained Zstandard
    /// dictionaries. Returns `None` if this build has no such codec, or an allocation fails.
    #[cfg_attr(not(any(feature = "lz4", feature = "zstd")), allow(unused_variables))]
    pub fn new(kind: Compression, content: Vec<u8>) -> Option<Dictionary> {
        let index = match kind {
            #[cfg(feature = "lz4")]
            Compression::Lz4 => lz4_dictionary::Dictionary::new(content).map(Index::Lz4),
            #[cfg(feature = "zstd")]
            Compression::Zstd => CDict::try_create(&content, super::ZSTD_LEVEL).map(Index::Zstd),
            _ => None,
        };
        index.map(Dictionary)
    }

    /// Returns the heap usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        match self.0 {
            #[cfg(feature = "lz4")]
            Index::Lz4(ref dictionary) => dictionary.memory_bytes(),
            #[cfg(feature = "zstd")]
            Index::Zstd(ref dictionary) => dictionary.sizeof(),
        }
    }
}

/// Compresses with any [`Dictionary`]. It allocates a codec's context on first use.
#[derive(Default)]
pub struct DictionaryCompressor {
    #[cfg(feature = "lz4")]
    lz4: Option<lz4_dictionary::Stream>,
    #[cfg(feature = "zstd")]
    zstd: Option<CCtx<'static>>,
}

impl DictionaryCompressor {
    /// Appends `raw` to `out` as an LZ4 block or a Zstandard frame. Returns `None` if an allocation
    /// fails.
    #[cfg_attr(
        not(any(feature = "lz4", feature = "zstd")),
        allow(unused_variables, clippy::ptr_arg)
    )]
    pub fn compress(
        &mut self,
        dictionary: &Dictionary,
        raw: &[u8],
        out: &mut Vec<u8>,
    ) -> Option<()> {
        match dictionary.0 {
            #[cfg(feature = "lz4")]
            Index::Lz4(ref dictionary) => {
                self.lz4 = self.lz4.take().or_else(lz4_dictionary::Stream::new);
                self.lz4.as_mut()?.compress(dictionary, raw, out)
            }
            #[cfg(feature = "zstd")]
            Index::Zstd(ref dictionary) => {
                self.zstd = self.zstd.take().or_else(CCtx::try_create);
                out.reserve(zstd::zstd_safe::compress_bound(raw.len()));
                let position = out.len() as u64;
                let mut end = std::io::Cursor::new(out);
                end.set_position(position);
                self.zstd.as_mut()?.compress_using_cdict(&mut end, raw, dictionary).ok().map(drop)
            }
        }
    }
}

impl std::fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Dictionary({} bytes)", self.memory_bytes())
    }
}

impl std::fmt::Debug for DictionaryCompressor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DictionaryCompressor")
    }
}
