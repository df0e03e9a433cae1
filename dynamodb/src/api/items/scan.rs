//! Scan.

use super::keys;
use super::page::Page;
use super::selection::Selection;
use crate::base::constraints::{Constraints, table_name};
use crate::base::error::{Error, Result};
use crate::base::input::Object;
use crate::expression::Usage;
use crate::session::Session;
use crate::session::reader::Reader;

const SEGMENT_COUNT_MAX: i64 = 1_000_000;

/// Checks `Segment` against `TotalSegments`. Each is within its own range.
fn resolve_segment(segment: Option<i64>, total: Option<i64>) -> Result<(u32, u32)> {
    match (segment, total) {
        (None, None) => Ok((0, 1)),
        (Some(segment), Some(total)) if segment < total => Ok((segment as u32, total as u32)),
        (Some(segment), Some(total)) => Err(Error::validation(format!(
            "The Segment parameter is zero-based and must be less than parameter TotalSegments: \
             Segment: {segment} is not less than TotalSegments: {total}"
        ))),
        (Some(_), None) => Err(Error::validation(
            "The TotalSegments parameter is required but was not present in the request when \
             Segment parameter is present",
        )),
        (None, Some(_)) => Err(Error::validation(
            "The Segment parameter is required but was not present in the request when parameter \
             TotalSegments is present",
        )),
    }
}

pub(crate) async fn scan(session: &Session<'_>, input: &Object<'_>) -> Result<Vec<u8>> {
    let (segment, total) = (input.integer("Segment")?, input.integer("TotalSegments")?);
    let (name, mut constraints) = (table_name(input)?, Constraints::default());
    constraints.range("totalSegments", total, 1..=SEGMENT_COUNT_MAX);
    constraints.range("segment", segment, 0..=SEGMENT_COUNT_MAX - 1);
    constraints.range("limit", input.integer("Limit")?, 1..=i64::MAX);
    let (selection, mut capacity) = Selection::parse(session, input, Usage::Scan, constraints)?;
    let segment = resolve_segment(segment, total)?;

    let table = session.table(&name).await?;
    let plan = selection.plan(&table)?;
    let reader = Reader::scan(session, plan.source(selection.start_key.as_ref()), segment)?;
    if let Some(filter) = plan.filter {
        keys::check_paths(&table.schema, &filter.paths())?;
    }

    let mut page = Page::default();
    plan.fill(session, reader, &mut page, &mut capacity).await?;
    selection.respond(&plan, &page, &capacity)
}
