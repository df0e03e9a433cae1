//! The loop that flush and compaction share: sorted entries in, those that somebody can see out.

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

/// Bytes of input between two pauses: about a millisecond.
const PAUSE_EVERY_BYTES: usize = 1 << 20;
/// An entry takes as long as so many bytes, beside its own.
const ENTRY_BYTES: usize = 140;

/// Copies of a huge value in a compaction: input block, output block and compressed output.
const HUGE_VALUE_COPIES: u64 = 3;
/// A compaction that waits for memory checks this often whether the database is closing.
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Where a rewrite calls its job.
#[derive(Debug)]
pub struct Hooks<C, B, P> {
    /// Should a table end before this key, given the bytes of the open one?
    pub cut_before: C,
    /// May something older than the input lie below it? As in [`Retain::decide`].
    pub covers_below: B,
    /// What is to be done about once in a millisecond.
    pub pause: P,
}

/// What the keyspace makes of its entries.
#[derive(Debug)]
pub struct Meaning<'a> {
    /// What operands become.
    pub operator: Option<Arc<dyn MergeOperator>>,
    /// Who is asked about values.
    pub filtering: &'a mut Filtering,
}

/// Walks `cursor` from its first entry and writes what `retain` keeps; operands become values, or fewer operands, where the operator can.
/// Entries are counted in `work`.
///
/// # Errors
/// Those of the cursor and the output; [`Error::Closed`](crate::Error::Closed) if the database is closing.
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
        // A flush has no block to release, and never waits.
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
            // A snapshot looks between them and what comes now.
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

/// Writes what becomes of operands: the value they make of `base` (`None`: that is not known; `Some(None)`: there is none), which is true, or
/// operands again. The filter is asked about the value as about any other: one that is merged again and again would else never come before it.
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
            // Something older may lie below. Where nothing does, the next compaction drops it.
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
