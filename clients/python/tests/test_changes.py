"""Change streams."""

from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from proxy import Forward, Proxy, break_after_first, reject

import treering
from treering import Client, Put
from treering._proto import kv_pb2 as pb


def test_scan_and_cursor_cover_every_change(shop: Client, key: bytes) -> None:
    keys = sorted(key + b"%d" % number for number in range(20))
    shop.put_many(dict.fromkeys([*keys, b"other"], "1"), ttl=3600)
    segments = [list(shop.changes(prefix=key, segment=(index, 2))) for index in range(2)]
    assert sorted(it.key for segment in segments for it in segment) == keys

    scan = shop.changes(prefix=key, start="scan")
    assert not scan.has_caught_up
    assert sorted(it.key for it in scan if it.is_scanned and it.expires_at) == keys
    assert scan.has_caught_up and scan.poll() == []
    version = shop.delete(keys[0]).version
    (change,) = shop.changes(prefix=key, cursor=scan.cursor)
    assert (change.key, change.value, change.version) == (keys[0], None, version)
    assert change.is_old_known and change.old.value == b"1" and not change.is_expired
    expiries = shop.changes(prefix=keys[0], start="now", follow=True)
    shop.put(keys[0], "2", ttl=0.01)
    assert next(it for it in expiries if it.value is None).is_expired


def test_broken_stream_repeats_and_omits_nothing(proxied: Client, proxy: Proxy, key: bytes) -> None:
    def break_after_a_change(forward: Forward, context: Any) -> Iterator[bytes]:
        for response in forward():
            yield response
            if pb.ChangesResponse.FromString(response).changes:
                context.abort(grpc.StatusCode.UNAVAILABLE, "the stream broke")

    shop = proxied.keyspace("shop")
    shop.put(key, "before")
    proxy.faults["Changes"] += [break_after_first, break_after_a_change]
    with shop.changes(prefix=key, start="now", follow=True) as stream:
        shop.write(key, [Put("a", ""), Put("b", "")])
        assert next(stream).sort == b"a"
        within = stream.cursor
        assert next(stream).sort == b"b"
        shop.put(key, "", sort="c")
        assert next(stream).sort == b"c"
    assert list(stream) == [] and len(proxy.requests["Changes"]) >= 3
    assert [it.sort for it in shop.changes(prefix=key, cursor=within)][-2:] == [b"b", b"c"]


def test_gap_is_a_typed_error(proxied: Client, proxy: Proxy) -> None:
    proxy.faults["Changes"] += [break_after_first, reject("CHANGES_GAP")]
    with pytest.raises(treering.ChangesGapError):
        list(proxied.keyspace("shop").changes(follow=True))


def test_poll_returns_on_catching_up(shop: Client, key: bytes) -> None:
    with shop.changes(prefix=key, start="now", follow=True) as stream:
        assert stream.poll() == [] and stream.has_caught_up
        shop.put(key, "1")
        assert [it.value for it in stream.poll()] == [b"1"]


def test_segments_end_at_one_version(shop: Client, key: bytes) -> None:
    keys = sorted(key + b"%d" % number for number in range(20))
    segments = [(0, 2), (1, 2)]
    version = max(it.version for it in shop.put_many(dict.fromkeys(keys, "1")))
    opened = [shop.changes(prefix=key, segment=it) for it in segments]
    until = max(it.latest_version for it in opened)
    assert until >= version
    for stream in opened:
        stream.close()

    ended = [shop.changes(prefix=key, segment=it, until=until) for it in segments]
    assert sorted(it.key for stream in ended for it in stream) == keys
    shop.put_many(dict.fromkeys(keys, "2"))
    for segment, stream in zip(segments, ended, strict=True):
        assert not list(
            shop.changes(prefix=key, segment=segment, cursor=stream.cursor, until=until)
        )
    with pytest.raises(treering.InvalidRequestError, match="scan"):
        list(shop.changes(start="scan", until=until))


def test_stream_that_follows_resumes_after_until(proxied: Client, proxy: Proxy, key: bytes) -> None:
    def break_after_the_later_change(forward: Forward, context: Any) -> Iterator[bytes]:
        for response in forward():
            yield response
            if b"later" in (it.sort for it in pb.ChangesResponse.FromString(response).changes):
                context.abort(grpc.StatusCode.UNAVAILABLE, "the stream broke")

    shop = proxied.keyspace("shop")
    until = shop.put(key, "", sort="first").version
    shop.put(key, "", sort="later")
    proxy.faults["Changes"] += [break_after_the_later_change]
    with shop.changes(prefix=key, until=until, follow=True) as stream:
        assert [next(stream).sort, next(stream).sort] == [b"first", b"later"]
        shop.put(key, "", sort="last")
        assert next(stream).sort == b"last"
    assert len(proxy.requests["Changes"]) >= 2
