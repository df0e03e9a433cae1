//! Writes canonical DynamoDB JSON: equal values give equal bytes.

use super::attribute::{Item, Value};
use super::number::Number;
use crate::base::input::excerpt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

fn needs_escapes(text: &[u8]) -> bool {
    // Without an early exit, the compiler vectorizes a chunk.
    let is_special = |byte: u8| u8::from((byte < b' ') | (byte == b'"') | (byte == b'\\'));
    let has_special = |chunk: &[u8; 32]| chunk.iter().fold(0, |any, it| any | is_special(*it)) != 0;
    let ((chunks, rest), mut last) = (text.as_chunks(), [b' '; 32]);
    last[..rest.len()].copy_from_slice(rest);
    has_special(&last) || chunks.iter().any(has_special)
}

/// Appends `text` as a JSON string.
fn write_string(out: &mut Vec<u8>, text: &str) {
    if needs_escapes(text.as_bytes()) {
        return serde_json::to_writer(out, text).expect("writing into memory cannot fail");
    }
    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

fn write_number(out: &mut Vec<u8>, number: &Number) {
    out.push(b'"');
    number.write(out);
    out.push(b'"');
}

fn write_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4 + 2, b'"');
    STANDARD.encode_slice(bytes, &mut out[start + 1..]).expect("the buffer has room");
}

fn write_list<T>(out: &mut Vec<u8>, elements: &[T], write: fn(&mut Vec<u8>, &T)) {
    out.push(b'[');
    for (at, element) in elements.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        write(out, element);
    }
    out.push(b']');
}

impl Value {
    pub(crate) fn write_json(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(b"{\"");
        out.extend_from_slice(self.type_name().as_bytes());
        out.extend_from_slice(b"\":");
        match self {
            Value::S(text) => write_string(out, text),
            Value::N(number) => write_number(out, number),
            Value::B(bytes) => write_binary(out, bytes),
            Value::Bool(true) | Value::Null => out.extend_from_slice(b"true"),
            Value::Bool(false) => out.extend_from_slice(b"false"),
            Value::Ss(set) => write_list(out, set, |out, it| write_string(out, it)),
            Value::Ns(set) => write_list(out, set, write_number),
            Value::Bs(set) => write_list(out, set, |out, it| write_binary(out, it)),
            Value::L(list) => write_list(out, list, |out, it| it.write_json(out)),
            Value::M(map) => map.write_json(out),
        }
        out.push(b'}');
    }

    /// Returns the start of a string, number or binary for an error message. It elides other types.
    pub(crate) fn quote(&self) -> String {
        match self {
            Value::S(text) => excerpt(&text),
            Value::N(number) => number.to_string(),
            Value::B(bytes) => excerpt(&STANDARD.encode(bytes)),
            _ => "...".into(),
        }
    }
}

impl Item {
    pub(crate) fn write_json(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        for (at, (name, value)) in self.iter().enumerate() {
            if at > 0 {
                out.push(b',');
            }
            write_string(out, name);
            out.push(b':');
            value.write_json(out);
        }
        out.push(b'}');
    }
}
