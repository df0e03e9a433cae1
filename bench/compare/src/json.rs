//! Generates JSON documents with the same field names and random values.
//!
//! Unlike the values of `db_bench`, they resemble each other and hardly repeat themselves. Each
//! document is the previous one with all values replaced, which costs one 8-byte copy per field.

use treering_random::Random;

const WORDS: [&str; 16] = [
    "accounts", "approved", "category", "checkout", "contract", "currency", "customer", "delivery",
    "discount", "external", "location", "merchant", "priority", "quantity", "shipping", "supplier",
];
const SUFFIXES: [&str; 4] = ["count", "hash", "state", "date"];
/// Each type of field draws from 2 to the power of this many values.
const CHOICE_BITS: u32 = 10;
const FIELD_COUNT_MAX: usize = 30;
const FIELD_VALUE_BYTES: usize = 8;

#[derive(Debug)]
pub(crate) struct Documents {
    document: Vec<u8>,
    /// The offset of each field's value, and its type.
    fields: Vec<(usize, usize)>,
    /// The values of all types.
    choices: Vec<[u8; FIELD_VALUE_BYTES]>,
    random: Random,
}

impl Documents {
    /// Creates a generator of documents that are padded to `bytes`. All fields fit in 1,000.
    pub(crate) fn new(bytes: usize) -> Documents {
        let mut random = Random::scrambled(302);
        let choices = (0..SUFFIXES.len() << CHOICE_BITS).map(|index| {
            let text = match index >> CHOICE_BITS {
                0 => format!("{:8}", random.below(1_000_000)),
                1 => format!("{:08x}", random.next_u64() as u32),
                2 => (*random.pick(&WORDS[..4])).to_owned(),
                _ => format!("25-{:02}-{:02}", 1 + random.below(12), 1 + random.below(28)),
            };
            std::array::from_fn(|position| text.as_bytes()[position])
        });
        let choices = choices.collect();
        let (mut document, mut fields) = (b"{".to_vec(), Vec::new());
        for number in 0..FIELD_COUNT_MAX {
            let (word, kind) = (WORDS[number % WORDS.len()], number % SUFFIXES.len());
            let (prefix, quote) = (random.pick(&WORDS), if kind == 0 { "" } else { "\"" });
            let name = format!("\"{}_{word}_{}\":{quote}", &prefix[..4], SUFFIXES[kind]);
            if document.len() + name.len() + FIELD_VALUE_BYTES + quote.len() >= bytes {
                break;
            }
            fields.push((document.len() + name.len(), kind));
            document.extend(format!("{name}{:FIELD_VALUE_BYTES$}{quote},", "").bytes());
        }
        document.pop();
        document.resize(bytes - 1, b' ');
        document.push(b'}');
        Documents { document, fields, choices, random }
    }

    #[inline]
    pub(crate) fn next(&mut self) -> &[u8] {
        let mut state = self.random.next_u64() | 1;
        for &(offset, kind) in &self.fields {
            state = state.wrapping_mul(0xd134_2543_de82_ef95);
            let choice =
                &self.choices[kind << CHOICE_BITS | (state >> (64 - CHOICE_BITS)) as usize];
            self.document[offset..offset + FIELD_VALUE_BYTES].copy_from_slice(choice);
        }
        &self.document
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Map, Value};
    use std::collections::HashSet;

    #[test]
    fn documents_are_distinct_json_objects_with_30_fields() {
        let (mut documents, mut seen) = (Documents::new(1000), HashSet::new());
        for _ in 0..1000 {
            let document = documents.next();
            let object: Map<String, Value> = serde_json::from_slice(document).unwrap();
            assert_eq!((document.len(), object.len()), (1000, 30));
            assert!(seen.insert(document.to_vec()));
        }
    }
}
