//! The binary encoding of a placement: round trips, format stability, and rejection of corrupt
//! input.

use super::cluster::Cluster;
use treering_random::Random;
use treering_replication::Error;
use treering_replication::base::ids::NodeId;
use treering_replication::base::token::Tablets;
use treering_replication::placement::Placement;
use xxhash_rust::xxh3::xxh3_64;

fn expect_malformed(bytes: &[u8]) -> String {
    match Placement::decode(bytes) {
        Err(Error::Malformed { what: "placement", detail }) => detail,
        other => panic!("{other:?}"),
    }
}

/// Recomputes the trailing checksum.
fn fix_checksum(bytes: &mut [u8]) {
    if let Some((body, checksum)) = bytes.split_last_chunk_mut::<8>() {
        *checksum = xxh3_64(body).to_le_bytes();
    }
}

#[test]
fn version_1_encoding_is_stable() {
    // The metadata log stores this encoding.
    let ids = [7, 300, 300, 9].map(NodeId).to_vec();
    let placement = Placement::from_lists(Tablets::new(2).unwrap(), 2, ids).unwrap();
    let bytes = placement.encode().unwrap();
    let body = [
        b"TRPL\x01\0\x02\0\x02\0\0\0\x03\0\0\0".as_slice(),
        b"\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x2c\x01\0\0\0\0\0\0",
        b"\0\0\x02\0\x02\0\x01\0",
    ]
    .concat();
    assert_eq!(bytes[..bytes.len() - 8], body);
    assert_eq!(bytes[bytes.len() - 8..], xxh3_64(&body).to_le_bytes());
    assert_eq!(Placement::decode(&bytes).unwrap(), placement);
}

#[test]
fn encoding_round_trips() {
    let mut random = Random::new(11);
    for _ in 0..50 {
        let placement = Cluster::generate(&mut random).place(None).unwrap();
        let bytes = placement.encode().unwrap();
        assert_eq!(Placement::decode(&bytes).unwrap(), placement);
    }
}

#[test]
fn corrupt_or_truncated_encoding_is_rejected() {
    let mut random = Random::new(12);
    let mut cluster = Cluster::generate(&mut random);
    cluster.tablets = Tablets::new(64).unwrap();
    let bytes = cluster.place(None).unwrap().encode().unwrap();
    for offset in 0..bytes.len() {
        let mut corrupt = bytes.clone();
        corrupt[offset] ^= 1 << random.below(8);
        expect_malformed(&corrupt);
        expect_malformed(&bytes[..offset]);
    }
    expect_malformed(&[&bytes[..], &[0]].concat());
}

#[test]
fn mutated_encoding_with_valid_checksum_is_rejected_or_round_trips() {
    // Any input that decodes must encode back to the same bytes.
    let seed = 13;
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let (mut decoded_count, mut rejected_count) = (0, 0);
    for _ in 0..200 {
        let mut cluster = Cluster::generate(&mut random);
        cluster.tablets = Tablets::new(1 << random.below(7)).unwrap();
        let bytes = cluster.place(None).unwrap().encode().unwrap();
        for _ in 0..100 {
            let mut mutated = bytes.clone();
            for _ in 0..1 + random.below(3) {
                // Favour the 16-byte header, where a mutation is most likely to pass validation.
                let offset = match random.below(3) {
                    0 => random.below(16.min(mutated.len() as u64)),
                    _ => random.below(mutated.len() as u64),
                } as usize;
                match random.below(4) {
                    0 => mutated[offset] = random.next_u64() as u8,
                    1 => mutated[offset] = [0, 1, 2, 0xff][random.below(4) as usize],
                    2 => mutated.truncate(offset.max(1)),
                    _ => mutated.insert(offset, random.next_u64() as u8),
                }
            }
            fix_checksum(&mut mutated);
            match Placement::decode(&mutated) {
                Ok(placement) => {
                    assert_eq!(placement.encode().unwrap(), mutated);
                    decoded_count += 1;
                }
                Err(Error::Malformed { .. }) => rejected_count += 1,
                Err(error) => panic!("{error}"),
            }
        }
        let mut noise: Vec<u8> = (0..random.below(200)).map(|_| random.next_u64() as u8).collect();
        fix_checksum(&mut noise);
        expect_malformed(&noise);
    }
    println!("{decoded_count} decoded, {rejected_count} rejected");
    assert!(decoded_count > 100 && rejected_count > 1000);
}

#[test]
fn newer_version_and_huge_node_count_are_rejected() {
    let ids = vec![NodeId(1)];
    let bytes = Placement::from_lists(Tablets::new(1).unwrap(), 1, ids).unwrap().encode().unwrap();
    let mut newer = bytes.clone();
    newer[4] = 2;
    assert!(
        expect_malformed(&newer)
            .contains("unsupported format version 2, expected 1; upgrade this node")
    );
    let mut huge = bytes;
    huge[12..16].fill(0xff);
    fix_checksum(&mut huge);
    assert!(expect_malformed(&huge).contains("4294967295 nodes"));
}

#[test]
fn invalid_replica_lists_are_rejected() {
    let tablets = Tablets::new(2).unwrap();
    let build = |count, ids: &[u64]| {
        let ids = ids.iter().map(|&id| NodeId(id)).collect();
        Placement::from_lists(tablets, count, ids).map_err(|error| error.to_string())
    };
    assert!(
        build(2, &[1, 2, 3, 3]).unwrap_err().contains("node 3 appears twice in the list of t1")
    );
    assert!(build(2, &[1, 2, 3]).unwrap_err().contains("expected 4 node ids, got 3"));
    assert!(build(0, &[]).unwrap_err().contains("replicas per tablet, got 0"));
    assert!(build(17, &[]).unwrap_err().contains("replicas per tablet, got 17"));
    assert_eq!(build(1, &[4, 4]).unwrap().nodes(), [NodeId(4)]);
}
