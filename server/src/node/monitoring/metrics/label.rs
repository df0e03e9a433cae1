//! The escaping of label values.

use crate::base::text::is_unprintable;

/// Escapes a label value, which `prometheus-client` writes verbatim.
///
/// The format has escapes for backslash, quote and newline. Other unprintable characters become the
/// text `\xNN`, and so does a backslash before an `x`: two names must never share a series.
pub(super) fn label_value(text: &str) -> String {
    let mut value = String::with_capacity(text.len());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' if characters.peek() == Some(&'x') => value += r"\\x5c",
            '\\' => value += r"\\",
            '"' => value += r#"\""#,
            '\n' => value += r"\n",
            _ if is_unprintable(character) => {
                for byte in character.encode_utf8(&mut [0; 4]).bytes() {
                    value += &format!(r"\\x{byte:02x}");
                }
            }
            _ => value.push(character),
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped_and_stay_distinct() {
        assert_eq!(label_value("a\"b\\c\nd é"), r#"a\"b\\c\nd é"#);
        assert_eq!(label_value("\x1b"), r"\\x1b");
        assert_eq!(label_value(r"\x1b"), r"\\x5cx1b");
    }
}
