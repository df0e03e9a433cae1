//! Converts a JSON array to JSON Lines: one line per element, without white space between tokens.
//!
//! This only finds the ends of the elements. `json` validates them, and `lines` limits their size.

use std::io::{self, BufRead, Read};

/// Reads the elements of an array. An error is returned only after all elements before it.
pub(super) struct Elements<R> {
    input: R,
    scanner: Scanner,
}

impl<R: BufRead> Elements<R> {
    /// The first byte of `input` that is not white space must be `[`.
    pub(super) fn new(input: R) -> Elements<R> {
        Elements { input, scanner: Scanner::default() }
    }
}

impl<R: BufRead> Read for Elements<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let mut length = 0;
        while length == 0 && !output.is_empty() {
            let input = self.input.fill_buf()?;
            match (input.is_empty(), self.scanner.depth) {
                (true, 0) => break,
                (true, _) => return Err(invalid("ends before its closing `]`")),
                (false, _) => {}
            }
            let mut consumed = 0;
            while consumed < input.len() && length < output.len() {
                match self.scanner.scan(input[consumed]) {
                    Ok(Step::Skip) => consumed += 1,
                    Ok(Step::Replace(byte)) => {
                        (output[length], length, consumed) = (byte, length + 1, consumed + 1)
                    }
                    Ok(Step::InsertSpace) => (output[length], length) = (b' ', length + 1),
                    Err(problem) if length == 0 => return Err(invalid(problem)),
                    Err(_) => break,
                }
            }
            self.input.consume(consumed);
        }
        Ok(length)
    }
}

fn invalid(problem: &str) -> io::Error {
    io::Error::other(format!("the JSON array {problem}; correct it, or write one object per line"))
}

/// What becomes of a byte.
enum Step {
    Skip,
    Replace(u8),
    /// The byte must be scanned again after a space, which keeps `1 2` from becoming `12`.
    InsertSpace,
}

#[derive(Default)]
struct Scanner {
    /// The number of open brackets and braces, including that of the array.
    depth: u64,
    is_in_string: bool,
    is_escaped: bool,
    /// The last byte outside strings that is not white space, or 0.
    previous: u8,
    has_gap: bool,
}

impl Scanner {
    /// An error leaves the state as it is.
    fn scan(&mut self, byte: u8) -> Result<Step, &'static str> {
        let is_punctuation = |byte: u8| b"[]{},:\"".contains(&byte);
        if self.is_in_string {
            if matches!(byte, b'\n' | b'\r') {
                return Err("has a line break within a string");
            }
            self.is_in_string = self.is_escaped || byte != b'"';
            self.is_escaped = !self.is_escaped && byte == b'\\';
            return Ok(Step::Replace(byte));
        }
        let step = match (self.depth, self.previous, byte) {
            (.., b' ' | b'\t' | b'\n' | b'\r') => {
                self.has_gap = true;
                return Ok(Step::Skip);
            }
            (0, 0, b'[') | (1, b'[', b']') => Step::Skip,
            (0, ..) => return Err("is followed by more text"),
            (1, _, b'}') => return Err("has a `}` that closes no object"),
            (1, b'[' | b',', b',' | b']') => return Err("has a comma without an element"),
            (1, _, b',' | b']') => Step::Replace(b'\n'),
            _ if self.has_gap && !is_punctuation(self.previous) && !is_punctuation(byte) => {
                self.has_gap = false;
                return Ok(Step::InsertSpace);
            }
            _ => Step::Replace(byte),
        };
        match byte {
            b'[' | b'{' => self.depth += 1,
            b']' | b'}' => self.depth -= 1,
            _ => self.is_in_string = byte == b'"',
        }
        (self.previous, self.has_gap) = (byte, false);
        Ok(step)
    }
}
