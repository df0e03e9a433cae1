//! Archives of format 1, which every later version must read. The files in `golden/` never change.
//! Each is a postcard map from the names of an archive's files to their bytes.

use super::LONG_MS;
use crate::Key;
use crate::base::entry::{Entry, position};
use crate::cluster::Host;
use crate::testing::model::bucket::Bucket;
use crate::testing::model::chance::run;
use crate::testing::model::cluster::{Cluster, settings};
use crate::testing::model::keyspace::deletion;
use crate::testing::model::snapshot::Snapshot;
use std::path::{Path, PathBuf};
use treering_client::proto::Value;

const ARCHIVES: [(&str, Option<Key>); 2] =
    [("v1-plain", None), ("v1-encrypted", Some(Key::new([7; 32])))];
const ENGINES: [&str; 2] = ["raft", "quorum"];
const STEP_COUNT: u64 = 4;

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/testing/golden").join(name)
}

fn entry(number: u64) -> Entry {
    let value = format!("value {number}").into();
    let value = Value { value, written_ms: 1, expires_ms: 2, version: number };
    Entry { values: vec![value], ..deletion(number) }
}

/// Returns a time at which each keyspace has the 8 entries from `step` on.
fn time_ms(step: u64) -> u64 {
    1_800_000_004_000 + 4000 * step
}

#[test]
fn golden_archives_restore() {
    for (name, key) in ARCHIVES {
        let files = postcard::from_bytes(&std::fs::read(path(name)).unwrap()).unwrap();
        let snapshot = Snapshot { files, key };
        run(0, async {
            assert_eq!(snapshot.verify().await, [""; 0]);
            for step in 0..STEP_COUNT {
                let mut expected = Vec::from_iter((step..step + 8).map(entry));
                expected.sort_by_key(position);
                for name in ENGINES {
                    assert_eq!(
                        snapshot.restore(name, Some(time_ms(step))).await.unwrap(),
                        expected
                    );
                }
            }
        });
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "writes the archives of a new format"]
    fn write_missing_golden_archives() {
        for (name, key) in ARCHIVES.into_iter().filter(|it| !path(it.0).exists()) {
            run(0, async {
                let mut cluster = Cluster::with_memory(Bucket::with_key(key), 1 << 20);
                let ids = ENGINES.map(|engine| cluster.create(engine, engine, 1));
                ids.iter().for_each(|id| cluster.write(*id, (0..8).map(entry)));
                cluster.start(settings(LONG_MS)).await;
                for step in 0..STEP_COUNT {
                    cluster.until("next step", |it| it.node.now_ms() > time_ms(step)).await;
                    ids.iter().for_each(|id| cluster.write(*id, [deletion(step), entry(step + 8)]));
                }
                cluster.catch_up().await;
                let packed = postcard::to_stdvec(&cluster.snapshot().files).unwrap();
                std::fs::write(path(name), packed).unwrap();
            });
        }
    }
}
