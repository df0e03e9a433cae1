//! Runs the parts of a transaction, and reports why it was canceled. A part that is an error
//! cancels the transaction before it starts, with that error as its reason.

use super::capacity::Capacity;
use super::keys::has_duplicates;
use super::write::written;
use crate::api::output::Output;
use crate::base::codec::encode;
use crate::base::constraints::Constraints;
use crate::base::error::{Cause, Error, ErrorKind, Result};
use crate::base::input::Object;
use crate::session::{Action, ClientToken, ItemKey, Session, Write, items};
use crate::value::StoredItem;
use std::borrow::Cow;
use std::sync::Arc;
use xxhash_rust::xxh3::Xxh3Default;

pub(in crate::api) const PART_COUNT_MAX: usize = 100;
const PAYLOAD_BYTES_MAX: usize = 4 << 20;

/// Reads `ClientRequestToken`.
pub(in crate::api) fn parse_token(
    input: &Object<'_>,
    constraints: &mut Constraints,
) -> Result<Option<String>> {
    let token = input.string("ClientRequestToken")?;
    constraints.text("clientRequestToken", token.as_deref(), 1..=36);
    Ok(token.map(Cow::into_owned))
}

fn check_payload(bytes: usize) -> Result<()> {
    if bytes <= PAYLOAD_BYTES_MAX {
        return Ok(());
    }
    Err(Error::validation(format!(
        "Transaction payload size cannot exceed 4MB. Payload Size: {bytes}"
    )))
}

/// Returns the values of all parts, or the cancellation with a reason for each.
fn all_or_cancel<T>(parts: Vec<Result<T>>) -> Result<Vec<T>> {
    match parts.iter().all(Result::is_ok) {
        true => parts.into_iter().collect(),
        false => Err(cancellation(&Vec::from_iter(parts.into_iter().map(Result::err)))),
    }
}

/// Returns the code for an error that concerns one part, and not the whole request.
pub(in crate::api) fn reason_code(kind: ErrorKind) -> Option<&'static str> {
    match kind {
        ErrorKind::ConditionalCheckFailed => Some("ConditionalCheckFailed"),
        ErrorKind::DuplicateItem => Some("DuplicateItem"),
        ErrorKind::ResourceNotFound => Some("ResourceNotFound"),
        ErrorKind::Validation => Some("ValidationError"),
        _ => None,
    }
}

/// Writes the members that describe the failure of one part.
pub(in crate::api) fn write_reason(output: &mut Output, code: &str, error: &Error) {
    output.name("Code").value(code);
    output.name("Message").value(&error.message);
    if !error.member.is_empty() {
        output.raw(&error.member);
    }
}

fn cancellation(reasons: &[Option<Error>]) -> Error {
    // SDKs do not retry a cancellation, so other errors must stay visible.
    if let Some(error) = reasons.iter().flatten().find(|it| reason_code(it.kind).is_none()) {
        return error.clone();
    }
    let (mut output, mut codes) = (Output::new(), Vec::new());
    output.name("CancellationReasons").list(|output| {
        for reason in reasons {
            let code = reason.as_ref().and_then(|it| reason_code(it.kind)).unwrap_or("None");
            codes.push(code);
            output.object(|output| match reason {
                Some(error) => write_reason(output, code, error),
                None => output.name("Code").value(code),
            });
        }
    });
    let message = format!(
        "Transaction cancelled, please refer cancellation reasons for specific reasons [{}]",
        codes.join(", ")
    );
    let is_invalid = reasons.iter().flatten().any(|it| it.kind == ErrorKind::Validation);
    let cause = is_invalid.then_some(Cause::InvalidPart);
    Error { kind: ErrorKind::TransactionCanceled, cause, message, member: output.into_members() }
}

/// Returns the parts if they are valid, and of distinct items.
async fn admit<T>(
    session: &Session<'_>,
    parts: Vec<Result<T>>,
    key: fn(&T) -> &ItemKey,
) -> Result<Vec<T>> {
    if has_duplicates(parts.iter().flatten().map(key)) {
        return Err(Error::validation(
            "Transaction request cannot include multiple operations on one item",
        ));
    }
    let Some(first) = parts.iter().position(Result::is_err) else {
        return parts.into_iter().collect();
    };
    if session.has_stale_tables().await? {
        return Err(Error::stale_schema());
    }
    // DynamoDB stops validating at the first invalid part.
    let mut reasons = Vec::from_iter(parts.into_iter().map(Result::err));
    reasons[first + 1..].fill(None);
    Err(cancellation(&reasons))
}

/// Reads at least one item, all at one moment.
pub(in crate::api) async fn read(
    session: &Session<'_>,
    parts: Vec<Result<ItemKey>>,
    capacity: &mut Capacity,
) -> Result<Vec<Option<StoredItem>>> {
    let keys = admit(session, parts, |key| key).await?;
    let found = items::get_atomically(session, &keys).await?;
    check_payload(found.iter().flatten().map(StoredItem::size).sum())?;
    capacity.is_transaction = true;
    for (key, item) in keys.iter().zip(&found) {
        capacity.add_get(&key.table, item.as_ref(), true);
    }
    Ok(found)
}

/// Collects the writes of a transaction.
#[derive(Default)]
pub(in crate::api) struct WriteTransaction {
    parts: Vec<Result<Write>>,
    payload_bytes: usize,
    /// Covers the parsed writes, because some SDKs serialize maps in random order.
    hasher: Box<Xxh3Default>,
}

fn put_bytes(write: &Write) -> Option<usize> {
    if let Action::Put(item) = &write.action { Some(item.size()) } else { None }
}

impl WriteTransaction {
    /// Adds a part. Fails as soon as the transaction is too large.
    pub(in crate::api) fn push(&mut self, part: Result<Write>) -> Result<()> {
        if let Ok(write) = &part {
            let (action, condition) = (encode(&write.action), encode(&write.options.condition));
            for bytes in [&encode(&write.key.stored), &action, &condition] {
                self.hasher.update(bytes);
            }
            self.hasher.update(&[write.options.returns_on_failure.into()]);
            self.payload_bytes += put_bytes(write).unwrap_or(action.len());
            self.payload_bytes += write.options.condition.as_ref().map_or(0, |_| condition.len());
        }
        self.parts.push(part);
        check_payload(self.payload_bytes)
    }

    /// Applies all parts or none; there must be at least one. `reason` may replace the error of the
    /// write at a position.
    pub(in crate::api) async fn commit(
        self,
        session: &Session<'_>,
        token: Option<String>,
        capacity: &mut Capacity,
        reason: &(dyn Fn(usize, Error) -> Error + Sync),
    ) -> Result<()> {
        let writes = admit(session, self.parts, |write| &write.key).await?;
        let targets =
            Vec::from_iter(writes.iter().map(|it| (Arc::clone(&it.key.table), put_bytes(it))));
        let token = token.map(|token| ClientToken { token, request_hash: self.hasher.digest128() });
        capacity.is_transaction = true;
        let Some(outcomes) = items::transact(session, writes, token).await? else {
            // DynamoDB charges the repetition of a committed transaction as a read.
            for (table, bytes) in targets {
                capacity.add_read(&table, None, bytes.unwrap_or(0), true);
            }
            return Ok(());
        };
        let results = outcomes.into_iter().map(written).enumerate();
        let results = results.map(|(position, it)| it.map_err(|error| reason(position, error)));
        for (written, (table, _)) in all_or_cancel(results.collect())?.iter().zip(targets) {
            capacity.add_write(&table, written);
        }
        Ok(())
    }
}
