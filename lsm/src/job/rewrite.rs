//! The main loop shared by flush and compaction. It reads sorted entries, drops those that no
//! reader can see, applies the merge operator and the compaction filter, and writes the rest.

use crate::base::compaction_filter::FilterDecision;
use crate::base::cursor::EntryCursor;
use crate::base::error::Result;
use crate::base::key::{Kind, Tag};
use crate::base::merge::MergeOperator;
use crate::format::blob::BlobPointer;
use crate::job::blob_input::BlobInput;
use crate::job::counters::JobStats;
use crate::job::filter_runner::FilterRunner;
use crate::job::operands::OperandBuffer;
use crate::job::output::{JobContext, Output};
use crate::job::retain::{Retain, Verdict};
use crate::mem::large::{BytePermit, HUGE_VALUE_BYTES};
use std::sync::Arc;
use std::time::Duration;

/// Bytes of input to process between two pauses, which is about 1 ms of work.
const PAUSE_EVERY_BYTES: usize = 1 << 20;
/// Fixed processing cost of an entry, expressed in bytes of input.
const ENTRY_COST_BYTES: usize = 140;

/// Copies of a huge value in a compaction: input block, output block and compressed output.
const HUGE_VALUE_COPIES: u64 = 3;
/// A compaction that waits for memory checks this often whether the database is closing.
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Callbacks from [`rewrite`] to the flush or compaction that runs it.
#[derive(Debug)]
pub struct Hooks<C, B, P> {
    /// Returns true if the current table should end before a key, given the output so far.
    pub split_before: C,
    /// Returns true if an older version of a key may exist below the output level.
    pub may_exist_below: B,
    /// Called about once per millisecond for periodic work.
    pub on_tick: P,
}

/// The user-supplied code that is applied to a keyspace's entries.
#[derive(Debug)]
pub struct UserCallbacks<'a, 'b> {
    /// The merge operator.
    pub operator: Option<Arc<dyn MergeOperator>>,
    /// The compaction filter.
    pub filter: &'a mut FilterRunner,
    /// The blob files from which both get the values that are not in the entries.
    pub blobs: &'a mut BlobInput<'b>,
}

/// Reads all entries from `cursor` and writes those that `retain` keeps to `output`. Merge operands
/// are fully or partially merged where possible. Entry counts are added to `stats`.
///
/// # Errors
/// Returns any error from the cursor or the output, or [`Error::Closed`](crate::Error::Closed) if
/// the database is closing.
pub fn rewrite(
    context: &JobContext,
    cursor: &mut impl EntryCursor,
    retain: &mut Retain,
    callbacks: UserCallbacks<'_, '_>,
    output: &mut Output<'_>,
    stats: &mut JobStats,
    mut hooks: Hooks<
        impl FnMut(&[u8], &mut Output<'_>) -> Result<bool>,
        impl Fn(&[u8]) -> bool,
        impl Fn(),
    >,
) -> Result<()> {
    let mut last_key: Vec<u8> = Vec::new();
    let UserCallbacks { operator, filter, blobs } = callbacks;
    let mut operands = OperandBuffer::new(operator, output.is_metered());
    let (mut bytes_since_pause, mut counted_blob_bytes) = (0, 0);
    let mut permit: Option<BytePermit<'_>> = None;
    cursor.seek_to_first()?;
    while cursor.valid() {
        let (key, tag, value) = (cursor.key(), cursor.tag(), cursor.value());
        let held_bytes = match tag.is_blob_pointer() {
            true => blobs.huge_bytes_to_read(value, filter.is_enabled() || !operands.is_empty()),
            false => value.len(),
        };
        // A flush has no block to release, so it never waits here.
        if held_bytes >= HUGE_VALUE_BYTES
            && (tag.is_blob_pointer() || cursor.releasable_bytes() > 0)
        {
            let bytes = HUGE_VALUE_COPIES * held_bytes as u64;
            if permit.as_ref().is_none_or(|permit| permit.bytes() < bytes) {
                drop(permit.take());
                permit = Some(wait_for_memory(context, cursor, bytes)?);
                continue;
            }
        }
        let same_key = stats.keys_in > 0 && key == &last_key[..];
        if !same_key {
            if !operands.is_empty() {
                let base = retain.is_absent_below(|| (hooks.may_exist_below)(&last_key));
                // `Some(None)` means that the key is known to have no base value.
                let base = base.then_some(None);
                finish_operands(retain, output, stats, &mut operands, filter, &last_key, base)?;
            }
            if (hooks.split_before)(key, output)? {
                output.finish_table()?;
            }
            last_key.clear();
            last_key.extend_from_slice(key);
        }
        let previous_stripe = retain.stripe();
        let verdict = retain.decide(key, same_key, tag, || (hooks.may_exist_below)(key));
        if !operands.is_empty() && retain.stripe() != previous_stripe {
            // The entry is in another snapshot stripe: a snapshot separates it from the buffered
            // operands, so they cannot be merged.
            stats.record_operands_written(operands.write_unmerged(output, key)?);
        }
        if same_key
            && retain.stripe() != previous_stripe
            && matches!(verdict, Verdict::Keep | Verdict::KeepZeroSequence | Verdict::Operand)
        {
            output.count_snapshot_version(key.len() as u64 + stored_bytes(tag, value));
        }
        let output_entry = match verdict {
            Verdict::Keep => Some(tag),
            Verdict::KeepZeroSequence => Some(Tag(u64::from(tag.kind_byte()))),
            Verdict::DropShadowed | Verdict::DropTombstone => None,
            Verdict::Operand => {
                operands.push(key, tag, value);
                None
            }
            Verdict::MergeBase if tag.is_blob_pointer() => {
                // The old value keeps its space until its blob file is collected. If there is no
                // room for the new one, or the base is corrupt, the operands are kept.
                let has_room = output.admit_optional(stored_bytes(tag, value));
                let base = if has_room { blobs.read(key, value)? } else { None };
                let base = base.as_ref().map(|base| Some(base.as_value()));
                let is_merged =
                    finish_operands(retain, output, stats, &mut operands, filter, key, base)?;
                (!is_merged).then_some(tag)
            }
            Verdict::MergeBase => {
                let base = (tag.kind() == Kind::Put).then_some(value);
                let is_merged =
                    finish_operands(retain, output, stats, &mut operands, filter, key, Some(base))?;
                (!is_merged).then_some(tag)
            }
            Verdict::DropCoveredBase => {
                finish_operands(retain, output, stats, &mut operands, filter, key, Some(None))?;
                None
            }
        };
        let should_filter = filter.is_enabled()
            && matches!(verdict, Verdict::Keep | Verdict::KeepZeroSequence)
            && tag.kind() == Kind::Put
            && retain.is_newer_than_snapshots();
        let filter_decision = match should_filter {
            true if tag.is_blob_pointer() => blobs
                .read(key, value)?
                .map_or(FilterDecision::Keep, |value| filter.apply(key, tag, value.as_value())),
            true => filter.apply(key, tag, value),
            false => FilterDecision::Keep,
        };
        let output_entry = match filter_decision {
            FilterDecision::Keep => output_entry.map(|tag| (tag, None)),
            FilterDecision::Replace(value) => {
                output_entry.map(|tag| (Tag::new(tag.sequence(), Kind::Put), Some(value)))
            }
            FilterDecision::Remove => {
                let can_drop = retain.has_no_snapshots()
                    && retain.is_absent_below(|| (hooks.may_exist_below)(key));
                let tombstone = Tag::new(tag.sequence(), Kind::Delete);
                (!can_drop).then_some((tombstone, Some(Vec::new())))
            }
        };
        match output_entry {
            Some((tag, new_value)) => {
                match tag.is_blob_pointer() {
                    true => blobs.write(output, key, tag, value)?,
                    false => output.add(key, tag, new_value.as_deref().unwrap_or(value))?,
                }
                stats.versions_kept += u64::from(same_key && tag.kind() != Kind::Merge);
            }
            None => {
                stats.keys_dropped += 1;
                stats.tombstones_dropped += u64::from(verdict == Verdict::DropTombstone);
            }
        }
        stats.keys_in += 1;
        bytes_since_pause += ENTRY_COST_BYTES + key.len() + value.len();
        if tag.is_blob_pointer() {
            bytes_since_pause += (blobs.read_bytes - counted_blob_bytes) as usize;
            counted_blob_bytes = blobs.read_bytes;
        }
        if bytes_since_pause >= PAUSE_EVERY_BYTES {
            bytes_since_pause = 0;
            if held_bytes < HUGE_VALUE_BYTES {
                permit = None;
            }
            context.check_open()?;
            (hooks.on_tick)();
            context.cpu_throttle.pause();
        }
        cursor.next()?;
    }
    if !operands.is_empty() {
        let base = retain.is_absent_below(|| (hooks.may_exist_below)(&last_key)).then_some(None);
        finish_operands(retain, output, stats, &mut operands, filter, &last_key, base)?;
    }
    Ok(())
}

/// Returns the size of an entry's value, including its record in a blob file.
#[cold]
fn stored_bytes(tag: Tag, value: &[u8]) -> u64 {
    let pointer = BlobPointer::decode(value).filter(|_| tag.is_blob_pointer());
    value.len() as u64 + pointer.map_or(0, |(pointer, _)| pointer.record_bytes())
}

/// Waits until other compactions leave room for `bytes`, without holding the current block.
#[cold]
fn wait_for_memory<'a>(
    context: &'a JobContext,
    cursor: &mut impl EntryCursor,
    bytes: u64,
) -> Result<BytePermit<'a>> {
    let semaphore = context.cache.budget().huge_value_semaphore();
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
fn finish_operands(
    retain: &Retain,
    output: &mut Output<'_>,
    stats: &mut JobStats,
    operands: &mut OperandBuffer,
    filter: &mut FilterRunner,
    key: &[u8],
    base: Option<Option<&[u8]>>,
) -> Result<bool> {
    if let Some(base) = base
        && let Some((tag, value)) = operands.take_value(key, base)?
    {
        let filter_decision = match filter.is_enabled() && retain.is_newer_than_snapshots() {
            true => filter.apply(key, tag, &value),
            false => FilterDecision::Keep,
        };
        match filter_decision {
            FilterDecision::Keep => output.add(key, retain.merged_value_tag(tag), &value)?,
            FilterDecision::Replace(value) => {
                output.add(key, retain.merged_value_tag(tag), &value)?
            }
            // An older version may exist below, so write a tombstone. If there is none, the next
            // compaction drops the tombstone.
            FilterDecision::Remove => {
                output.add(key, Tag::new(tag.sequence(), Kind::Delete), &[])?
            }
        }
        stats.record_operands_written(1);
        return Ok(true);
    }
    stats.record_operands_written(operands.write_unmerged(output, key)?);
    Ok(false)
}
