//! The fields of a row, which are the same in both formats, and their validation.

use super::{InputError, InputOptions, Result, excerpt};
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::interchange::escape::{from_base64, is_digits, is_rounded_number, unescape};
use bytes::Bytes;
use chrono::{DateTime, FixedOffset};

/// A smaller expiry time, before March 1973, is more likely in seconds than in milliseconds.
const EXPIRES_MS_MIN: u64 = 100_000_000_000;

/// The meaning of a column or JSON member.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Field {
    Key,
    Sort,
    Value,
    KeyBase64,
    SortBase64,
    ValueBase64,
    Expires,
    Ttl,
    Sibling,
    Escaped,
}

/// The default name of each field, in the order of [`Field`].
const NAMES: [(Field, &str); 10] = [
    (Field::Key, "key"),
    (Field::Sort, "sort"),
    (Field::Value, "value"),
    (Field::KeyBase64, "key_base64"),
    (Field::SortBase64, "sort_base64"),
    (Field::ValueBase64, "value_base64"),
    (Field::Expires, "expires"),
    (Field::Ttl, "ttl"),
    (Field::Sibling, "sibling"),
    (Field::Escaped, "escaped"),
];

impl Field {
    /// Returns the field with this name, ignoring letter case and surrounding spaces.
    pub(super) fn find(name: &str, options: &InputOptions) -> Option<Field> {
        let name = name.trim().to_lowercase();
        // A name that a flag selects takes precedence over a default name.
        let mut fields = NAMES.into_iter().filter(|(field, default)| match field.flag(options) {
            Some(chosen) => chosen.trim().to_lowercase() == name,
            None => *default == name,
        });
        let first = fields.clone().find(|(field, _)| field.flag(options).is_some());
        first.or_else(|| fields.next()).map(|(field, _)| field)
    }

    /// Returns the name of the field in this input.
    pub(super) fn name(self, options: &InputOptions) -> &str {
        self.flag(options).unwrap_or(NAMES[self as usize].1)
    }

    fn flag(self, options: &InputOptions) -> Option<&str> {
        match self {
            Field::Key => options.key_column.as_deref(),
            Field::Sort => options.sort_column.as_deref(),
            Field::Value => options.value_column.as_deref(),
            _ => None,
        }
    }

    /// Returns true for the fields that hold a key or value, whose every byte counts.
    pub(super) fn is_data(self) -> bool {
        !matches!(self, Field::Expires | Field::Ttl | Field::Sibling | Field::Escaped)
    }
}

/// Returns the message for an unknown column or member.
pub(super) fn unknown_field(noun: &str, name: &str) -> String {
    format!(
        "unknown {noun} {}; rename it to key, sort, value, ttl or expires, select it with \
         --key-column, --sort-column or --value-column, or pass --ignore-unknown. To store each \
         row as a JSON object, pass --table and name its key with --key-column",
        excerpt(name)
    )
}

/// A value with its expiry. At most one of the times is not 0.
#[derive(Debug, serde::Deserialize, serde::Serialize)]
pub(crate) struct Value {
    pub(crate) bytes: Bytes,
    pub(crate) ttl_ms: u64,
    pub(crate) expires_ms: u64,
}

/// A valid row.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) key: Bytes,
    pub(super) sort: Bytes,
    pub(super) value: Value,
    pub(super) is_sibling: bool,
    pub(super) first_line: u64,
    pub(super) last_line: u64,
}

/// The text of the fields that a row has.
pub(super) struct Fields<'a> {
    texts: [Option<String>; NAMES.len()],
    options: &'a InputOptions,
    first_line: u64,
}

impl<'a> Fields<'a> {
    pub(super) fn new(options: &'a InputOptions, first_line: u64) -> Fields<'a> {
        Fields { texts: Default::default(), options, first_line }
    }

    /// Sets a field. Returns false if it was already set.
    pub(super) fn insert(&mut self, field: Field, text: String) -> bool {
        self.texts[field as usize].replace(text).is_none()
    }

    /// Fails if a spreadsheet may have rounded a key or value.
    pub(super) fn check_not_rounded(&self) -> Result<()> {
        let mut fields = [Field::Key, Field::Sort, Field::Value].into_iter();
        fields.find(|field| is_rounded_number(self.trimmed(*field))).map_or(Ok(()), |field| {
            Err(self.invalid(
                field,
                "looks like a number that a spreadsheet has rounded; restore its digits and format \
                 the column as text, or pass --allow-scientific to import it as it is",
            ))
        })
    }

    pub(super) fn into_row(mut self, last_line: u64) -> Result<Row> {
        let is_escaped = self.flag(Field::Escaped)?;
        let key = self.take_bytes(Field::Key, Field::KeyBase64, is_escaped)?;
        let key = key.ok_or_else(|| self.missing(Field::Key, "--key-column"))?;
        let value = self.take_bytes(Field::Value, Field::ValueBase64, is_escaped)?;
        let bytes = value.ok_or_else(|| self.missing(Field::Value, "--value-column"))?;
        let sort = match self.take_bytes(Field::Sort, Field::SortBase64, is_escaped)? {
            None if self.options.sort_column.is_some() => {
                return Err(self.missing(Field::Sort, "--sort-column"));
            }
            sort => sort.unwrap_or_default(),
        };
        let (ttl_ms, expires_ms) = (self.ttl_ms()?, self.expires_ms(is_escaped)?);
        let problem = if key.is_empty() {
            "the key is empty; give the row a key, or remove it".to_owned()
        } else if key.len() + sort.len() > KEY_BYTES_MAX {
            let (key, limit_kib) = (excerpt(&key), KEY_BYTES_MAX >> 10);
            format!("the key {key} and its sort key exceed {limit_kib} KiB together; shorten them")
        } else if bytes.len() > VALUE_BYTES_MAX {
            let (key, limit_mib) = (excerpt(&key), VALUE_BYTES_MAX >> 20);
            format!("the value of {key} exceeds {limit_mib} MiB; split it across several entries")
        } else if ttl_ms > 0 && expires_ms > 0 {
            "the row has both `ttl` and `expires`; remove one".to_owned()
        } else {
            let (is_sibling, first_line) = (self.flag(Field::Sibling)?, self.first_line);
            let value = Value { bytes, ttl_ms, expires_ms };
            return Ok(Row { key, sort, value, is_sibling, first_line, last_line });
        };
        Err(InputError::new(self.first_line, problem))
    }

    fn trimmed(&self, field: Field) -> &str {
        self.texts[field as usize].as_deref().unwrap_or_default().trim()
    }

    fn invalid(&self, field: Field, problem: &str) -> InputError {
        let (name, text) = (field.name(self.options), excerpt(self.trimmed(field)));
        InputError::new(self.first_line, format!("{name} {text} {problem}"))
    }

    fn missing(&self, field: Field, flag: &str) -> InputError {
        let name = field.name(self.options);
        let message = format!("the row has no `{name}`; add it, or select another with {flag}");
        InputError::new(self.first_line, message)
    }

    /// Decodes a key or value from its text field or its Base64 field.
    fn take_bytes(
        &mut self,
        text: Field,
        base64: Field,
        is_escaped: bool,
    ) -> Result<Option<Bytes>> {
        let bytes = match (self.texts[text as usize].take(), self.trimmed(base64)) {
            (None, _) if self.texts[base64 as usize].is_none() => return Ok(None),
            (Some(cell), "") if is_escaped => {
                let (name, start) = (text.name(self.options), excerpt(&cell));
                unescape(cell).map_err(|problem| {
                    InputError::new(self.first_line, format!("{name} {start} {problem}"))
                })?
            }
            (Some(cell), "") => cell.into_bytes(),
            (Some(cell), _) if !cell.is_empty() => {
                let problem = format!("conflicts with `{}`; remove one", text.name(self.options));
                return Err(self.invalid(base64, &problem));
            }
            (_, data) => from_base64(data).map_err(|problem| self.invalid(base64, &problem))?,
        };
        Ok(Some(bytes.into()))
    }

    /// Returns the value of a field that is yes or no.
    pub(super) fn flag(&self, field: Field) -> Result<bool> {
        match self.trimmed(field).to_lowercase().as_str() {
            "yes" | "true" => Ok(true),
            "" | "no" | "false" => Ok(false),
            _ => Err(self.invalid(field, "is not valid; write yes or no, or leave it empty")),
        }
    }

    fn ttl_ms(&self) -> Result<u64> {
        let text = self.trimmed(Field::Ttl);
        // Other fractions are ambiguous: 1.000 is a thousand in many countries.
        let seconds = text.strip_suffix(".0").unwrap_or(text).parse::<u64>().ok();
        match seconds.and_then(|seconds| seconds.checked_mul(1000)) {
            _ if text.is_empty() => Ok(0),
            Some(ttl_ms @ 1..) => Ok(ttl_ms),
            _ => Err(self.invalid(
                Field::Ttl,
                "is not a whole number of seconds above 0; write all digits without separators, \
                 such as 86400, or leave it empty for a value that does not expire",
            )),
        }
    }

    fn expires_ms(&self, is_escaped: bool) -> Result<u64> {
        let text = self.trimmed(Field::Expires);
        let text = text.strip_prefix('\'').filter(|_| is_escaped).unwrap_or(text);
        if text.is_empty() {
            return Ok(0);
        }
        let problem = if is_digits(text) {
            match text.parse() {
                Ok(expires_ms @ EXPIRES_MS_MIN..) => return Ok(expires_ms),
                _ => "is out of range for milliseconds since 1970",
            }
        } else if is_rounded_number(text) {
            "is a number that a spreadsheet has rounded"
        } else {
            // The parser reads a year such as 30 literally, so the row would count as expired.
            let has_full_year = text.get(..4).is_some_and(is_digits);
            match text.parse::<DateTime<FixedOffset>>() {
                Ok(time) if has_full_year => return Ok(time.timestamp_millis().max(1) as u64),
                _ => "is not an RFC 3339 time with a time zone",
            }
        };
        let remedy = "write a time such as 2030-01-31T12:00:00Z, or leave it empty for a value \
            that does not expire";
        Err(self.invalid(Field::Expires, &format!("{problem}; {remedy}")))
    }
}
