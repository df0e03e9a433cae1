//! Fuzzes the stored records of the quorum engine, the causal contexts that clients pass back,
//! watermarks and stored keys.
//!
//! ```text
//! input:  kind u8 │ encoding
//!         0: a record    1: length u16 │ record │ record to merge into it
//!         2: a causal context    3: a watermark    4: a key
//! ```
//!
//! Invariant: each is rejected or round-trips. The readers that skip parts of a record agree with
//! the full decoder. The merge of two records round-trips. A cluster responds to a write with any
//! causal context, and the key can be overwritten afterwards. Memory use is in proportion to the
//! input.

use crate::input::{Input, put_part};
use crate::nodes::{self, KEYSPACE};
use crate::{Target, memory, round_trip};
use bytes::Bytes;
use treering_replication::base::coding::Reencode;
use treering_replication::base::ids::NodeId;
use treering_replication::base::time::Timestamp;
use treering_replication::request::{Level, Read, Response};
use treering_replication::storage::{ColumnFamily, Key};
use treering_replication::version::{
    CausalContext, Conflict, Dot, Incarnation, OperationId, Put, Record, RecordView, Sibling,
    Watermark,
};

pub(crate) const TARGET: Target = Target {
    name: "record",
    invariant: "a record or causal context is rejected or round-trips, and all its readers agree",
    run: |data| _ = accepts(data),
    seeds,
};

const RECORD: u8 = 0;
const MERGE: u8 = 1;
const CONTEXT: u8 = 2;
const WATERMARK: u8 = 3;
const KEY: u8 = 4;

pub(crate) fn accepts(data: &[u8]) -> bool {
    let mut input = Input::new(data);
    let kind = input.u8() % (KEY + 1);
    let bytes = Bytes::copy_from_slice(input.rest());
    memory::in_proportion(data.len(), || match kind {
        RECORD => check_record(&bytes).is_some(),
        MERGE => check_merge(input.part(), input.rest()).is_some(),
        CONTEXT => postcard::from_bytes(&bytes).map(check_context).is_ok(),
        WATERMARK => Watermark::decode(&bytes).map(|it| assert_eq!(it.encode(), bytes)).is_ok(),
        _ => Key::from_stored(bytes).map(check_key).is_ok(),
    })
}

fn check_record(stored: &Bytes) -> Option<Record> {
    assert!(Record::stored_head_length(stored) <= stored.len());
    round_trip::is_accepted(stored, Reencode::record_envelope).then_some(())?;
    let record = Record::decode_stored(stored).expect("the record was accepted");
    let wire = assert_round_trips(&record);
    match (RecordView::parse(&wire, 0), record.siblings()) {
        (Some(view), [sibling]) => {
            let value = sibling.value.as_deref().filter(|_| sibling.is_live(0));
            assert_eq!(
                (view.value, view.time, view.expires),
                (value, sibling.time, sibling.expires)
            );
            let mut context = Vec::new();
            view.put_causal_context(&mut context);
            assert_eq!(context, encode_context(&record.causal_context()));
        }
        (view, siblings) => assert!(view.is_none() && siblings.len() != 1, "{record:?}"),
    }
    assert!(record.live(0).len() <= record.siblings().len());
    Some(record)
}

fn assert_round_trips(record: &Record) -> Bytes {
    let wire = record.encode().into();
    assert_eq!(Record::decode(&wire).ok().as_ref(), Some(record));
    wire
}

/// A replica stores the merge of any record that it could decode, and must be able to read it back.
fn check_merge(local: &[u8], remote: &[u8]) -> Option<()> {
    let [local, remote] =
        [local, remote].map(|bytes| Record::decode_stored(&Bytes::copy_from_slice(bytes)).ok());
    let (local, remote) = (local?, remote?);
    for conflict in [Conflict::Siblings, Conflict::LastWriterWins] {
        let mut merged = local.clone();
        merged.merge(&remote, conflict, &Watermark::NONE, &Watermark::NONE);
        assert_round_trips(&merged);
    }
    Some(())
}

fn encode_context(context: &CausalContext) -> Vec<u8> {
    postcard::to_allocvec(context).expect("encoding into memory cannot fail")
}

fn check_context(context: CausalContext) {
    assert_eq!(postcard::from_bytes(&encode_context(&context)).as_ref(), Ok(&context));
    let mut cluster = nodes::cluster("quorum");
    let mut write = nodes::put("oak", "leaf", 2);
    write.entries[0].seen = Some(context);
    cluster.execute(2, KEYSPACE, write);
    // A context that covers future writes makes their coordinator start a new incarnation first.
    let is_overwritten = (0..10).any(|_| {
        let response = cluster.execute(3, KEYSPACE, nodes::put("oak", "last", 0));
        cluster.advance_time(50_000);
        matches!(response, Response::Written(_))
    });
    assert!(is_overwritten, "the key accepts no more writes");
    let response = cluster.execute(1, KEYSPACE, Read::keys([nodes::key("oak")], Level::All));
    let Response::Read(page) = response else { panic!("{response:?}") };
    let values: Vec<_> = page.entries[0].values.iter().map(|it| &it.value[..]).collect();
    assert_eq!(values, [b"last"]);
}

fn check_key(key: Key) {
    let (partition, sort) = key.parts().expect("the key was accepted");
    assert_eq!(Key::new(partition, sort).ok(), Some(key));
}

/// Returns the versions of a record: with siblings, tombstones, retries and evicted operations.
fn versions() -> Vec<Record> {
    let mut record = Record::default();
    let write = |number: u64| {
        let incarnation = Incarnation { node: NodeId(1 + number % 3), birth: 1 << 30 };
        let sibling = Sibling {
            dot: Dot { incarnation, counter: 50 * number },
            time: Timestamp::from_millis((1 << 40) + number),
            operation: OperationId(number - 1),
            is_again: number == 3,
            expires: number.is_multiple_of(2).then_some(1 << 41),
            value: (number != 4).then(|| Bytes::from_static(b"acorn")),
        };
        let seen = if number < 5 { CausalContext::EMPTY } else { record.causal_context() };
        record.put(Put { sibling, seen: Some(seen) }, Conflict::Siblings);
        record.clone()
    };
    (1..=13).map(write).step_by(3).collect()
}

fn seeds() -> Vec<Vec<u8>> {
    let (mut seeds, records) = (Vec::new(), versions());
    let mut add = |kind: u8, bytes: &[u8]| seeds.push([&[kind], bytes].concat());
    let mut watermark = Watermark::NONE;
    for (record, other) in records.iter().zip(records.iter().cycle().skip(1)) {
        let wire = record.encode().into();
        add(RECORD, &Reencode::record_envelope(&wire).expect("the record is valid"));
        add(RECORD, &wire);
        let mut pair = Vec::new();
        put_part(&mut pair, &wire);
        other.encode_to(&mut pair);
        add(MERGE, &pair);
        record.context().last_dots().for_each(|dot| watermark.raise(dot));
    }
    let stored = nodes::stored(&nodes::cluster("quorum"), ColumnFamily::Records(KEYSPACE));
    let (key, record) = &stored.concat()[0];
    let current = Record::decode_stored(record).expect("the record is valid");
    for record in [&Record::default(), &records[1], &current] {
        add(CONTEXT, &encode_context(&record.causal_context()));
    }
    add(WATERMARK, &watermark.encode());
    add(KEY, key);
    seeds
}
