//! The first phase of a cycle: random operations until the database rejects ordinary writes.

use super::Stop;
use super::driver::{Api, Driver};
use super::generator::Generator;
use crate::workload::Commit;
use std::time::Duration;
use treering_lsm::Db;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Batch,
    MarkedBatch,
    LargeBatch,
    Ingest,
    Step,
    Flush,
    Compact,
    Wait,
    Reopen,
    AddPin,
    ReleasePins,
    TakeHeadroom,
    TakeReserve,
    ReturnSpace,
}

/// Runs random operations until the database is full.
pub(super) fn fill(
    driver: &mut Driver<'_>,
    generator: &mut Generator<'_>,
    ingests: &[Commit],
) -> Result<(), Stop> {
    let weights = weights(driver);
    loop {
        let operation = driver.random.weighted(&weights);
        let is_accepted = execute(operation, driver, generator, ingests)?;
        // A large write can be rejected while smaller ones fit.
        if !is_accepted && !driver.db().health().accepts_writes() {
            return Ok(());
        }
    }
}

/// Returns the frequencies of the operations. A rare one with a weight of 1 occurs about once in
/// the batches that fill the volume, whatever their size.
fn weights(driver: &Driver<'_>) -> [(Operation, u64); 14] {
    let config = driver.config;
    let change_bytes = config.key_bytes as u64 + config.value_bytes.iter().sum::<u64>() / 2;
    let batch_count = config.capacity_bytes / (3 * change_bytes);
    let when = |condition: bool, weight: u64| u64::from(condition) * weight;
    [
        (Operation::Batch, batch_count),
        (Operation::MarkedBatch, 1 + batch_count / 100),
        (Operation::LargeBatch, when(config.has_bulk_writes, 4)),
        (Operation::Ingest, when(config.has_bulk_writes, 3)),
        (Operation::Step, when(!config.has_threads, batch_count * config.step_weight / 1_000)),
        (Operation::Flush, 4),
        (Operation::Compact, when(config.has_manual_compactions, 2)),
        (Operation::Wait, when(!config.has_threads, 6)),
        (Operation::Reopen, 1),
        (Operation::AddPin, when(config.has_pins, 6)),
        (Operation::ReleasePins, 3),
        (Operation::TakeHeadroom, when(config.has_other_program, 2)),
        (Operation::TakeReserve, when(config.has_other_program, 2)),
        (Operation::ReturnSpace, when(config.has_other_program, 1)),
    ]
}

/// Returns false if the operation is a write that was rejected.
fn execute(
    operation: Operation,
    driver: &mut Driver<'_>,
    generator: &mut Generator<'_>,
    ingests: &[Commit],
) -> Result<bool, Stop> {
    let capacity_bytes = driver.config.capacity_bytes;
    match operation {
        Operation::Batch => return driver.commit(&generator.commit(), Api::Plain),
        Operation::MarkedBatch => return driver.commit(&generator.commit(), Api::Marked),
        Operation::LargeBatch => {
            let bytes = capacity_bytes >> (3 + driver.random.below(4));
            driver.counters.record("large_batches", 1);
            return driver.commit(&generator.puts(bytes), Api::Plain);
        }
        Operation::Ingest => {
            let number = driver.random.below(ingests.len() as u64) as usize;
            driver.counters.record("ingests", 1);
            return driver.commit(&ingests[number], Api::Ingest(number));
        }
        Operation::Step => {
            driver.call("step", Db::step)?;
        }
        Operation::Flush => {
            if driver.call("flush", Db::flush)?.is_some() {
                driver.model.record_durable();
            }
        }
        Operation::Compact => {
            driver.call("compact", Db::compact)?;
        }
        Operation::Wait => driver.clock.sleep(Duration::from_secs(driver.random.below(30))),
        Operation::Reopen => driver.reopen()?,
        Operation::AddPin => driver.add_pin()?,
        Operation::ReleasePins => driver.release_pins()?,
        Operation::TakeHeadroom => {
            let reserve_bytes = driver.db().stats().disk_reserve_bytes;
            driver.volume.take_headroom(reserve_bytes)?;
        }
        Operation::TakeReserve => {
            driver.volume.take_reserve(*driver.random.pick(&[0, 0, 5_000, capacity_bytes / 64]))?;
            driver.counters.record_fault("reserve_taken", 1);
        }
        Operation::ReturnSpace => driver.volume.return_space()?,
    }
    Ok(true)
}
