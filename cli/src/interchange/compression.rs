//! Decompresses the input of an import, if it starts like gzip or Zstandard.

use flate2::read::MultiGzDecoder;
use std::io::{self, Cursor, Read};
use std::path::Path;

/// The end of the error after which an import cannot continue.
pub(super) const CORRUPTION: &str =
    "so earlier rows may be wrong too; import an intact copy from the start";

/// Returns `file` without its last extension, if that names a compression.
pub(super) fn strip_extension(file: &Path) -> Option<&Path> {
    let is_compressed = matches!(super::extension(file).as_str(), "gz" | "zst");
    file.file_stem().filter(|_| is_compressed).map(Path::new)
}

/// Returns the content of `source`. Blocks until its first bytes arrive.
pub(super) fn decompress(mut source: impl Read + 'static) -> io::Result<Box<dyn Read>> {
    let mut start = Vec::new();
    source.by_ref().take(4).read_to_end(&mut start)?;
    let source = Cursor::new(start.clone()).chain(source);
    Ok(match start[..] {
        [0x1f, 0x8b, ..] => Box::new(Decoder("gzip", MultiGzDecoder::new(source))),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(Decoder("Zstandard", zstd::Decoder::new(source)?)),
        _ => Box::new(source),
    })
}

/// A decoder whose errors name its format.
struct Decoder<R>(&'static str, R);

impl<R: Read> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let format = self.0;
        self.1.read(buffer).map_err(|error| match error.kind() {
            _ if error.raw_os_error().is_some() => error,
            io::ErrorKind::UnexpectedEof => {
                io::Error::other(format!("the {format} data ends early; copy the file again"))
            }
            // The checksum follows the data.
            _ => io::Error::other(format!("the {format} data is corrupt ({error}), {CORRUPTION}")),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::{Compression, read::GzEncoder};

    fn read(file: &[u8]) -> io::Result<String> {
        io::read_to_string(decompress(Cursor::new(file.to_vec()))?)
    }

    #[test]
    fn concatenated_files_are_read_whole_and_damage_is_an_error() {
        let (text, mut gzip) = ("key,value\noak,600 years\n", Vec::new());
        GzEncoder::new(text.as_bytes(), Compression::fast()).read_to_end(&mut gzip).unwrap();
        for file in [gzip.clone(), zstd::encode_all(text.as_bytes(), 1).unwrap()] {
            assert_eq!(read(&file.repeat(2)).unwrap(), text.repeat(2));
            for length in 4..file.len() {
                let error = read(&file[..length]).unwrap_err().to_string();
                assert!(error.contains("ends early"), "{length}: {error}");
            }
        }
        let checksum_offset = gzip.len() - 8;
        gzip[checksum_offset] ^= 1;
        assert!(read(&gzip).unwrap_err().to_string().contains("earlier rows may be wrong"));
        assert_eq!(read(b"k").unwrap(), "k");
    }
}
