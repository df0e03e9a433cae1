"""Checks the Kv, reflection and health services of the node at HOST:PORT (the only argument).

The stubs generated from kv.proto must be on PYTHONPATH, and "locks" must be a raft keyspace.
"""

import sys

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)
from treering.v1 import kv_pb2, kv_pb2_grpc

channel = grpc.insecure_channel(sys.argv[1])
kv = kv_pb2_grpc.KvStub(channel)

kv.Put(kv_pb2.PutRequest(key=b"oak", value=b"600 years"))
found = kv.Get(kv_pb2.GetRequest(key=b"oak"))
assert [value.value for value in found.values] == [b"600 years"], found

mutations = [kv_pb2.Mutation(sort=b"%d" % year, value=b"ring") for year in (1901, 1900, 1902)]
kv.Write(kv_pb2.WriteRequest(key=b"yew", mutations=mutations))
pages = kv.Scan(kv_pb2.ScanRequest(key=b"yew", sort_from=b"1901"))
assert [entry.sort for page in pages for entry in page.entries] == [b"1901", b"1902"]

requests = [kv_pb2.PipeRequest(id=id, get=kv_pb2.GetRequest(key=b"oak")) for id in range(100)]
responses = {response.id: response for response in kv.Pipe(iter(requests))}
assert len(responses) == 100 and responses[7].found.values[0].value == b"600 years"

try:
    kv.Get(kv_pb2.GetRequest(keyspace="forest", key=b"oak"))
    raise SystemExit("reading a nonexistent keyspace should have failed")
except grpc.RpcError as error:
    assert error.code() == grpc.StatusCode.NOT_FOUND and "keyspace create" in error.details(), error

lock = kv_pb2.TransactRequest(
    keyspace="locks",
    key=b"report",
    conditions=[kv_pb2.Condition(exists=False)],
    steps=[kv_pb2.Step(put=kv_pb2.Step.Put(value=b"worker 1"))],
    options=kv_pb2.WriteOptions(timeout_ms=50_000),
)
taken = kv.Transact(lock)
watch = kv.Watch(kv_pb2.WatchRequest(keyspace="locks", key=b"report", after_version=0))
assert taken.verdict == kv_pb2.VERDICT_COMMITTED, taken
failed = next(kv.Pipe(iter([kv_pb2.PipeRequest(transact=lock)]))).transacted
assert failed.verdict == kv_pb2.VERDICT_CONDITION_FAILED, failed
assert failed.current[0].value.version == taken.version, failed
assert next(change for page in watch for change in page.changes).version == taken.version
watch.cancel()

services = ProtoReflectionDescriptorDatabase(channel).get_services()
assert {"treering.v1.Kv", "treering.v1.Admin", "grpc.health.v1.Health"} <= set(services), services

for service in ("treering.v1.Kv", ""):
    request = health_pb2.HealthCheckRequest(service=service)
    health = health_pb2_grpc.HealthStub(channel).Check(request)
    assert health.status == health_pb2.HealthCheckResponse.SERVING
