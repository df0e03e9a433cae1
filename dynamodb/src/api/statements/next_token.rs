//! `NextToken`: where a SELECT continues. It is not signed, since a client that may read the table
//! may start anywhere.

use super::request::Request;
use crate::base::codec;
use crate::base::error::{Error, Result};
use crate::model::key::KeyType;
use crate::value::{Item, Number, Value};
use base64::prelude::{BASE64_STANDARD, Engine};
use xxhash_rust::xxh3::xxh3_64;

/// A key has at most 15 KiB of unescaped values, which leaves over 8 KiB for its 10 names.
pub(super) const TOKEN_LENGTH_MAX: usize = 32768;

pub(super) struct Position {
    /// Which range of a query was being read, or 0 for a scan.
    pub(super) range: usize,
    pub(super) last_key: Item,
}

/// The fingerprint, the range, and the name, type and bytes of each key attribute. Unlike an item,
/// this is not recursive, so a client cannot make decoding exhaust the stack.
type Fields = (u64, usize, Vec<(String, KeyType, Vec<u8>)>);

pub(super) fn invalid() -> Error {
    Error::validation("Invalid NextToken")
}

fn fingerprint(request: &Request<'_>) -> Result<u64> {
    Ok(xxh3_64(&codec::encode(&(&request.text, request.parameters()?))))
}

impl Position {
    pub(super) fn encode(self, request: &Request<'_>) -> Result<String> {
        let attributes = self.last_key.into_iter().map(|(name, value)| match value {
            Value::S(text) => Ok((name, KeyType::S, text.into_bytes())),
            Value::N(number) => Ok((name, KeyType::N, number.to_string().into_bytes())),
            Value::B(bytes) => Ok((name, KeyType::B, bytes)),
            _ => Err(Error::malformed_record()),
        });
        let fields: Fields =
            (fingerprint(request)?, self.range, attributes.collect::<Result<_>>()?);
        Ok(BASE64_STANDARD.encode(codec::encode(&fields)))
    }

    /// Fails unless `token` was returned for the same statement and parameters.
    pub(super) fn decode(token: &str, request: &Request<'_>) -> Result<Position> {
        let bytes = BASE64_STANDARD.decode(token).map_err(|_| invalid())?;
        let (hash, range, attributes): Fields = codec::decode(&bytes).map_err(|_| invalid())?;
        if hash != fingerprint(request)? {
            return Err(Error::validation("NextToken does not match request"));
        }
        let attributes = attributes.into_iter().map(|(name, kind, bytes)| {
            let value = match kind {
                KeyType::S => Value::S(String::from_utf8(bytes).ok()?),
                KeyType::N => Value::N(Number::parse(str::from_utf8(&bytes).ok()?).ok()?),
                KeyType::B => Value::B(bytes),
            };
            Some((name, value))
        });
        Ok(Position { range, last_key: attributes.collect::<Option<_>>().ok_or_else(invalid)? })
    }
}
