//! The released requests and responses, and their conversions.

use crate::base::time::Timestamp;
use crate::base::token::{Tablets, Token};
use crate::request::codec::packed_limits;
use crate::request::{
    self as new, ChangePage, ChangesRequest, Entry, Level, ReadEntry, RequestError, Transaction,
    TransactionResult, Version,
};
use crate::storage::{Key, PageLimits, Span};
use crate::version::{CausalContext, OperationId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum QuorumMode {
    #[default]
    Default,
    Strict,
    Sloppy,
    Group,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Write {
    pub entries: Vec<Entry>,
    pub operation: OperationId,
    pub age_ms: Option<u32>,
    pub level: Level,
    pub is_synced: bool,
    pub timeout_ms: u32,
    pub taken: Option<Timestamp>,
    pub after: Timestamp,
}

impl Write {
    pub fn new(entries: Vec<Entry>, level: Level) -> Write {
        new::Write::new(entries, level).into()
    }

    pub fn check(&self) -> Result<(), RequestError> {
        new::Write::from(self.clone()).check()
    }
}

impl From<Write> for new::Write {
    fn from(it: Write) -> Self {
        let Write { entries, operation, age_ms, level, is_synced, timeout_ms, taken, after } = it;
        let write = new::Write::new(entries, level);
        Self { operation, age_ms, is_synced, timeout_ms, deferred_at: taken, after, ..write }
    }
}

impl From<new::Write> for Write {
    fn from(it: new::Write) -> Self {
        let new::Write { entries, operation, age_ms, level, is_synced, timeout_ms, after, .. } = it;
        Self {
            entries,
            operation,
            age_ms,
            level,
            is_synced,
            timeout_ms,
            taken: it.deferred_at,
            after,
        }
    }
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ReadTarget {
    Keys(Vec<Key>),
    /// `bytes_max` may be an encoded [`PageLimits`].
    Span {
        span: Span,
        bytes_max: u32,
    },
}

impl ReadTarget {
    pub fn page_limits(&self) -> Option<PageLimits> {
        let ReadTarget::Span { .. } = self else { return None };
        new::ReadTarget::from(self.clone()).page_limits()
    }

    pub fn is_reverse(&self) -> bool {
        self.page_limits().is_some_and(|limits| limits.is_reverse)
    }
}

impl From<ReadTarget> for new::ReadTarget {
    fn from(it: ReadTarget) -> Self {
        match it {
            ReadTarget::Keys(keys) => Self::Keys(keys.into()),
            ReadTarget::Span { span, bytes_max } => {
                Self::Span { span, limits: packed_limits::decode(bytes_max as usize) }
            }
        }
    }
}

impl From<new::ReadTarget> for ReadTarget {
    fn from(it: new::ReadTarget) -> Self {
        match it {
            new::ReadTarget::Keys(keys) => Self::Keys(keys.into_vec()),
            new::ReadTarget::Span { span, limits } => {
                Self::Span { span, bytes_max: packed_limits::encode_u32(limits) }
            }
        }
    }
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Read {
    pub what: ReadTarget,
    pub level: Level,
    pub timeout_ms: u32,
}

impl Read {
    pub fn keys(keys: Vec<Key>, level: Level) -> Read {
        new::Read::keys(keys, level).into()
    }

    pub fn only_key(&self) -> Option<&Key> {
        match &self.what {
            ReadTarget::Keys(keys) if keys.len() == 1 => keys.first(),
            _ => None,
        }
    }
}

impl From<Read> for new::Read {
    fn from(Read { what, level, timeout_ms }: Read) -> Self {
        Self { timeout_ms, ..Self::new(what.into(), level) }
    }
}

impl From<new::Read> for Read {
    fn from(it: new::Read) -> Self {
        Self { what: it.target.into(), level: it.level, timeout_ms: it.timeout_ms }
    }
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Request {
    Write(Write),
    Read(Read),
}

impl Request {
    pub fn check(&self) -> Result<(), RequestError> {
        check(&self.clone().into())
    }

    pub(super) fn in_mode(self, mode: QuorumMode) -> new::Request {
        match (new::Request::from(self), mode) {
            (request, QuorumMode::Default) => request,
            (request, QuorumMode::Sloppy) => request.with_mode(new::QuorumMode::Sloppy),
            (new::Request::Write(write), QuorumMode::Group) => new::Request::Group(write),
            (request, _) => request.with_mode(new::QuorumMode::Strict),
        }
    }
}

/// Checks a request that is not a group, so that the tablets are irrelevant.
fn check(request: &new::Request) -> Result<(), RequestError> {
    request.check(Tablets::new(1).expect("1 is a power of 2"))
}

impl From<Write> for Request {
    fn from(write: Write) -> Request {
        Request::Write(write)
    }
}

impl From<Read> for Request {
    fn from(read: Read) -> Request {
        Request::Read(read)
    }
}

impl From<Request> for new::Request {
    fn from(it: Request) -> Self {
        match it {
            Request::Write(write) => Self::Write(write.into()),
            Request::Read(read) => Self::Read(read.into()),
        }
    }
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum OrderedRequest {
    Read { read: Read, min_version: Version },
    Transaction(Transaction),
    Changes(ChangesRequest),
}

impl OrderedRequest {
    pub fn token(&self) -> Option<Token> {
        new::Request::from(self.clone()).token()
    }

    pub fn has_writes(&self) -> bool {
        matches!(self, OrderedRequest::Transaction(transaction) if transaction.has_writes())
    }

    pub fn check(&self) -> Result<(), RequestError> {
        check(&self.clone().into())
    }
}

impl From<OrderedRequest> for new::Request {
    fn from(it: OrderedRequest) -> Self {
        match it {
            OrderedRequest::Read { read, min_version } => {
                new::Read::from(read).in_session(min_version).into()
            }
            OrderedRequest::Transaction(transaction) => transaction.into(),
            OrderedRequest::Changes(request) => request.into(),
        }
    }
}

/// A request in the form that a released engine receives.
pub(super) enum Submission {
    Plain(Request, QuorumMode),
    Ordered(OrderedRequest),
}

impl From<new::Request> for Submission {
    fn from(request: new::Request) -> Submission {
        let plain = |mode, request| match mode {
            new::QuorumMode::Default => Submission::Plain(request, QuorumMode::Default),
            new::QuorumMode::Strict => Submission::Plain(request, QuorumMode::Strict),
            new::QuorumMode::Sloppy => Submission::Plain(request, QuorumMode::Sloppy),
        };
        match request {
            new::Request::Read(read) => match read.session {
                Some(min_version) => {
                    Submission::Ordered(OrderedRequest::Read { read: read.into(), min_version })
                }
                None => plain(read.mode, Request::Read(read.into())),
            },
            new::Request::Write(write) => plain(write.mode, Request::Write(write.into())),
            new::Request::Group(write) => {
                Submission::Plain(Request::Write(write.into()), QuorumMode::Group)
            }
            new::Request::Transaction(it) => Submission::Ordered(OrderedRequest::Transaction(it)),
            new::Request::Changes(it) => Submission::Ordered(OrderedRequest::Changes(it)),
            new::Request::Distributed(_) | new::Request::Feed(_) | new::Request::Bounds(_) => {
                unreachable!("no released engine has the capability for this request")
            }
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct WriteReceipt {
    pub seen: Vec<CausalContext>,
    pub replica_count: u8,
    pub rack_count: u8,
    pub synced_count: u8,
    pub is_deferred: bool,
    pub is_superseded: bool,
    pub time: Timestamp,
}

impl From<WriteReceipt> for new::WriteReceipt {
    fn from(it: WriteReceipt) -> Self {
        Self {
            seen: it.seen.into(),
            replica_count: it.replica_count,
            rack_count: it.rack_count,
            synced_count: it.synced_count,
            is_deferred: it.is_deferred,
            is_superseded: it.is_superseded,
            time: it.time,
            ..Self::default()
        }
    }
}

impl From<new::WriteReceipt> for WriteReceipt {
    fn from(it: new::WriteReceipt) -> Self {
        Self {
            seen: it.seen.into_vec(),
            replica_count: it.replica_count,
            rack_count: it.rack_count,
            synced_count: it.synced_count,
            is_deferred: it.is_deferred,
            is_superseded: it.is_superseded,
            time: it.time,
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Page {
    pub entries: Vec<ReadEntry>,
    pub next: Option<Bytes>,
    pub replica_count: u8,
}

impl From<Page> for new::Page {
    fn from(it: Page) -> Self {
        let Page { entries, next, replica_count } = it;
        Self { entries, next, replica_count, ..Self::default() }
    }
}

impl From<new::Page> for Page {
    fn from(it: new::Page) -> Self {
        let new::Page { entries, next, replica_count, .. } = it;
        Self { entries, next, replica_count }
    }
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Response {
    Written(WriteReceipt),
    Read(Page),
    Refused(RequestError),
}

fn wrong_kind() -> RequestError {
    RequestError::invalid("the engine returned a response of the wrong kind")
}

impl From<Response> for new::Response {
    fn from(it: Response) -> Self {
        match it {
            Response::Written(receipt) => Self::Written(receipt.into()),
            Response::Read(page) => Self::Read(page.into()),
            Response::Refused(error) => Self::Error(error),
        }
    }
}

impl From<new::Response> for Response {
    fn from(it: new::Response) -> Self {
        match it {
            new::Response::Written(receipt) => Self::Written(receipt.into()),
            new::Response::Read(page) => Self::Read(page.into()),
            new::Response::Error(error) => Self::Refused(error),
            _ => Self::Refused(wrong_kind()),
        }
    }
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum OrderedResponse {
    Read { page: Page, version: Version },
    Transaction(TransactionResult),
    Changes(ChangePage),
    Gap { oldest: Version },
    Refused(RequestError),
}

impl From<OrderedResponse> for new::Response {
    fn from(it: OrderedResponse) -> Self {
        match it {
            OrderedResponse::Read { page, version } => {
                Self::Read(new::Page { version: Some(version), ..page.into() })
            }
            OrderedResponse::Transaction(result) => Self::Transaction(result),
            OrderedResponse::Changes(page) => Self::Changes(page),
            OrderedResponse::Gap { oldest } => Self::Gap { oldest },
            OrderedResponse::Refused(error) => Self::Error(error),
        }
    }
}

impl From<new::Response> for OrderedResponse {
    fn from(it: new::Response) -> Self {
        match it {
            new::Response::Read(page) => {
                Self::Read { version: page.version.unwrap_or_default(), page: page.into() }
            }
            new::Response::Transaction(result) => Self::Transaction(result),
            new::Response::Changes(page) => Self::Changes(page),
            new::Response::Gap { oldest } => Self::Gap { oldest },
            new::Response::Error(error) => Self::Refused(error),
            _ => Self::Refused(wrong_kind()),
        }
    }
}

/// The released types derive the formats that released nodes send and store.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Step;
    use crate::request::codec::{
        QuorumResponseFormat, RaftRequestFormat, RaftResponseFormat, decode_write, encode_write,
    };

    /// Checks that `format` encodes the converted value like `released`, and decodes it again.
    macro_rules! assert_same_format {
        ($format:ident, $released:expr) => {
            let (released, mut output) = (
                $released,
                postcard::Serializer { output: postcard::ser_flavors::AllocVec::new() },
            );
            let (bytes, converted) = (postcard::to_allocvec(&released).unwrap(), released.into());
            $format::serialize(&converted, &mut output).unwrap();
            assert_eq!(postcard::ser_flavors::Flavor::finalize(output.output).unwrap(), bytes);
            let decoded = $format::deserialize(&mut postcard::Deserializer::from_bytes(&bytes));
            assert_eq!(decoded.unwrap(), converted);
        };
    }

    #[test]
    fn codec_keeps_the_released_formats() {
        let (key, error) = (Key::new(b"oak", b"age").unwrap(), RequestError::TimedOut { heard: 2 });
        let write = Write {
            entries: vec![Entry::put(&key, "600")],
            operation: OperationId(3),
            age_ms: Some(4),
            level: Level::Count(5),
            is_synced: true,
            timeout_ms: 6,
            taken: Some(Timestamp(7)),
            after: Timestamp(8),
        };
        let bytes = postcard::to_allocvec(&write).unwrap();
        assert_eq!(encode_write(&write.clone().into()), bytes);
        assert_eq!(decode_write(&bytes).unwrap(), write.into());

        let receipt = WriteReceipt {
            seen: vec![CausalContext::EMPTY],
            replica_count: 3,
            rack_count: 2,
            synced_count: 1,
            is_deferred: false,
            is_superseded: true,
            time: Timestamp(9),
        };
        for response in [Response::Written(receipt), Response::Refused(error.clone())] {
            assert_same_format!(QuorumResponseFormat, response);
        }

        let span = Span::partition(b"oak");
        let packed =
            PageLimits { is_reverse: true, count_max: 9, ..PageLimits::bytes(64) }.encode();
        let scan = |bytes_max| ReadTarget::Span { span: span.clone(), bytes_max };
        let reads = [ReadTarget::Keys(vec![key.clone()]), scan(1000), scan(packed)].map(|what| {
            let read = Read { what, level: Level::ONE, timeout_ms: 5 };
            OrderedRequest::Read { read, min_version: Version(6) }
        });
        let others = [
            OrderedRequest::Transaction(Transaction::new(Vec::new(), vec![Step::Get(key)])),
            OrderedRequest::Changes(ChangesRequest::new(span, None)),
        ];
        for request in reads.into_iter().chain(others) {
            assert_same_format!(RaftRequestFormat, request);
        }

        let version = Version(7);
        let page = Page { entries: Vec::new(), next: Some("next".into()), replica_count: 1 };
        let verdict = new::Verdict::Overflow(1);
        for response in [
            OrderedResponse::Read { page, version },
            OrderedResponse::Transaction(TransactionResult { verdict, version }),
            OrderedResponse::Changes(ChangePage {
                changes: Vec::new(),
                version,
                hint: Default::default(),
            }),
            OrderedResponse::Gap { oldest: version },
            OrderedResponse::Refused(error),
        ] {
            assert_same_format!(RaftResponseFormat, response);
        }
    }
}
