//! Converts keys and values to and from text. Bytes other than printable ASCII are escaped as \xNN.

use std::fmt::Write;

/// A key parsed from the command line. clap would treat a plain `Vec<u8>` as a list of values.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Key(pub(crate) Vec<u8>);

/// Escapes `bytes` as printable ASCII. [`parse`] is the inverse.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for &byte in bytes {
        match byte {
            b'\\' => text.push_str("\\\\"),
            b' '..=b'~' => text.push(char::from(byte)),
            // Writing to a string cannot fail.
            _ => drop(write!(text, "\\x{byte:02x}")),
        }
    }
    text
}

/// Like [`escape`], but truncates input longer than 32 bytes and appends an ellipsis.
pub(crate) fn escape_short(bytes: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 32;
    match bytes.get(..SHOWN_BYTES_MAX) {
        Some(shown) if bytes.len() > SHOWN_BYTES_MAX => format!("{}...", escape(shown)),
        _ => escape(bytes),
    }
}

/// Formats `bytes` as lowercase hexadecimal.
pub(crate) fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Parses a command-line argument into a key, decoding its escape sequences.
pub(crate) fn parse(text: &str) -> Result<Key, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }
        let (escaped, escape_length) = match tail {
            [b'\\', ..] => (Some(b'\\'), 1),
            [b'n', ..] => (Some(b'\n'), 1),
            [b't', ..] => (Some(b'\t'), 1),
            [b'r', ..] => (Some(b'\r'), 1),
            [b'x', digits @ ..] => (digits.get(..2).and_then(parse_hex_byte), 3),
            _ => (None, 0),
        };
        let invalid = || {
            let offset = text.len() - tail.len() - 1;
            format!(
                "invalid escape sequence at byte {offset}; expected \\xNN, \\n, \\r, \\t or \\\\"
            )
        };
        bytes.push(escaped.ok_or_else(invalid)?);
        rest = &tail[escape_length..];
    }
    Ok(Key(bytes))
}

fn parse_hex_byte(digits: &[u8]) -> Option<u8> {
    // Check the digits explicitly, because `from_str_radix` also accepts a sign.
    let text = std::str::from_utf8(digits).ok()?;
    let is_hexadecimal = digits.iter().all(u8::is_ascii_hexdigit);
    u8::from_str_radix(text, 16).ok().filter(|_| is_hexadecimal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_keys_round_trip_and_invalid_escapes_are_rejected() {
        let all_bytes: Vec<u8> = (0..=255).collect();
        assert_eq!(parse(&escape(&all_bytes)), Ok(Key(all_bytes)));
        assert_eq!(escape(b"a\\b\0\xff"), "a\\\\b\\x00\\xff");
        assert_eq!(parse("caf\u{e9}\\n"), Ok(Key("caf\u{e9}\n".into())));
        for invalid in ["\\", "\\x", "\\x4", "\\x+4", "\\q"] {
            assert!(parse(invalid).is_err_and(|message| message.contains("byte 0")), "{invalid}");
        }
    }
}
