//! Combines adjacent writes of a batch into a [`Request::Group`], and divides its response.

use crate::base::wire::v1::{Error, ErrorReason, Level, WriteOptions, WriteRequest, WriteResponse};
use crate::keyspace_names::ResolvedKeyspace;
use crate::service::convert::response::into_write_response;
use prost::Message;
use treering_replication::base::token::{Tablets, Token};
use treering_replication::bulk::batch_operation;
use treering_replication::request::{Request, RequestError, Response};
use treering_replication::version::OperationId;

/// Limits on a group, which occupies its shard and the locks of all its keys at once.
const WRITE_COUNT_MAX: usize = 64;
const GROUP_BYTES_MAX: usize = 64 << 10;

/// Returns how many of the first `writes` can form a group. Below 2, there is none.
pub(super) fn length(writes: &[WriteRequest], tablets: Tablets) -> usize {
    let Some(WriteRequest { key, options: Some(first), .. }) = writes.first() else { return 0 };
    if !first.strict || first.age_ms > 0 || first.level() == Level::Linearizable {
        return 0;
    }
    let (tablet, mut bytes) = (tablets.of(Token::of(key)), 0);
    let belongs = |(index, write): &(usize, &WriteRequest)| {
        let operation = batch_operation(OperationId(first.operation), *index).0;
        bytes += write.encoded_len();
        bytes <= GROUP_BYTES_MAX
            && write.options == Some(WriteOptions { operation, ..*first })
            // With a causal context, a write can keep siblings of any size, and sends them along.
            && matches!(&write.mutations[..], [only] if only.context.is_none())
            && tablets.of(Token::of(&write.key)) == tablet
    };
    writes.iter().take(WRITE_COUNT_MAX).enumerate().take_while(belongs).count()
}

/// Returns whether a split into `tablets` has ended a group with `error`, and its writes have the
/// operation ids that a retry requires.
pub(super) fn is_interrupted(group: &[WriteRequest], error: &Error, tablets: Tablets) -> bool {
    error.reason() == ErrorReason::UnknownOutcome
        && group[0].options.is_some_and(|it| it.operation != 0)
        && length(group, tablets) < group.len()
}

/// Combines the converted writes of a group. Returns `None` if any of them is invalid.
pub(super) fn combine(
    writes: impl ExactSizeIterator<Item = Result<Request, Error>>,
) -> Option<Request> {
    let mut writes = writes.map(|request| match request {
        Ok(Request::Write(write)) => Some(write),
        _ => None,
    });
    let mut group = writes.next()??;
    group.entries.reserve_exact(writes.len());
    for write in writes {
        group.entries.extend(write?.entries);
    }
    Some(Request::Group(group))
}

/// Returns the result of each of a group's `count` writes, or `None` if the group had no effect
/// and its writes may succeed one by one.
pub(super) fn divide(
    response: Response,
    keyspace: ResolvedKeyspace,
    count: usize,
) -> Option<Vec<Result<WriteResponse, Error>>> {
    use RequestError::{Overloaded, TimedOut, Unknown, UnknownNoSpace};
    if let Response::Error(error) = &response {
        let error_of = |index| {
            let mut error = error.clone();
            match &mut error {
                Unknown { operation, .. } | UnknownNoSpace { operation, .. } => {
                    *operation = batch_operation(*operation, index);
                }
                // Single writes would cost more, and have even less time.
                Overloaded { .. } | TimedOut { .. } => {}
                _ => return None,
            }
            Some(into_write_response(Response::Error(error), keyspace))
        };
        return (0..count).map(error_of).collect();
    }
    Some(match into_write_response(response, keyspace) {
        Ok(mut group) => {
            let contexts = std::mem::take(&mut group.contexts).into_iter();
            contexts.map(|it| Ok(WriteResponse { contexts: vec![it], ..group.clone() })).collect()
        }
        Err(error) => vec![Err(error); count],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_is_retried_only_after_a_split_and_with_operation_ids() {
        use ErrorReason::{TimedOut, UnknownOutcome};
        for (first, count, reason, expected) in [
            (7, 2, UnknownOutcome, true),
            (7, 1, UnknownOutcome, false),
            (0, 2, UnknownOutcome, false),
            (7, 2, TimedOut, false),
        ] {
            let write = |index: usize| {
                let operation = batch_operation(OperationId(first), index).0;
                WriteRequest {
                    key: index.to_string().into(),
                    mutations: vec![Default::default()],
                    options: Some(WriteOptions { operation, strict: true, ..Default::default() }),
                    ..Default::default()
                }
            };
            let group = Vec::from_iter((0..20).map(write));
            let error = Error { reason: reason.into(), ..Error::default() };
            assert_eq!(is_interrupted(&group, &error, Tablets::new(count).unwrap()), expected);
        }
    }

    #[test]
    fn linearizable_writes_form_no_group() {
        for (level, expected) in [(Level::Quorum, 2), (Level::Linearizable, 0)] {
            let options = WriteOptions { level: level.into(), strict: true, ..Default::default() };
            let writes = [7, 8].map(|operation| WriteRequest {
                mutations: vec![Default::default()],
                options: Some(WriteOptions { operation, ..options }),
                ..Default::default()
            });
            assert_eq!(length(&writes, Tablets::new(1).unwrap()), expected);
        }
    }

    #[test]
    fn group_is_not_resubmitted_after_an_unknown_outcome_or_overload() {
        let keyspace = ResolvedKeyspace::example();
        let convert = |error| into_write_response(Response::Error(error), keyspace);
        let unknown = |id| RequestError::Unknown { operation: OperationId(id), acknowledged: 1 };
        let overloaded = || RequestError::Overloaded { retry_after_ms: 5 };
        for errors in [[unknown(7), unknown(8)], [overloaded(), overloaded()]] {
            let results = divide(Response::Error(errors[0].clone()), keyspace, 2);
            assert_eq!(results, Some(errors.map(convert).to_vec()));
        }
        assert_eq!(
            divide(Response::Error(RequestError::TooManySiblings { count: 9 }), keyspace, 2),
            None
        );
    }
}
