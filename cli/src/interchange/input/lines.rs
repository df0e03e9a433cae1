//! Splits the input into lines of bounded length, and converts UTF-16 to UTF-8.

use super::array::Elements;
use super::{InputError, Notify, Result, excerpt};
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};

/// The maximum size of a row. It has room for the largest value with its escapes.
pub(super) const ROW_BYTES_MAX: usize = 64 << 20;
const BUFFER_BYTES: usize = 64 << 10;

/// The lines of the input. A line ends with LF, CRLF or CR.
pub(super) struct Lines {
    input: BufReader<Box<dyn Read>>,
    /// The number of the last line that was read, counting from 1.
    pub(super) number: u64,
}

impl Lines {
    /// Selects the encoding by the byte order mark. Without one, the input is UTF-8.
    pub(super) fn open(mut source: Box<dyn Read>, notify: Notify<'_>) -> Result<Lines> {
        let mut start = Vec::new();
        source
            .by_ref()
            .take(4)
            .read_to_end(&mut start)
            .map_err(|error| InputError::of_read(1, &error))?;
        let refuse = |message| Err(InputError::new(1, message));
        let (mark_bytes, to_unit): (usize, Option<ToUnit>) = match start[..] {
            [b'P', b'K', 3, 4] | [0xd0, 0xcf, 0x11, 0xe0] => {
                return refuse("the input is a workbook or an archive; save it as \"CSV UTF-8\"");
            }
            [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd] | [0xfd, b'7', b'z', b'X'] => {
                return refuse("the input is compressed twice, or with xz; decompress it first");
            }
            [0xff, 0xfe, 0, 0] | [0, ..] | [_, 0, ..] => {
                return refuse(
                    "the input is binary, UTF-32, or UTF-16 without a byte order mark; convert it \
                     to UTF-8, for example with iconv",
                );
            }
            [0xef, 0xbb, 0xbf, ..] => (3, None),
            [0xff, 0xfe, ..] => (2, Some(u16::from_le_bytes)),
            [0xfe, 0xff, ..] => (2, Some(u16::from_be_bytes)),
            _ => (0, None),
        };
        if start.is_empty() {
            notify("the input is empty");
        } else if mark_bytes > 0 {
            let encoding = if to_unit.is_some() { "UTF-16" } else { "UTF-8" };
            notify(&format!("detected {encoding} with a byte order mark"));
        }
        let mut source: Box<dyn Read> =
            Box::new(Cursor::new(start.split_off(mark_bytes)).chain(source));
        if let Some(to_unit) = to_unit {
            let input = BufReader::with_capacity(BUFFER_BYTES, source);
            source = Box::new(Utf16 { input, to_unit });
        }
        Ok(Lines::new(Box::new(RepeatingErrors { source, error: None })))
    }

    fn new(source: Box<dyn Read>) -> Lines {
        Lines { input: BufReader::with_capacity(BUFFER_BYTES, source), number: 0 }
    }

    /// Returns one line per element if the input is a JSON array, and otherwise the same lines.
    pub(super) fn split_array(mut self, notify: Notify<'_>) -> Result<Lines> {
        let mut start = Vec::new();
        for byte in self.input.by_ref().bytes().take(BUFFER_BYTES) {
            start.push(byte.map_err(|error| InputError::of_read(1, &error))?);
            if !start.last().is_some_and(u8::is_ascii_whitespace) {
                break;
            }
        }
        let is_array = start.ends_with(b"[");
        let input = Cursor::new(start).chain(self.input);
        if !is_array {
            return Ok(Lines::new(Box::new(input)));
        }
        notify("detected a JSON array; line numbers count its elements");
        Ok(Lines::new(Box::new(Elements::new(input))))
    }

    /// Passes the first lines to `visit` until it returns a result, and then rewinds the input. It
    /// stops after `count_max` lines or [`ROW_BYTES_MAX`].
    pub(super) fn peek<T>(
        mut self,
        count_max: u64,
        mut visit: impl FnMut(&[u8]) -> Option<T>,
    ) -> (Lines, Option<T>) {
        let (mut text, mut start, mut result) = (Vec::new(), 0, None);
        // An error occurs again when its line is read.
        while result.is_none() && self.number < count_max && self.append(&mut text).unwrap_or(false)
        {
            (result, start) = (visit(&text[start..]), text.len());
        }
        (Lines::new(Box::new(Cursor::new(text).chain(self.input))), result)
    }

    /// Appends the next line to `row`, with its line break. The last line gets one if it has none.
    /// Returns false at the end of the input.
    ///
    /// Fails as soon as `row` would exceed [`ROW_BYTES_MAX`].
    pub(super) fn append(&mut self, row: &mut Vec<u8>) -> Result<bool> {
        let (number, start) = (self.number + 1, row.len());
        loop {
            let buffer =
                self.input.fill_buf().map_err(|error| InputError::of_read(number, &error))?;
            if buffer.is_empty() {
                if row.len() == start {
                    return Ok(false);
                }
                row.push(b'\n');
                break;
            }
            let end = memchr::memchr2(b'\n', b'\r', buffer);
            let length = end.map_or(buffer.len(), |end| end + 1);
            if row.len() + length > ROW_BYTES_MAX {
                let message = format!(
                    "the row {} exceeds the limit of {} MiB; check for a missing line break or \
                     closing quote",
                    excerpt(row),
                    ROW_BYTES_MAX >> 20
                );
                return Err(InputError::new(number, message));
            }
            row.extend_from_slice(&buffer[..length]);
            self.input.consume(length);
            if end.is_some() {
                break;
            }
        }
        self.number = number;
        if row.ends_with(b"\r") {
            let next =
                self.input.fill_buf().map_err(|error| InputError::of_read(number, &error))?;
            if next.starts_with(b"\n") {
                row.push(b'\n');
                self.input.consume(1);
            }
        }
        Ok(true)
    }
}

/// A source that keeps failing once it has failed.
struct RepeatingErrors {
    source: Box<dyn Read>,
    error: Option<String>,
}

impl Read for RepeatingErrors {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.error {
            Some(error) => Err(io::Error::other(error.clone())),
            None => self.source.read(buffer).inspect_err(|it| self.error = Some(it.to_string())),
        }
    }
}

/// Returns `bytes` as text, or a message that shows the first invalid byte.
pub(super) fn to_text(bytes: &[u8]) -> std::result::Result<&str, String> {
    std::str::from_utf8(bytes).map_err(|error| {
        format!(
            "{} is not UTF-8; save the file as UTF-8, or convert it, for example with `iconv -f \
             windows-1252 -t utf-8`",
            excerpt(&bytes[error.valid_up_to().saturating_sub(20)..])
        )
    })
}

type ToUnit = fn([u8; 2]) -> u16;

/// Converts UTF-16 to UTF-8. Invalid input is an error and is never replaced.
struct Utf16 {
    input: BufReader<Box<dyn Read>>,
    to_unit: ToUnit,
}

impl Utf16 {
    fn next_unit(&mut self) -> io::Result<u16> {
        let mut pair = [0; 2];
        self.input.read_exact(&mut pair).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => io::Error::other("the UTF-16 text ends within a character"),
            _ => error,
        })?;
        Ok((self.to_unit)(pair))
    }
}

impl Read for Utf16 {
    /// Converts at most one line, so that an error is attributed to its own line.
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let mut length = 0;
        while length + 4 <= output.len() && !self.input.fill_buf()?.is_empty() {
            let first = self.next_unit()?;
            let second = (0xd800..0xdc00).contains(&first).then(|| self.next_unit()).transpose()?;
            for character in char::decode_utf16([first].into_iter().chain(second)) {
                let character = character.map_err(|error| {
                    io::Error::other(format!("invalid UTF-16 ({error}); save the file again"))
                })?;
                length += character.encode_utf8(&mut output[length..]).len();
            }
            if matches!(output[length - 1], b'\n' | b'\r') {
                break;
            }
        }
        Ok(length)
    }
}
