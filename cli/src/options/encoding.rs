//! The encoding of keys and values in arguments and output: text, escaped text or hexadecimal.

use crate::base::exit::{Exit, Result};
use crate::base::text::{escape, escape_key};
use bytes::Bytes;
use clap::Args;

/// The options that select hexadecimal, named as in RocksDB's `ldb`.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct HexOptions {
    /// Read and print partition keys and sort keys in hexadecimal
    #[arg(long)]
    key_hex: bool,
    /// Read and print values in hexadecimal, including values on standard input
    #[arg(long)]
    value_hex: bool,
    /// Same as --key-hex --value-hex
    #[arg(long)]
    hex: bool,
}

impl HexOptions {
    pub(crate) fn keys(self) -> Encoding {
        if self.hex || self.key_hex { Encoding::Hex } else { Encoding::Text }
    }

    pub(crate) fn values(self) -> Encoding {
        if self.hex || self.value_hex { Encoding::Hex } else { Encoding::Text }
    }
}

/// The representation of a key or value on the command line.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Encoding {
    Text,
    Hex,
}

/// Like [`hex::encode`], which is slow for large values because it appends characters.
fn to_hex(bytes: &[u8]) -> String {
    let mut digits = vec![0; 2 * bytes.len()];
    hex::encode_to_slice(bytes, &mut digits).expect("the length is exact");
    String::from_utf8(digits).expect("the digits are ASCII")
}

impl Encoding {
    /// Decodes the argument or input called `name`.
    pub(crate) fn decode(self, name: &str, input: Vec<u8>) -> Result<Bytes> {
        match self {
            Encoding::Text => Ok(input.into()),
            Encoding::Hex => from_hex(&String::from_utf8_lossy(&input))
                .map_err(|problem| Exit::Usage.with_message(format!("{name}: {problem}"))),
        }
    }

    /// Returns the bytes as printable text on one line.
    pub(crate) fn display(self, bytes: &[u8]) -> String {
        match self {
            Encoding::Text => escape(bytes).to_string(),
            Encoding::Hex => to_hex(bytes),
        }
    }

    /// Returns KEY or KEY/SORT as printable text. Different entries never look the same.
    pub(crate) fn display_key(self, key: &[u8], sort: &[u8]) -> String {
        match self {
            Encoding::Text => escape_key(key, sort),
            Encoding::Hex => escape_key(hex::encode(key).as_bytes(), hex::encode(sort).as_bytes()),
        }
    }

    /// Returns the bytes without escapes, for a program to read.
    pub(crate) fn raw(self, bytes: &Bytes) -> Bytes {
        match self {
            Encoding::Text => bytes.clone(),
            Encoding::Hex => to_hex(bytes).into(),
        }
    }

    /// Returns a JSON member: `name` with text, or `{name}_hex` for hexadecimal and invalid UTF-8.
    pub(crate) fn json_field(self, name: &str, bytes: &[u8]) -> (String, serde_json::Value) {
        match (self, std::str::from_utf8(bytes)) {
            (Encoding::Text, Ok(text)) => (name.to_owned(), text.into()),
            _ => (format!("{name}_hex"), to_hex(bytes).into()),
        }
    }
}

/// Decodes hexadecimal digits. An `0x` prefix and whitespace, as in `xxd -p` output, are ignored.
pub(crate) fn from_hex(text: &str) -> std::result::Result<Bytes, String> {
    let digits: String = text.split_ascii_whitespace().collect();
    let unprefixed = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X"));
    let bytes = hex::decode(unprefixed.unwrap_or(&digits));
    bytes.map(Bytes::from).map_err(|error| format!("expected 2 hex digits per byte ({error})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_uses_hex_for_invalid_utf8() {
        let member = |bytes: &[u8]| Encoding::Text.json_field("value", bytes);
        assert_eq!(member(b"Eibe"), ("value".to_owned(), "Eibe".into()));
        assert_eq!(member(b"\xff\x00"), ("value_hex".to_owned(), "ff00".into()));
    }

    #[test]
    fn hex_accepts_common_forms_and_nothing_else() {
        for text in ["00ff", "0x00FF", "00 ff\r\n"] {
            assert_eq!(from_hex(text).unwrap(), b"\x00\xff"[..]);
        }
        for text in ["0", "+f", "zz", "é"] {
            assert!(from_hex(text).is_err(), "{text}");
        }
    }
}
