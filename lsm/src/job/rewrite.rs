//! The main loop shared by flush and compaction. It reads sorted entries, drops those that no
//! reader can see, applies the merge operator and the compaction filter, and writes the rest.

use crate::base::compaction_filter::FilterVerdict;
use crate::base::cursor::EntryCursor;
use crate::base::error::Result;
use crate::base::key::{Kind, Tag};
use crate::base::merge::MergeOperator;
use crate::job::counters::LevelWork;
use crate::job::filtering::Filtering;
use crate::job::operands::Operands;
use crate::job::output::{JobContext, Output};
use crate::job::retain::{Retain, Verdict};
use crate::mem::large::{BytePermit, HUGE_VALUE_BYTES};
use std::sync::Arc;
use std::time::Duration;

/// Bytes of input to process between two pauses, which is about 1 ms of work.
const PAUSE_EVERY_BYTES: usize = 1 << 20;
/// Fixed processing cost of an entry, expressed in bytes of input.
const ENTRY_BYTES: usize = 140;

/// Copies of a huge value in a compaction: input block, output block and compressed output.
const HUGE_VALUE_COPIES: u64 = 3;
/// A compaction that waits for memory checks this often whether the database is closing.
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Callbacks from [`rewrite`] to the flush or compaction that runs it.
#[derive(Debug)]
pub struct Hooks<C, B, P> {
    /// Returns true if the current table should end before a key, given the table's size in bytes.
    pub cut_before: C,
    /// Returns true if an older version of a key may exist below the output level.
    pub covers_below: B,
    /// Called about once per millisecond for periodic work.
    pub pause: P,
}

/// The user-supplied code that is applied to a keyspace's entries.
#[derive(Debug)]
pub struct Meaning<'a> {
    /// The merge operator.
    pub operator: Option<Arc<dyn MergeOperator>>,
    /// The compaction filter.
    pub filtering: &'a mut Filtering,
}

/// Reads all entries from `cursor` and writes those that `retain` keeps to `output`. Merge operands
/// are fully or partially merged where possible. Entry counts are added to `work`.
///
/// # Errors
/// Returns any error from the cursor or the output, or [`Error::Closed`](crate::Error::Closed) if
/// the database is closing.
pub fn rewrite(
    context: &JobContext,
    cursor: &mut impl EntryCursor,
    retain: &mut Retain,
    meaning: Meaning<'_>,
    output: &mut Output<'_>,
    work: &mut LevelWork,
    mut hooks: Hooks<impl FnMut(&[u8], u64) -> bool, impl Fn(&[u8]) -> bool, impl Fn()>,
) -> Result<()> {
    let mut last_key: Vec<u8> = Vec::new();
    let Meaning { operator, filtering } = meaning;
    let mut operands = Operands::new(operator);
    let mut since_pause = 0;
    let mut permit: Option<BytePermit<'_>> = None;
    cursor.seek_to_first()?;
    while cursor.valid() {
        let (key, tag, value) = (cursor.key(), cursor.tag(), cursor.value());
        // A flush has no block to release, so it never waits here.
        if value.len() >= HUGE_VALUE_BYTES && cursor.releasable_bytes() > 0 {
            let bytes = HUGE_VALUE_COPIES * value.len() as u64;
            if permit.as_ref().is_none_or(|permit| permit.bytes() < bytes) {
                drop(permit.take());
                permit = Some(wait_for_memory(context, cursor, bytes)?);
                continue;
            }
        }
        let same_key = work.keys_in > 0 && key == &last_key[..];
        if !same_key {
            if !operands.is_empty() {
                let base = retain.nothing_below(|| (hooks.covers_below)(&last_key));
                let base = base.then_some(None);
                end_operands(retain, output, work, &mut operands, filtering, &last_key, base)?;
            }
            if (hooks.cut_before)(key, output.table_bytes()) {
                output.cut()?;
            }
            last_key.clear();
            last_key.extend_from_slice(key);
        }
        let stripe = retain.stripe();
        let verdict = retain.decide(key, same_key, tag, || (hooks.covers_below)(key));
        if !operands.is_empty() && retain.stripe() != stripe {
            // A snapshot separates the buffered operands from this entry, so they cannot be merged.
            work.keys_written(operands.write_apart(output, key)?);
        }
        let kept = match verdict {
            Verdict::Keep => Some(tag),
            Verdict::KeepOld => Some(Tag(u64::from(tag.kind_byte()))),
            Verdict::DropHidden | Verdict::DropTombstone => None,
            Verdict::Operand => {
                operands.push(key, tag, value);
                None
            }
            Verdict::Base => {
                let base = (tag.kind() == Kind::Put).then_some(value);
                let is_merged =
                    end_operands(retain, output, work, &mut operands, filtering, key, Some(base))?;
                (!is_merged).then_some(tag)
            }
            Verdict::DropUnderOperands => {
                end_operands(retain, output, work, &mut operands, filtering, key, Some(None))?;
                None
            }
        };
        let is_asked = filtering.is_on()
            && matches!(verdict, Verdict::Keep | Verdict::KeepOld)
            && tag.kind() == Kind::Put
            && retain.is_unseen();
        let said = match is_asked {
            true => filtering.ask(key, tag, value),
            false => FilterVerdict::Keep,
        };
        let kept = match said {
            FilterVerdict::Keep => kept.map(|tag| (tag, None)),
            FilterVerdict::Replace(value) => kept.map(|tag| (tag, Some(value))),
            FilterVerdict::Remove => {
                let leaves_nothing =
                    retain.has_no_snapshots() && retain.nothing_below(|| (hooks.covers_below)(key));
                let tombstone = Tag::new(tag.sequence(), Kind::Delete);
                (!leaves_nothing).then_some((tombstone, Some(Vec::new())))
            }
        };
        match kept {
            Some((tag, changed)) => {
                output.add(key, tag, changed.as_deref().unwrap_or(value))?;
                work.versions_kept += u64::from(same_key && tag.kind() != Kind::Merge);
            }
            None => {
                work.keys_dropped += 1;
                work.tombstones_dropped += u64::from(verdict == Verdict::DropTombstone);
            }
        }
        work.keys_in += 1;
        since_pause += ENTRY_BYTES + key.len() + value.len();
        if since_pause >= PAUSE_EVERY_BYTES {
            since_pause = 0;
            if value.len() < HUGE_VALUE_BYTES {
                permit = None;
            }
            context.check_open()?;
            (hooks.pause)();
            context.headroom.pause();
        }
        cursor.next()?;
    }
    if !operands.is_empty() {
        let base = retain.nothing_below(|| (hooks.covers_below)(&last_key)).then_some(None);
        end_operands(retain, output, work, &mut operands, filtering, &last_key, base)?;
    }
    Ok(())
}

/// Waits until other compactions leave room for `bytes`, without holding the current block.
#[cold]
fn wait_for_memory<'a>(
    context: &'a JobContext,
    cursor: &mut impl EntryCursor,
    bytes: u64,
) -> Result<BytePermit<'a>> {
    let semaphore = context.cache.budget().huge_values();
    if let Some(permit) = semaphore.acquire(bytes, Duration::ZERO) {
        return Ok(permit);
    }
    cursor.release_value();
    loop {
        context.check_open()?;
        if let Some(permit) = semaphore.acquire(bytes, CLOSE_CHECK_INTERVAL) {
            cursor.load_value()?;
            return Ok(permit);
        }
    }
}

/// Writes the result of the buffered operands of `key`. Returns true if they were merged into a
/// value, and false if they were written as operands.
///
/// `base` is `None` if the base value is unknown, and `Some(None)` if the key is known to have
/// none. The merged value is passed to the compaction filter, which would otherwise never see a key
/// that keeps receiving operands.
#[cold]
fn end_operands(
    retain: &Retain,
    output: &mut Output<'_>,
    work: &mut LevelWork,
    operands: &mut Operands,
    filtering: &mut Filtering,
    key: &[u8],
    base: Option<Option<&[u8]>>,
) -> Result<bool> {
    if let Some(base) = base
        && let Some((tag, value)) = operands.take_value(key, base)?
    {
        let said = match filtering.is_on() && retain.is_unseen() {
            true => filtering.ask(key, tag, &value),
            false => FilterVerdict::Keep,
        };
        match said {
            FilterVerdict::Keep => output.add(key, retain.tag_of_value(tag), &value)?,
            FilterVerdict::Replace(value) => output.add(key, retain.tag_of_value(tag), &value)?,
            // An older version may exist below, so write a tombstone. If there is none, the next
            // compaction drops the tombstone.
            FilterVerdict::Remove => {
                output.add(key, Tag::new(tag.sequence(), Kind::Delete), &[])?
            }
        }
        work.keys_written(1);
        return Ok(true);
    }
    work.keys_written(operands.write_apart(output, key)?);
    Ok(false)
}
