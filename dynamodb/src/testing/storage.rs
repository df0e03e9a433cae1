//! A model of one Raft keyspace. It executes each request at once, and panics if the request is
//! invalid or its program breaks a rule.

use crate::program::interpret;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use treering_replication::base::ids::TabletId;
use treering_replication::base::token::Tablets;
use treering_replication::cluster::RETRY_MS;
use treering_replication::request::program::{Effects, Invocation};
use treering_replication::request::{
    Level, Page, RESULT_BYTES_MAX, Read, ReadEntry, ReadTarget, Request, RequestError, Response,
    Step, TRANSACTION_BYTES_MAX, Transaction, TransactionResult, VALUE_BYTES_MAX, Value, Verdict,
    Version, VersionedValue,
};
use treering_replication::storage::{Key, PageLimits, Span};
use treering_replication::version::{CausalContext, OperationId};

/// The shortest time for which a tablet keeps a receipt.
const RECEIPT_TTL_MS: u64 = 3 * RETRY_MS as u64;

/// The values by stored key, including expired ones.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Replica(BTreeMap<Bytes, VersionedValue>);

#[derive(Clone)]
pub(super) struct Storage {
    pub(super) tablets: Tablets,
    first_tablets: Tablets,
    /// The numbers of transactions across tablets, and of reads that a split has rejected.
    pub(super) distributed_count: usize,
    pub(super) rejected_count: usize,
    pub(super) leader: Replica,
    /// If present, it serves the reads at [`Level::ONE`].
    pub(super) stale_follower: Option<Replica>,
    version: Version,
    /// Each result, with its expiry time. Both halves of a tablet inherit them.
    receipts: BTreeMap<(TabletId, OperationId), (TransactionResult, u64)>,
    /// The writable inputs of the last program that wrote each key.
    locks: BTreeMap<Key, Arc<BTreeSet<Key>>>,
}

fn is_live(value: &VersionedValue, now_ms: u64) -> bool {
    value.expires.is_none_or(|expires_ms| now_ms < expires_ms)
}

fn entry(key: Key, value: Option<&VersionedValue>) -> ReadEntry {
    let time = value.map_or(Version(0), |it| it.version).to_timestamp();
    let value = value.map(|it| Value { value: it.value.clone(), time, expires: it.expires });
    ReadEntry { key, values: Vec::from_iter(value), seen: CausalContext::EMPTY, time }
}

impl Replica {
    fn get(&self, key: &Key, now_ms: u64) -> Option<&VersionedValue> {
        self.0.get(key.stored()).filter(|it| is_live(it, now_ms))
    }

    /// Expired values count towards the limits, so a page can be empty without being the last.
    pub(super) fn scan(&self, span: &Span, limits: PageLimits, now_ms: u64) -> Page {
        let end = span.end.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let mut range = self.0.range((Bound::Included(span.start.clone()), end));
        let next = || if limits.is_reverse { range.next_back() } else { range.next() };
        let (mut page, mut bytes) = (Page::new(Vec::new()), 0);
        for (count, (stored, value)) in (1..).zip(std::iter::from_fn(next)) {
            let key = Key::from_stored(stored.clone()).expect("only keys are stored");
            page.entries.extend(is_live(value, now_ms).then(|| entry(key, Some(value))));
            bytes += stored.len() + value.value.len();
            if count >= limits.count_max || bytes >= limits.bytes_max {
                page.next =
                    Some(if limits.is_reverse { stored.clone() } else { span.after(stored).start });
                break;
            }
        }
        page
    }
}

impl Storage {
    pub(super) fn new(tablets: Tablets) -> Storage {
        let (leader, version, receipts, locks) = Default::default();
        Storage {
            tablets,
            first_tablets: tablets,
            distributed_count: 0,
            rejected_count: 0,
            leader,
            stale_follower: None,
            version,
            receipts,
            locks,
        }
    }

    /// Executes a request. A transaction ends with the verdict `forced`, unless it has a receipt.
    pub(super) fn execute(
        &mut self,
        request: &Request,
        forced: Option<Verdict>,
        now_ms: u64,
    ) -> Response {
        request.check(self.tablets).expect("a node would reject the request");
        let tablet = self.first_tablets.of(request.token().expect("the request has no keys"));
        let transaction = match request {
            Request::Read(read) => {
                let page = self.read(tablet, read, now_ms);
                if self.are_apart(page.entries.iter().map(|it| &it.key)) {
                    self.rejected_count += 1;
                    return Response::Error(RequestError::Split);
                }
                return Response::Read(page);
            }
            Request::Transaction(transaction) => transaction,
            Request::Distributed(it) => &it.transaction,
            _ => panic!("the model lacks {request:?}"),
        };
        self.distributed_count +=
            usize::from(self.are_apart(transaction.steps.iter().map(Step::key)));
        let id = (tablet, transaction.operation);
        if let Some((result, _)) = self.receipts.get(&id).filter(|it| now_ms < it.1) {
            return Response::Transaction(result.clone());
        }
        let verdict = forced.unwrap_or_else(|| self.transact(transaction, now_ms));
        let result = TransactionResult { verdict, version: self.version };
        if transaction.has_writes() && transaction.operation != OperationId::NONE {
            self.receipts.insert(id, (result.clone(), now_ms + RECEIPT_TTL_MS));
        }
        Response::Transaction(result)
    }

    fn are_apart<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> bool {
        BTreeSet::from_iter(keys.map(|key| self.tablets.of(key.token()))).len() > 1
    }

    fn read(&self, tablet: TabletId, read: &Read, now_ms: u64) -> Page {
        let follower = self.stale_follower.as_ref().filter(|_| read.level == Level::ONE);
        let replica = follower.unwrap_or(&self.leader);
        match (&read.target, read.target.page_limits()) {
            (ReadTarget::Keys(keys), _) => {
                let own = keys.iter().filter(|key| self.first_tablets.of(key.token()) == tablet);
                let count = BTreeSet::from_iter(own).len();
                assert_eq!(count, keys.len(), "a read needs distinct keys of one tablet");
                Page::new(
                    keys.iter().map(|it| entry(it.clone(), replica.get(it, now_ms))).collect(),
                )
            }
            (ReadTarget::Span { span, .. }, Some(limits)) => {
                let [first, last] =
                    [span.first_token(), span.last_token()].map(|it| self.tablets.of(it));
                assert!(last <= first, "a scan leaves its tablet");
                replica.scan(span, limits, now_ms)
            }
            _ => panic!("the model lacks {read:?}"),
        }
    }

    fn transact(&mut self, transaction: &Transaction, now_ms: u64) -> Verdict {
        assert!(transaction.conditions.is_empty(), "the model lacks conditions");
        self.version = Version((self.version.0 + 1).max(now_ms * 1000));
        if let Some((Step::Run { key, program, .. }, inputs)) = transaction.steps.split_last() {
            assert!(inputs.iter().any(|it| it.key() == key), "a program's key must be an input");
            return self.run(program, inputs, now_ms);
        }
        let values = Vec::from_iter(transaction.steps.iter().map(|step| match step {
            Step::Get(key) => self.leader.get(key, now_ms).cloned(),
            _ => {
                self.write(step);
                None
            }
        }));
        let bytes: usize = values.iter().flatten().map(|it| it.value.len()).sum();
        if bytes > RESULT_BYTES_MAX { Verdict::ResultTooLarge } else { Verdict::Committed(values) }
    }

    fn run(&mut self, program: &Bytes, steps: &[Step], now_ms: u64) -> Verdict {
        let (mut inputs, mut locked, version) = (Vec::new(), BTreeSet::new(), self.version);
        for step in steps {
            let Step::Input { key, reads, writes } = step else { panic!("{step:?} is no input") };
            inputs.push((key, self.leader.get(key, now_ms).filter(|_| *reads)));
            locked.extend(writes.then(|| key.clone()));
        }
        let Effects { writes, result } =
            interpret(&Invocation { program, inputs, version, now_ms });
        let effects = Transaction::new(Vec::new(), writes);
        if result.len() > RESULT_BYTES_MAX || effects.byte_count() > TRANSACTION_BYTES_MAX {
            return Verdict::ResultTooLarge;
        }
        let tokens = BTreeSet::from_iter(locked.iter().map(Key::token));
        let locked = Arc::new(locked);
        for step in &effects.steps {
            let key = step.key();
            assert!(tokens.contains(&key.token()), "no writable input is beside {key:?}");
            let earlier = self.locks.insert(key.clone(), Arc::clone(&locked));
            let is_ordered = earlier.is_none_or(|it| !it.is_disjoint(&locked));
            assert!(is_ordered, "the programs that write {key:?} share no writable input");
            self.write(step);
        }
        Verdict::Committed(vec![Some(VersionedValue { value: result, version, expires: None })])
    }

    fn write(&mut self, step: &Step) {
        match step.clone() {
            Step::Put { key, value, expires } if value.len() <= VALUE_BYTES_MAX => {
                let version = self.version;
                self.leader.0.insert(key.into(), VersionedValue { value, version, expires })
            }
            Step::Delete(key) => self.leader.0.remove(key.stored()),
            _ => panic!("the step on {:?} is no valid put or delete", step.key()),
        };
    }
}
