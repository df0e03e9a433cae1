//! Parsing of the TOML files that operators edit: the configuration and the tokens.

use crate::base::error::{Error, Result};
use serde::de::DeserializeOwned;
use std::char::REPLACEMENT_CHARACTER;
use std::path::Path;

/// Parses `bytes`, the contents of the file at `path`.
///
/// The file is UTF-8, or UTF-16 with a byte order mark as PowerShell writes it. Bytes of another
/// encoding are accepted in comments only. Errors fit on one line and give the line number.
pub fn parse<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T> {
    parse_keys(path, bytes, &[], |_| true)
}

/// Like [`parse`], but errors quote nothing from the file.
pub(crate) fn parse_secret<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T> {
    parse(path, bytes).map_err(|mut error| {
        // serde quotes the input as in `invalid type: string "x", expected a sequence`.
        if let Error::Setting { detail, .. } = &mut error
            && let Some((found, expected)) = detail.rsplit_once(", expected ")
            && let Some((problem, _input)) = found.split_once(['`', '"'])
        {
            *detail = format!("{}, expected {expected}", problem.trim_end());
        }
        error
    })
}

/// Like [`parse`], but skips the top-level `keys`.
pub fn parse_except<T: DeserializeOwned>(path: &Path, bytes: &[u8], keys: &[&str]) -> Result<T> {
    parse_keys(path, bytes, keys, |key| !keys.contains(&key))
}

/// Like [`parse`], but skips everything except the top-level `keys`.
pub fn parse_only<T: DeserializeOwned>(path: &Path, bytes: &[u8], keys: &[&str]) -> Result<T> {
    parse_keys(path, bytes, &[], |key| keys.contains(&key))
}

/// Parses the wanted keys. The error for an unknown key also lists `other_keys` as valid.
fn parse_keys<T: DeserializeOwned>(
    path: &Path,
    bytes: &[u8],
    other_keys: &[&str],
    is_wanted: impl Fn(&str) -> bool,
) -> Result<T> {
    let text = decode(bytes);
    let error_at = |offset: usize, message: &str| {
        let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        Error::setting(format!("{}, line {line}", path.display()), message)
    };
    if let Some(offset) = undecodable_offset(&text) {
        return Err(error_at(offset, "the text is not valid UTF-8; save the file as UTF-8"));
    }
    let parsed = toml::de::DeTable::parse(&text).and_then(|mut table| {
        let entries = std::mem::take(table.get_mut()).into_iter();
        *table.get_mut() = entries.filter(|(key, _)| is_wanted(key.get_ref())).collect();
        T::deserialize(toml::de::Deserializer::from(table))
    });
    parsed.map_err(|error| match error.span() {
        Some(span) if error.message().starts_with("unknown field") => {
            let others: String = other_keys.iter().map(|key| format!(", `{key}`")).collect();
            error_at(span.start, &format!("{}{others}", error.message()))
        }
        Some(span) => error_at(span.start, error.message()),
        None => Error::setting(path.display().to_string(), error.message()),
    })
}

/// Decodes a text file, with replacement characters for invalid sequences.
fn decode(bytes: &[u8]) -> String {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        String::from_utf16_lossy(&units)
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    // Concatenating files leaves a byte order mark at the start of each part.
    text.split_inclusive('\n').map(|line| line.trim_start_matches('\u{feff}')).collect()
}

/// Returns the offset of the first replacement character outside of a comment.
fn undecodable_offset(text: &str) -> Option<usize> {
    let original = text.parse::<toml::Table>().ok()?;
    // A character is in a comment if the document means the same without it.
    text.match_indices(REPLACEMENT_CHARACTER).find_map(|(offset, matched)| {
        let text_without_character = [&text[..offset], &text[offset + matched.len()..]].concat();
        (text_without_character.parse::<toml::Table>().ok().as_ref() != Some(&original))
            .then_some(offset)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(bytes: &[u8]) -> Result<toml::Table> {
        parse(Path::new("node.toml"), bytes)
    }

    #[test]
    fn windows_encodings_are_read() {
        let text = "\u{feff}# Zürich\r\nrack = 'é1'\r\n\u{feff}weight = 1\r\n";
        let little_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), &little_endian, &big_endian] {
            assert_eq!(table(bytes).unwrap()["rack"].as_str(), Some("é1"));
        }
    }

    #[test]
    fn latin1_is_accepted_in_comments_and_rejected_in_values() {
        assert!(table(b"# Z\xfcrich\nrack = 'a'").is_ok());
        let error = table(b"# Z\xfcrich\ndata = '/srv/z\xfcrich'").unwrap_err().to_string();
        assert!(error.starts_with("node.toml, line 2: ") && error.contains("UTF-8"), "{error}");
    }

    #[test]
    fn syntax_errors_name_the_line() {
        let error = table(b"a = 1\n\nb = oops\n").unwrap_err().to_string();
        assert!(error.starts_with("node.toml, line 3: ") && !error.contains('\n'), "{error}");
    }
}
