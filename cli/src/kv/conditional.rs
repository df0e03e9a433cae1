//! The transactions on one entry: a conditional `put` or `delete`, and `treering increment`.

use super::transact::commit;
use super::{EntryOptions, KvOptions, parse_ttl_ms};
use crate::base::exit::Result;
use crate::base::output;
use bytes::Bytes;
use std::ffi::OsString;
use treering_client::proto::condition::Expected;
use treering_client::proto::step::{self, Action};
use treering_client::proto::{Condition, Step};

/// The condition of a write, if it has one.
#[derive(clap::Args, Debug)]
#[group(id = "condition", multiple = false)]
pub(crate) struct ConditionOptions {
    /// Only if the entry has no value
    #[arg(long)]
    if_absent: bool,
    /// Only if the entry has a value
    #[arg(long)]
    if_present: bool,
    /// Only if the value has this version, which `get --json` prints
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// Only if the entry has this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    if_value: Option<OsString>,
}

impl ConditionOptions {
    pub(super) fn decode(self, common: &KvOptions) -> Result<Option<Expected>> {
        Ok(match (self.if_version, self.if_value) {
            (Some(version), _) => Some(Expected::Version(version)),
            (_, value @ Some(_)) => Some(Expected::Value(common.decode_value(value)?)),
            _ => (self.if_absent || self.if_present).then_some(Expected::Exists(self.if_present)),
        })
    }
}

/// Applies `action` to an entry unless it differs from an `expected` state.
pub(super) async fn write_if(
    common: &KvOptions,
    (key, sort): (Bytes, Bytes),
    expected: Option<Expected>,
    action: Action,
) -> Result<()> {
    let condition = |it| Condition { sort: sort.clone(), expected: Some(it), ..<_>::default() };
    let conditions = Vec::from_iter(expected.map(condition));
    let steps = vec![Step { sort, action: Some(action), ..Step::default() }];
    commit(common, key, conditions, steps, 0).await.map(drop)
}

/// The arguments of `treering increment`.
#[derive(clap::Args, Debug)]
pub(crate) struct Increment {
    #[command(flatten)]
    entry: EntryOptions,
    /// Number to add, which may be negative
    #[arg(value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    delta: i64,
    /// Time to live in seconds if the counter is new; an existing one keeps its expiry time
    /// [default: no expiry]
    #[arg(long, value_name = "SECONDS")]
    ttl: Option<f64>,
}

impl Increment {
    pub(super) async fn run(self) -> Result<()> {
        let (common, key, sort) = self.entry.decode()?;
        let increment = step::Increment { delta: self.delta, ttl_ms: parse_ttl_ms(self.ttl)? };
        let steps =
            vec![Step { sort, action: Some(Action::Increment(increment)), ..Step::default() }];
        let response = commit(&common, key, Vec::new(), steps, 0).await?;
        match response.results.first().and_then(|result| result.value.as_ref()) {
            Some(counter) if !common.target.json => {
                output::print(common.encoding.values().display(&counter.value) + "\n")
            }
            _ => Ok(()),
        }
    }
}
