//! Generates JSON documents that resemble each other more than they repeat themselves.

use std::fmt::Write;
use treering_random::Random;

const WORDS: &str = "account address amount archive balance billing branch campaign carrier \
    category channel checkout comment company contract country coupon currency customer delivery \
    device discount district employee external feature gateway history identity internal invoice \
    language latest location manager merchant message network order origin package partner \
    payment policy primary priority product profile project quantity receipt referral region \
    request revision schedule segment service session shipping status supplier tracking warehouse";

/// The field names and value types of one type of document.
pub(crate) struct Schema {
    words: Vec<String>,
    seed: u64,
}

impl Schema {
    pub(crate) fn new(seed: u64) -> Schema {
        Schema { words: WORDS.split(' ').map(str::to_owned).collect(), seed }
    }

    /// Like `new`, with words that no other schema has.
    pub(crate) fn unrelated(seed: u64) -> Schema {
        let mut random = Random::scrambled(seed);
        let word = |_| (0..9).map(|_| char::from(b'a' + random.below(26) as u8)).collect();
        Schema { words: (0..64).map(word).collect(), seed }
    }

    /// Returns document `number`, with as many fields as make it at least `bytes` long: about 30
    /// for 1,000 bytes.
    pub(crate) fn document(&self, number: u64, bytes: usize) -> Vec<u8> {
        let (mut schema, mut random) = (Random::scrambled(!self.seed), Random::scrambled(number));
        let word =
            |random: &mut Random| &self.words[random.below(self.words.len() as u64) as usize];
        let mut text = format!("{{\"id\":{number}");
        while text.len() < bytes {
            let (first, second) = (word(&mut schema), word(&mut schema));
            let (kind, choices) = (schema.below(8), &self.words[schema.below(60) as usize..][..4]);
            let random = random.next_u64();
            let (small, word) = (random % 28 + 1, &choices[(random >> 32) as usize % 4]);
            let _infallible = write!(text, ",\"{first}_{second}\":").and_then(|()| match kind {
                0 => write!(text, "{}", random % 100_000),
                1 => write!(text, "{}.{small:02}", random % 1000),
                2 => write!(text, "{}", random % 2 == 0),
                3 => write!(text, "\"{:012x}\"", random >> 16),
                4 => write!(text, "\"2025-03-{small:02}T{:02}:{:02}Z\"", random % 23, random % 59),
                5 => write!(text, "\"{word}{}@example.com\"", random % 1000),
                _ => write!(text, "\"{word}\""),
            });
        }
        (text + "}").into_bytes()
    }
}
