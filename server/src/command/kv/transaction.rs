//! `treering transaction`.

use super::transact::commit;
use super::{INPUT_BYTES_MAX, KvOptions, parse_ttl_ms, read_input};
use crate::base::wire::v1::condition::Expected;
use crate::base::wire::v1::step::{self, Action};
use crate::base::wire::v1::{Condition, Step};
use crate::command::exit::{CommandError, Exit, Result};
use crate::command::output;
use serde::Deserialize;
use std::ffi::OsString;

/// The arguments of `treering transaction`.
#[derive(clap::Args, Debug)]
pub(in crate::command) struct Transaction {
    #[command(flatten)]
    common: KvOptions,
    /// Partition key
    key: OsString,
    /// Session token for a transaction without writes at --level one, as for `get`
    #[arg(long, value_name = "VERSION")]
    min_version: Option<u64>,
}

/// The document on standard input.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Input {
    #[serde(default, rename = "if")]
    conditions: Vec<ConditionInput>,
    #[serde(default, rename = "then")]
    steps: Vec<StepInput>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConditionInput {
    #[serde(default)]
    sort: String,
    exists: Option<bool>,
    version: Option<u64>,
    value: Option<String>,
}

/// A step. The member that names its action holds the sort key.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StepInput {
    get: Option<String>,
    put: Option<String>,
    delete: Option<String>,
    increment: Option<String>,
    value: Option<String>,
    by: Option<i64>,
    ttl: Option<f64>,
}

fn invalid(cause: impl std::fmt::Display) -> CommandError {
    Exit::Failed.with_message(format!(
        "invalid transaction: {cause}; `treering transaction --help` shows the format"
    ))
}

impl Transaction {
    pub(super) async fn run(self) -> Result<()> {
        let common = &self.common;
        let key = common.decode_key("key", self.key.clone())?;
        let input = parse(&read_input()?)?;
        let conditions = input.conditions.into_iter().map(|it| self.decode_condition(it));
        let conditions = conditions.collect::<Result<_>>()?;
        let steps: Vec<Step> =
            input.steps.into_iter().map(|it| self.decode_step(it)).collect::<Result<_>>()?;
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

    fn decode_condition(&self, input: ConditionInput) -> Result<Condition> {
        let expected = match (input.exists, input.version, input.value) {
            (Some(exists), None, None) => Expected::Exists(exists),
            (None, Some(version), None) => Expected::Version(version),
            (None, None, Some(it)) => Expected::Value(self.common.decode_value(Some(it.into()))?),
            _ => {
                return Err(invalid(r#"a condition needs one of "exists", "version" and "value""#));
            }
        };
        let sort = self.common.decode_key("sort", input.sort.into())?;
        Ok(Condition { sort, expected: Some(expected) })
    }

    fn decode_step(&self, input: StepInput) -> Result<Step> {
        let StepInput { get, put, delete, increment, value, by, ttl } = input;
        let ttl_ms = parse_ttl_ms(ttl).map_err(|_| invalid(r#"a "ttl" must be at least 0.001"#))?;
        let (sort, action) = match ([get, put, delete, increment], value, by, ttl) {
            ([Some(sort), None, None, None], None, None, None) => (sort, Action::Get(step::Get {})),
            ([None, Some(sort), None, None], Some(value), None, _) => {
                let value = self.common.decode_value(Some(value.into()))?;
                (sort, Action::Put(step::Put { value, ttl_ms }))
            }
            ([None, None, Some(sort), None], None, None, None) => {
                (sort, Action::Delete(step::Delete {}))
            }
            ([None, None, None, Some(sort)], None, by, _) => {
                (sort, Action::Increment(step::Increment { delta: by.unwrap_or(1), ttl_ms }))
            }
            _ => {
                return Err(invalid(
                    r#"a step is a "get", a "put" with a "value", a "delete" or an "increment""#,
                ));
            }
        };
        Ok(Step { sort: self.common.decode_key("sort", sort.into())?, action: Some(action) })
    }
}

fn parse(input: &[u8]) -> Result<Input> {
    if input.len() > INPUT_BYTES_MAX {
        return Err(invalid(format_args!("the input exceeds {} MiB", INPUT_BYTES_MAX >> 20)));
    }
    let input = input.strip_prefix("\u{feff}".as_bytes()).unwrap_or(input);
    // The parser would take the items of an array for the fields.
    if !input.trim_ascii_start().starts_with(b"{") {
        return Err(invalid("standard input is not a JSON object"));
    }
    serde_json::from_slice(input).map_err(invalid)
}
