//! Counts page views from several threads with the `Counter` merge operator. An increment needs
//! neither a read nor an application-level lock.
//!
//! Run with `cargo run --release -p treering-lsm --example counter`.

use std::error::Error;
use std::thread;
use treering_lsm::{Counter, Db, KeyspaceOptions, Options, ReadOptions, WriteBatch, WriteOptions};

const THREAD_COUNT: u64 = 4;
const VIEWS_PER_THREAD: u64 = 50_000;
const PAGE_COUNT: u64 = 100;

fn main() -> Result<(), Box<dyn Error>> {
    let directory = std::env::temp_dir().join(format!("treering-counter-{}", std::process::id()));
    let db = Db::open(&directory, Options::default())?;
    let mut options = KeyspaceOptions::default();
    options.merge_operator = Some(Counter::NAME.to_owned());
    let views = db.create_keyspace("views", options)?;

    thread::scope(|scope| {
        let workers: Vec<_> = (0..THREAD_COUNT)
            .map(|thread| {
                let (db, views) = (&db, &views);
                scope.spawn(move || -> treering_lsm::Result<()> {
                    for view in 0..VIEWS_PER_THREAD {
                        // Skew the distribution so that some pages get more views than others.
                        let page = (view * 7 + thread) % PAGE_COUNT * (view % 3) / 2;
                        // The batch updates both counters atomically, even across a power failure.
                        let mut batch = WriteBatch::new();
                        batch.merge(
                            views,
                            format!("page/{page:03}").as_bytes(),
                            &Counter::add(1),
                        )?;
                        batch.merge(views, b"total", &Counter::add(1))?;
                        db.write(&batch, &WriteOptions::default())?;
                    }
                    Ok(())
                })
            })
            .collect();
        workers
            .into_iter()
            .try_for_each(|thread| thread.join().expect("a counting thread panicked"))
    })?;
    println!("{} views counted by {THREAD_COUNT} threads", THREAD_COUNT * VIEWS_PER_THREAD);

    let total = views.get(b"total")?.and_then(|value| Counter::value(&value));
    assert_eq!(total, Some((THREAD_COUNT * VIEWS_PER_THREAD) as i64));
    let mut pages = Vec::new();
    for entry in views.prefix(b"page/", &ReadOptions::default())? {
        let (page, value) = entry?;
        pages.push((Counter::value(&value).unwrap_or(0), page));
    }
    pages.sort_by(|a, b| b.cmp(a));
    println!("most viewed of {} pages:", pages.len());
    for (count, page) in pages.iter().take(5) {
        println!("  {:10} {}", count, page.escape_ascii());
    }

    // Compaction combines the merge operands, leaving one entry per counter.
    db.compact()?;
    println!("{} entries in tables", views.estimate(..)?.entries);
    drop(views);
    db.close()?;
    Db::destroy(&directory)?;
    Ok(())
}
