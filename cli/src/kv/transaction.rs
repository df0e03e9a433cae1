//! `treering transaction`.

use super::json::{Json, Object, mistake};
use super::transact::commit;
use super::{INPUT_BYTES_MAX, KvOptions, read_input, ttl_to_ms};
use crate::base::exit::{CommandError, Result};
use crate::base::output;
use bytes::Bytes;
use serde_json::Value;
use std::ffi::OsString;
use treering_client::proto::condition::Expected;
use treering_client::proto::step::{self, Action};
use treering_client::proto::{Condition, Step};

/// The arguments of `treering transaction`.
#[derive(clap::Args, Debug)]
pub(crate) struct Transaction {
    #[command(flatten)]
    common: KvOptions,
    /// Partition key
    key: OsString,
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
        let key = common.decode_key("key", self.key.clone())?;
        let (conditions, steps) = self.parse(&read_input()?).map_err(invalid)?;
        let min_version = self.min_version.unwrap_or(0);
        let response = commit(common, key.clone(), conditions, steps.clone(), min_version).await?;
        if common.target.json {
            return Ok(());
        }
        let lines = steps.iter().zip(&response.results).filter_map(|(step, result)| {
            let key = common.display_key(&key, &step.sort);
            match (&result.value, &step.action) {
                (Some(it), _) => {
                    Some(format!("{key} = {}\n", common.encoding.values().display(&it.value)))
                }
                (None, Some(Action::Get(_))) => Some(format!("{key} has no value\n")),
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
        let mut input = input.into_object(&["sort", "exists", "version", "value"])?;
        let expected = match input.one_of(&["exists", "version", "value"])? {
            "exists" => {
                input.take_scalar("exists", "true or false", Value::as_bool)?.map(Expected::Exists)
            }
            "version" => input
                .take_scalar("version", "an integer from 0 to 2^64 - 1", Value::as_u64)?
                .map(Expected::Version),
            _ => self.take_value(&mut input)?.map(Expected::Value),
        };
        let sort = input.take_string("sort")?.unwrap_or_default();
        Ok(Condition { sort: self.common.decode_key("sort", sort.into())?, expected })
    }

    /// Decodes a step. The member that names its action holds the sort key.
    fn decode_step(&self, input: Json) -> Result<Step> {
        let verbs = ["get", "put", "delete", "increment"];
        let mut input = input.into_object(&[&verbs[..], &["value", "by", "ttl"]].concat())?;
        let verb = input.one_of(&verbs)?;
        let sort = input.take_string(verb)?.unwrap_or_default();
        let action = match verb {
            "get" => Action::Get(step::Get {}),
            "delete" => Action::Delete(step::Delete {}),
            "put" => {
                let value = self.take_value(&mut input)?;
                let value = value.ok_or_else(|| mistake(r#""put" requires a "value""#))?;
                Action::Put(step::Put { value, ttl_ms: take_ttl_ms(&mut input)? })
            }
            _ => {
                let kind = "an integer from -2^63 to 2^63 - 1";
                let delta = input.take_scalar("by", kind, Value::as_i64)?.unwrap_or(1);
                Action::Increment(step::Increment { delta, ttl_ms: take_ttl_ms(&mut input)? })
            }
        };
        if let Some(name) = input.remaining() {
            return Err(mistake(format!("{verb:?} takes no {name:?}")));
        }
        Ok(Step { sort: self.common.decode_key("sort", sort.into())?, action: Some(action) })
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

fn take_ttl_ms(input: &mut Object) -> Result<u64> {
    let seconds = input.take_scalar("ttl", "a number of seconds", Value::as_f64)?;
    seconds.map_or(Ok(0), ttl_to_ms).map_err(|cause| mistake(format!(r#""ttl" {cause}"#)))
}
