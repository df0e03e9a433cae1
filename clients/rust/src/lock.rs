//! A lock with a lease, background renewal and a fencing token.
//!
//! The lock is an entry with a TTL, whose value is a random owner ID. The Python client uses the
//! same protocol, so the two exclude each other.

use crate::conflicts::jitter;
use crate::{Error, ErrorReason, Expected, Keyspace, Level, Transaction, Value, Watch};
use bytes::Bytes;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

const TTL_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(365 * 24 * 3600);
/// The longest pause after a failed renewal.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// The least time between attempts to take over an expired lock.
const TAKEOVER_DELAY_MIN: Duration = Duration::from_millis(100);

/// One owner's claim on a lock entry.
#[derive(Debug)]
struct Lease {
    keyspace: Keyspace,
    key: Bytes,
    owner: Bytes,
    ttl: Duration,
    /// The time until which the lease is certain. Once it has passed, it is never raised again.
    valid_until: watch::Sender<Instant>,
}

impl Lease {
    fn if_owned(&self) -> Transaction {
        Transaction::new(self.key.clone()).require("", Expected::Value(self.owner.clone()))
    }

    /// Runs a conditional transaction, and returns whether its condition held.
    async fn run(&self, transaction: Transaction) -> Result<bool, Error> {
        match self.keyspace.transact(transaction).await {
            Err(Error::ConditionFailed { .. }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn renew(&self) -> Result<bool, Error> {
        self.run(self.if_owned().touch("", self.ttl)).await
    }

    async fn release(&self) -> Result<bool, Error> {
        self.run(self.if_owned().delete("")).await
    }

    /// Returns the end of a lease that was requested at `sent_at`, with a margin for the clocks.
    fn end(&self, sent_at: Instant) -> Instant {
        sent_at + self.ttl - self.ttl / 10
    }

    /// Renews a lease that was requested at `sent_at`, until it is lost.
    async fn keep(self: Arc<Lease>, sent_at: Instant) {
        let (mut renew_at, mut end) = (sent_at + self.ttl / 3, self.end(sent_at));
        loop {
            sleep_until(renew_at).await;
            let sent_at = Instant::now();
            if sent_at >= end {
                return;
            }
            match timeout_at(end, self.renew()).await {
                Ok(Ok(true)) => self.valid_until.send_modify(|valid_until| {
                    if Instant::now() < end {
                        (renew_at, end) = (sent_at + self.ttl / 3, self.end(sent_at));
                        *valid_until = end;
                    }
                }),
                // An error that persists ends the lease, which `Lock::lost` reports.
                Ok(Err(_)) => sleep(jitter(RETRY_DELAY_MAX.min(self.ttl / 10))).await,
                Ok(Ok(false)) | Err(_) => return self.valid_until.send_modify(|it| *it = sent_at),
            }
        }
    }
}

/// An acquired lock, returned by [`Keyspace::lock`]. A background task renews it after each third
/// of its TTL. Dropping it releases it in the background, if the runtime continues to run.
///
/// A process can lose a lock at any moment, for example during a pause. Protect writes to Treering
/// with [`Transaction::require_lock`], and those to other systems with [`Lock::token`].
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    lease: Arc<Lease>,
    token: u64,
    renewal: Option<AbortHandle>,
    /// Whether the entry may hold this owner ID.
    needs_release: bool,
}

/// The result of one attempt to acquire a lock.
enum Acquisition {
    Acquired(Lock),
    /// The lock had an owner at this version of its tablet.
    Held {
        version: u64,
        time_left: Duration,
    },
}

/// Returns the time until a value expires, by this machine's clock.
fn time_left(value: &Value) -> Duration {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    match value.expires_ms {
        0 => Duration::MAX,
        expires_ms => Duration::from_millis(expires_ms).saturating_sub(now),
    }
}

impl Lock {
    /// Creates a lock that is not held yet. Dropping it undoes an interrupted acquisition.
    fn new(keyspace: &Keyspace, key: Bytes, ttl: Duration) -> Result<Lock, Error> {
        if !TTL_RANGE.contains(&ttl) {
            let message = format!("the TTL of a lock must be from 100 ms to 365 days, not {ttl:?}");
            return Err(Error::Refused { reason: ErrorReason::Invalid, message });
        }
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(|error| Error::Refused {
            reason: ErrorReason::Unspecified,
            message: format!("cannot generate the owner ID of a lock: {error}"),
        })?;
        let lease = Arc::new(Lease {
            keyspace: Keyspace { is_synced: true, is_sloppy: None, ..keyspace.at(Level::Quorum) },
            key,
            owner: format!("{:032x}", u128::from_le_bytes(random)).into(),
            ttl,
            valid_until: watch::Sender::new(Instant::now()),
        });
        Ok(Lock { lease, token: 0, renewal: None, needs_release: true })
    }

    async fn acquire(mut self) -> Result<Acquisition, Error> {
        let (lease, mut sent_at) = (Arc::clone(&self.lease), Instant::now());
        let claim = Transaction::new(lease.key.clone()).require("", Expected::Absent);
        let claim = claim.put_with_ttl("", lease.owner.clone(), lease.ttl);
        // A node that could not renew the lock rejects this step, and so the whole claim.
        let claim = claim.touch("", lease.ttl);
        self.token = match lease.keyspace.transact(claim).await {
            Err(Error::ConditionFailed { current, tablet_version, .. }) => {
                self.needs_release = false;
                let time_left = current.iter().flatten().next().map_or(Duration::ZERO, time_left);
                return Ok(Acquisition::Held { version: tablet_version, time_left });
            }
            result => result?.version(),
        };
        // A slow acquisition, as during an election, may have used up the lease.
        if sent_at.elapsed() > lease.ttl / 3 {
            sent_at = Instant::now();
            if !lease.renew().await? {
                return Ok(Acquisition::Held { version: self.token, time_left: Duration::ZERO });
            }
        }
        lease.valid_until.send_replace(lease.end(sent_at));
        self.renewal = Some(tokio::spawn(lease.keep(sent_at)).abort_handle());
        Ok(Acquisition::Acquired(self))
    }

    /// Returns the fencing token, which is larger than that of every earlier holder. Renewals do
    /// not change it. Another system should reject a token below the largest that it has seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns true if a renewal has found the entry gone or replaced, or none has succeeded for
    /// 90% of the TTL. A lost lock stays lost. This sends no request.
    pub fn is_lost(&self) -> bool {
        let valid_until = self.lease.valid_until.borrow();
        Instant::now() >= *valid_until
    }

    /// Waits until [`Lock::is_lost`]. Cancel safe.
    pub async fn lost(&self) {
        let mut valid_until = self.lease.valid_until.subscribe();
        while !self.is_lost() {
            let end = *valid_until.borrow_and_update();
            // Both results only require another check.
            let _ = timeout_at(end, valid_until.changed()).await;
        }
    }

    /// Releases the lock. Returns false if it had expired, or was deleted or replaced.
    ///
    /// # Errors
    /// See [`Keyspace::put`]. The lock then ends after its TTL at the latest.
    pub async fn release(mut self) -> Result<bool, Error> {
        self.renewal.iter().for_each(AbortHandle::abort);
        let result = self.lease.release().await;
        self.needs_release = false;
        result
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.renewal.iter().for_each(AbortHandle::abort);
        if let (true, Ok(runtime)) = (self.needs_release, tokio::runtime::Handle::try_current()) {
            let lease = Arc::clone(&self.lease);
            // If this fails, the entry expires.
            runtime.spawn(async move { lease.release().await });
        }
    }
}

impl Transaction {
    /// Adds the condition that `lock` is still held. The lock may be in any partition or keyspace,
    /// and later conditions and steps stay in the current one.
    pub fn require_lock(self, lock: &Lock) -> Transaction {
        let Lease { keyspace, key, owner, .. } = &*lock.lease;
        self.require_elsewhere(keyspace, key.clone(), Expected::Value(owner.clone()))
    }
}

impl Keyspace {
    /// Acquires the lock `key` in a raft keyspace, and waits for as long as it has another owner.
    /// If the holder dies, the lock is free after `ttl`, which should be several seconds so that it
    /// outlasts an election. Waiters have no order, and the lock is not reentrant.
    ///
    /// Cancel safe, so `tokio::time::timeout` can limit the wait.
    ///
    /// # Errors
    /// The reason is [`ErrorReason::Invalid`] unless `ttl` is from 100 ms to 365 days. See also
    /// [`Keyspace::transact`].
    pub async fn lock(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Lock, Error> {
        let key = key.into();
        loop {
            let (version, time_left) = match Lock::new(self, key.clone(), ttl)?.acquire().await? {
                Acquisition::Acquired(lock) => return Ok(lock),
                Acquisition::Held { version, time_left } => (version, time_left),
            };
            // A watch reports an expiry only when the node deletes the entry, which can be much
            // later. The TTL limits the wait in case this machine's clock is behind.
            let wait = time_left.min(ttl).max(TAKEOVER_DELAY_MIN);
            match timeout(wait, self.await_deletion(Watch::key(key.clone()).after(version))).await {
                Ok(Ok(()) | Err(Error::WatchGap { .. })) | Err(_) => {}
                Ok(Err(error)) => return Err(error),
            }
        }
    }

    /// Like [`Keyspace::lock`], but returns `None` if the lock has another owner.
    ///
    /// # Errors
    /// See [`Keyspace::lock`].
    pub async fn try_lock(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Option<Lock>, Error> {
        Ok(match Lock::new(self, key.into(), ttl)?.acquire().await? {
            Acquisition::Acquired(lock) => Some(lock),
            Acquisition::Held { .. } => None,
        })
    }

    async fn await_deletion(&self, watch: Watch) -> Result<(), Error> {
        let mut watch = self.watch(watch).await?;
        while watch.next_changes().await?.last().is_none_or(|change| change.value.is_some()) {}
        Ok(())
    }
}
