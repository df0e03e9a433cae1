//! Escaping of user-supplied text for terminals and logs.
//!
//! Commands escape every entry that they print, and the release build does not optimize this crate.
//! Each function here is therefore generic or inline, so that the caller's crate compiles it.

use std::fmt::{self, Write};

/// Displays bytes on one line without control characters.
///
/// Printable UTF-8 is unchanged. A backslash is doubled, and everything else becomes `\n`, `\r`,
/// `\t` or `\xNN` per byte, so different inputs never look the same.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<'a>(pub &'a [u8]);

/// Returns `text` in a form that is safe to print. See [`Escaped`].
pub fn escape<T: AsRef<[u8]> + ?Sized>(text: &T) -> Escaped<'_> {
    Escaped(text.as_ref())
}

/// Returns true for characters that control a terminal, break a line or reorder text.
#[inline]
pub fn is_unprintable(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

impl fmt::Display for Escaped<'_> {
    #[inline]
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hex = |out: &mut fmt::Formatter<'_>, bytes: &[u8]| {
            bytes.iter().try_for_each(|byte| write!(out, "\\x{byte:02x}"))
        };
        for chunk in self.0.utf8_chunks() {
            for character in chunk.valid().chars() {
                match character {
                    '\\' => out.write_str("\\\\")?,
                    '\n' => out.write_str("\\n")?,
                    '\r' => out.write_str("\\r")?,
                    '\t' => out.write_str("\\t")?,
                    _ if is_unprintable(character) => {
                        hex(out, character.encode_utf8(&mut [0; 4]).as_bytes())?;
                    }
                    _ => out.write_char(character)?,
                }
            }
            hex(out, chunk.invalid())?;
        }
        Ok(())
    }
}

/// Escapes unprintable characters like [`escape`], but leaves backslashes alone.
///
/// This is for whole messages, parts of which may be quoted and escaped already.
#[inline]
pub fn escape_message(message: &str) -> String {
    replace_unprintable(message, |character| escape(character.encode_utf8(&mut [0; 4])).to_string())
}

/// Rewrites the unprintable characters of compact JSON as `\uNNNN`, which keeps its meaning.
///
/// JSON encoders only escape characters below U+0020.
#[inline]
pub fn escape_json(json: &str) -> String {
    replace_unprintable(json, |character| format!("\\u{:04x}", u32::from(character)))
}

fn replace_unprintable(text: &str, replacement: impl Fn(char) -> String) -> String {
    // Without an early exit, this test of large values is vectorized.
    if text.bytes().fold(true, |is_plain, byte| is_plain & matches!(byte, b' '..=b'~')) {
        return text.to_owned();
    }
    let mut replaced = String::with_capacity(text.len());
    for character in text.chars() {
        match is_unprintable(character) {
            true => replaced.push_str(&replacement(character)),
            false => replaced.push(character),
        }
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_not_escaped_twice() {
        let name = "a\nb";
        assert_eq!(escape_message(&format!("{name:?} {name}\x1b")), r#""a\nb" a\nb\x1b"#);
    }

    #[test]
    fn escaped_json_keeps_its_meaning() {
        let value = serde_json::json!({"name": "\n\x7f\u{9b}\u{202e}é\\"});
        let escaped = escape_json(&value.to_string());
        assert!(!escaped.contains(is_unprintable), "{escaped}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
    }

    #[test]
    fn control_characters_and_invalid_utf8_are_escaped() {
        assert_eq!(escape("oak é \"x\"").to_string(), "oak é \"x\"");
        assert_eq!(escape(b"a\n\x1b[2J\\\xff").to_string(), r"a\n\x1b[2J\\\xff");
        assert_eq!(escape("\u{202e}").to_string(), r"\xe2\x80\xae");
    }
}
