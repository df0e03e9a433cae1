//! The options that select a range of sort keys.

use super::KvOptions;
use crate::base::exit::{Exit, Result};
use bytes::Bytes;
use std::ffi::OsString;

/// The bounds and the prefix of the sort keys.
#[derive(clap::Args, Debug)]
pub(super) struct RangeOptions {
    /// First sort key (inclusive)
    #[arg(long, value_name = "SORT", requires = "key")]
    from: Option<OsString>,
    /// Sort key at which the range ends (exclusive)
    #[arg(long, value_name = "SORT", requires = "key")]
    to: Option<OsString>,
    /// Only the sort keys that start with these bytes
    #[arg(long, value_name = "SORT", requires = "key")]
    prefix: Option<OsString>,
}

impl RangeOptions {
    /// Returns the lower bound, the upper bound and the prefix, each empty if it was not given.
    pub(super) fn decode(&self, common: &KvOptions) -> Result<[Bytes; 3]> {
        let decode = |name, argument: &Option<OsString>| {
            let Some(argument) = argument else { return Ok(Bytes::new()) };
            // An unset shell variable must not widen the range of a delete.
            Some(common.decode_key(name, argument.clone())?).filter(|it| !it.is_empty()).ok_or_else(
                || {
                    Exit::Usage
                        .with_message(format!("--{name} is empty; omit it for no restriction"))
                },
            )
        };
        let (from, to) = (decode("from", &self.from)?, decode("to", &self.to)?);
        if !to.is_empty() && from > to {
            let message = "--from sorts after --to; swap them. --from is always the lower bound";
            return Err(Exit::Usage.with_message(message));
        }
        Ok([from, to, decode("prefix", &self.prefix)?])
    }
}
