"""Locks: exclusion, renewal, fencing and loss."""

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock

import pytest
from launcher import wait_until
from nodes import TIMEOUT
from proxy import Proxy, hang, lose_response, reject

import treering
from treering import Client, Level, LockLostError, Transaction
from treering._core import lock as lease
from treering._proto import kv_pb2 as pb


def test_waiter_acquires_after_the_release(proxied: Client, proxy: Proxy, key: bytes) -> None:
    ledger = proxied.keyspace("ledger")
    second = ledger.lock(key, ttl=3600)
    with ThreadPoolExecutor() as threads, ledger.lock(key, ttl=3600) as first:
        assert first.token == ledger.get(key).version
        with pytest.raises(treering.LockTimeoutError), ledger.lock(key, wait=0):
            pass
        with pytest.raises(RuntimeError, match="not reentrant"):
            first.acquire()
        waiting = threads.submit(second.acquire)
        wait_until(lambda: proxy.requests["Watch"])
        assert not second.is_held
    assert waiting.result() and second.token > first.token
    assert not first.is_held and not first.wait_lost()
    shop, write = proxied.keyspace("shop"), Transaction(key).increment("")
    with pytest.raises(treering.ConditionFailedError, match="no longer held") as lost:
        shop.transact(first.guard(write))
    assert isinstance(lost.value, LockLostError) and lost.type is treering.GuardFailedError
    with pytest.raises(LockLostError):
        shop.transact(first.guard(Transaction(key).require("", exists=True).increment("")))
    with pytest.raises(treering.ConditionFailedError) as other:
        shop.transact(second.guard(write).require("", exists=True))
    assert other.type is treering.ConditionFailedError
    assert shop.transact(second.guard(write)).counter(0) == 1
    proxied.close()
    assert second.wait_lost(TIMEOUT)


def test_lock_is_renewed_until_it_is_replaced(ledger: Client, key: bytes) -> None:
    # A loaded machine can lose the shorter ones.
    for ttl in [0.3, 3, 30]:
        ledger.put(key, "a holder that has died", ttl=0.05)
        lock = ledger.lock(key, ttl=ttl)
        assert lock.acquire()
        if not lock.wait_lost(1.1 * ttl):
            break
    assert ledger.get(key).version > lock.token
    ledger.put(key, "another owner")
    assert lock.wait_lost(TIMEOUT)
    with pytest.raises(LockLostError):
        lock.release()
    assert ledger.get(key).text == "another owner"


def test_holder_that_is_cut_off_notices_the_loss(proxied: Client, proxy: Proxy, key: bytes) -> None:
    with pytest.raises(LockLostError), proxied.keyspace("ledger").lock(key, ttl=0.2) as lock:
        proxy.faults["Transact"] += [hang] * 10
        assert lock.wait_lost(TIMEOUT) and not lock.is_held
        proxy.faults["Transact"].clear()


def test_lease_ends_before_its_entry_expires(
    ledger: Client, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    now, ttl = 0.0, 365 * 86400
    monkeypatch.setattr(lease, "monotonic", lambda: now)
    monkeypatch.setattr(lease.Lease, "_renew", AsyncMock())
    monkeypatch.setattr(lease.Lease, "_stop_renewing", lambda _: None)
    lock = ledger.lock(key, ttl=ttl)
    assert lock.acquire()
    now = 0.89 * ttl
    assert lock.is_held
    now = 0.91 * ttl
    assert not lock.is_held


def test_lock_ignores_the_level_of_its_handle(proxied: Client, proxy: Proxy, key: bytes) -> None:
    for level in [Level.ONE, Level.ALL, 3]:
        ledger = proxied.keyspace("ledger").with_options(level=level, sloppy=True, synced=False)
        with ledger.lock(key, ttl=365 * 86400):
            pass
    sent = [it.options for it in proxy.requests["Transact"]]
    assert {(it.level, it.sloppy, it.unsynced) for it in sent} == {(pb.LEVEL_QUORUM, False, False)}


def test_unknown_acquisition_is_withdrawn(proxied: Client, proxy: Proxy, key: bytes) -> None:
    ledger = proxied.keyspace("ledger")
    proxy.faults["Transact"] += [lose_response, reject("FORGOTTEN")]
    with pytest.raises(treering.UnknownOutcomeError):
        ledger.lock(key, ttl=3600, wait=0).acquire()
    wait_until(lambda: not ledger.get(key))


def test_wait_outlasts_an_outage(proxied: Client, proxy: Proxy, key: bytes) -> None:
    ledger = proxied.keyspace("ledger")
    ledger.ping()
    impatient = ledger.with_options(timeout=1)
    proxy.faults["Transact"] += [hang] * 2
    with impatient.lock(key, ttl=3600, wait=TIMEOUT) as lock:
        assert lock.token == ledger.get(key).version and not proxy.faults["Transact"]
    proxy.faults["Transact"] += [hang] * 100
    with pytest.raises((treering.UnavailableError, treering.UnknownOutcomeError)):
        impatient.lock(key, wait=0.1).acquire()


def test_waiter_replaces_its_own_unknown_acquisition(
    proxied: Client, proxy: Proxy, key: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    ledger = proxied.keyspace("ledger")
    monkeypatch.setattr(lease.Lease, "_withdraw", AsyncMock())
    proxy.faults["Transact"] += [lose_response, reject("FORGOTTEN")]
    with ledger.lock(key, ttl=3600, wait=TIMEOUT) as lock:
        assert lock.token == ledger.get(key).version and not proxy.requests["Watch"]
