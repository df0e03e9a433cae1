//! `treering transaction`.

use super::json::{Json, Object, mistake};
use super::transact::commit;
use super::{INPUT_BYTES_MAX, KvOptions, read_input, ttl_to_ms};
use crate::base::exit::{CommandError, Result};
use crate::base::output;
use crate::base::text::escape;
use bytes::Bytes;
use serde_json::Value;
use std::collections::BTreeSet;
use std::ffi::OsString;
use treering_client::proto::condition::{Expected, Range};
use treering_client::proto::step::{self, Action};
use treering_client::proto::{Condition, Step};

/// Run conditions, reads and writes atomically in raft keyspaces
///
/// Standard input has one JSON object, such as {"if":[{"key":"a","at_least":3}],
/// "then":[{"key":"a","increment":"","by":-3}, {"key":"b","put":"","value":"x"}]}. Without the KEY
/// argument, each condition and step has a partition "key", and may have a "keyspace".
///
/// A condition may have a "sort" key. It has "exists" (true or false), "version", "value", or the
/// bounds "at_least" and "at_most" of a counter.
///
/// A step has "get", "put", "delete", "increment" or "touch", whose value is the sort key. A put or
/// increment may have a "ttl" in seconds. With "keep_ttl":true, a put keeps the expiry time of an
/// existing value. A touch only sets the "ttl", which may be "never".
///
/// The results of gets and increments are printed, after "KEYSPACE: " if the transaction spans
/// keyspaces. The exit code is 8 if a condition does not hold. Conflicts with other transactions
/// are retried for about 10 s, and then the exit code is 5.
#[derive(clap::Args, Debug)]
pub(crate) struct Transaction {
    #[command(flatten)]
    common: KvOptions,
    /// Partition key of all conditions and steps
    key: Option<OsString>,
    /// Session token for a transaction without writes at --level one, as for `get`
    #[arg(long, value_name = "VERSION")]
    min_version: Option<u64>,
}

fn invalid(error: CommandError) -> CommandError {
    error.exit.with_message(format!(
        "invalid transaction: {}; `treering transaction --help` shows the format",
        error.message
    ))
}

impl Transaction {
    pub(super) async fn run(self) -> Result<()> {
        let common = &self.common;
        let key = common.decode_key("key", self.key.clone().unwrap_or_default())?;
        let (conditions, steps) = self.parse(&read_input()?).map_err(invalid)?;
        let keyspace = |name: &str| {
            escape(if name.is_empty() { common.keyspace.as_str() } else { name }).to_string()
        };
        let names = conditions.iter().map(|it| keyspace(&it.keyspace));
        let names: BTreeSet<_> =
            names.chain(steps.iter().map(|it| keyspace(&it.keyspace))).collect();
        let min_version = self.min_version.unwrap_or(0);
        let response = commit(common, key.clone(), conditions, steps.clone(), min_version).await?;
        if common.target.json {
            return Ok(());
        }
        let lines = steps.iter().zip(&response.results).filter_map(|(step, result)| {
            let key = common.display_key(if key.is_empty() { &step.key } else { &key }, &step.sort);
            let key =
                if names.len() > 1 { format!("{}: {key}", keyspace(&step.keyspace)) } else { key };
            match (&result.value, &step.action) {
                (Some(_), Some(Action::Touch(_))) => None,
                (Some(it), _) => {
                    Some(format!("{key} = {}\n", common.encoding.values().display(&it.value)))
                }
                (None, Some(Action::Get(_) | Action::Touch(_))) => {
                    Some(format!("{key} has no value\n"))
                }
                (None, _) => None,
            }
        });
        output::print(lines.collect::<String>())
    }

    fn parse(&self, input: &[u8]) -> Result<(Vec<Condition>, Vec<Step>)> {
        if input.len() > INPUT_BYTES_MAX {
            return Err(mistake(format!("the input exceeds {} MiB", INPUT_BYTES_MAX >> 20)));
        }
        let input = input.strip_prefix("\u{feff}".as_bytes()).unwrap_or(input);
        let input: Json = serde_json::from_slice(input)
            .map_err(|error| mistake(format!("standard input is not valid JSON: {error}")))?;
        let mut input = input.into_object(&["if", "then"])?;
        Ok((
            decode_each(input.take_array("if")?, "condition", |it| self.decode_condition(it))?,
            decode_each(input.take_array("then")?, "step", |it| self.decode_step(it))?,
        ))
    }

    fn decode_condition(&self, input: Json) -> Result<Condition> {
        let tests = ["exists", "version", "value", "at_least", "at_most"];
        let mut input = input.into_object(&[&["key", "keyspace", "sort"], &tests[..]].concat())?;
        let (keyspace, key) = self.take_partition(&mut input)?;
        let sort = input.take_string("sort")?.unwrap_or_default();
        // The two bounds are the only tests that can be combined.
        let at_least = take_integer(&mut input, "at_least")?;
        let test = if at_least.is_some() { "at_least" } else { input.one_of(&tests)? };
        let expected = match test {
            "exists" => {
                input.take_scalar("exists", "true or false", Value::as_bool)?.map(Expected::Exists)
            }
            "version" => input
                .take_scalar("version", "an integer from 0 to 2^64 - 1", Value::as_u64)?
                .map(Expected::Version),
            "value" => self.take_value(&mut input)?.map(Expected::Value),
            _ => {
                let at_most = take_integer(&mut input, "at_most")?;
                if at_least.zip(at_most).is_some_and(|(min, max)| min > max) {
                    return Err(mistake(r#""at_least" exceeds "at_most""#));
                }
                Some(Expected::Range(Range { at_least, at_most }))
            }
        };
        if let Some(name) = input.remaining() {
            return Err(mistake(format!("only one of {name:?} and {test:?} is allowed")));
        }
        Ok(Condition {
            keyspace,
            key,
            sort: self.common.decode_key("sort", sort.into())?,
            expected,
        })
    }

    /// Decodes a step. The member that names its action holds the sort key.
    fn decode_step(&self, input: Json) -> Result<Step> {
        if matches!(&input, Json::Object(it) if it.has("sort")) {
            return Err(mistake(
                r#"a step has no "sort": its action names the sort key, as in {"get":"SORT"}"#,
            ));
        }
        let verbs = ["get", "put", "delete", "increment", "touch"];
        let others = ["key", "keyspace", "value", "by", "ttl", "keep_ttl"];
        let mut input = input.into_object(&[&verbs[..], &others].concat())?;
        let (keyspace, key) = self.take_partition(&mut input)?;
        let verb = input.one_of(&verbs)?;
        let sort = input.take_string(verb)?.unwrap_or_default();
        let action = match verb {
            "get" => Action::Get(step::Get {}),
            "delete" => Action::Delete(step::Delete {}),
            "put" => {
                let value = self.take_value(&mut input)?;
                let value = value.ok_or_else(|| mistake(r#""put" requires a "value""#))?;
                let put = step::Put { value, ttl_ms: take_ttl_ms(&mut input)? };
                match input.take_scalar("keep_ttl", "true or false", Value::as_bool)? {
                    Some(true) => Action::PutKeepingTtl(put),
                    _ => Action::Put(put),
                }
            }
            "touch" => {
                let convert =
                    |it: &Value| if it == "never" { Some(None) } else { it.as_f64().map(Some) };
                let seconds =
                    input.take_scalar("ttl", r#"a number of seconds or "never""#, convert)?;
                let seconds = seconds.ok_or_else(|| mistake(r#""touch" requires a "ttl""#))?;
                Action::Touch(step::Touch { ttl_ms: convert_ttl(seconds)? })
            }
            _ => {
                let delta = take_integer(&mut input, "by")?.unwrap_or(1);
                Action::Increment(step::Increment { delta, ttl_ms: take_ttl_ms(&mut input)? })
            }
        };
        if let Some(name) = input.remaining() {
            return Err(mistake(format!("{verb:?} takes no {name:?}")));
        }
        let sort = self.common.decode_key("sort", sort.into())?;
        Ok(Step { keyspace, key, sort, action: Some(action) })
    }

    /// Takes the keyspace and the partition key of an item. They are empty if it inherits them.
    fn take_partition(&self, input: &mut Object) -> Result<(String, Bytes)> {
        let (keyspace, key) = (input.take_string("keyspace")?, input.take_string("key")?);
        let key = key.map(|it| self.common.decode_key("key", it.into())).transpose()?;
        Err(mistake(match (&self.key, keyspace.as_deref(), key) {
            (Some(_), None, None) => return Ok((String::new(), Bytes::new())),
            (Some(_), ..) => r#""key" and "keyspace" are not allowed with the KEY argument"#,
            (None, _, None) => r#""key" is required without the KEY argument"#,
            (None, Some(""), _) => r#""keyspace" must not be empty"#,
            (None, _, Some(key)) if key.is_empty() => r#""key" must not be empty"#,
            (None, _, Some(key)) => return Ok((keyspace.unwrap_or_default(), key)),
        }))
    }

    fn take_value(&self, input: &mut Object) -> Result<Option<Bytes>> {
        input.take_string("value")?.map(|it| self.common.decode_value(Some(it.into()))).transpose()
    }
}

/// Decodes the items of an array. An error names the item by `noun` and its number, from 1.
fn decode_each<T>(
    items: Vec<Json>,
    noun: &str,
    decode: impl Fn(Json) -> Result<T>,
) -> Result<Vec<T>> {
    let decode_item = |(index, item): (usize, Json)| {
        decode(item).map_err(|error| {
            error.exit.with_message(format!("{noun} {}: {}", index + 1, error.message))
        })
    };
    items.into_iter().enumerate().map(decode_item).collect()
}

fn take_integer(input: &mut Object, name: &str) -> Result<Option<i64>> {
    input.take_scalar(name, "an integer from -2^63 to 2^63 - 1", Value::as_i64)
}

fn take_ttl_ms(input: &mut Object) -> Result<u64> {
    convert_ttl(input.take_scalar("ttl", "a number of seconds", Value::as_f64)?)
}

fn convert_ttl(seconds: Option<f64>) -> Result<u64> {
    seconds.map_or(Ok(0), ttl_to_ms).map_err(|cause| mistake(format!(r#""ttl" {cause}"#)))
}
