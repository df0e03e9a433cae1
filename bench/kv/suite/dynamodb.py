"""The servers of the DynamoDB rows: Treering, its baselines, and other implementations."""

from dataclasses import replace

from plan import (
    CALLS,
    CALLS_UNSHARED,
    CURRENT,
    DYNALITE,
    DYNOXIDE,
    DYNOXIDE_FILE,
    MOTO,
    TENFOLD,
)
from systems import Client, RaftTreering, System, Treering, threads_title


class DynamoDbServer(System):
    """A single server of the DynamoDB API."""

    # Each request of the load has 10 items.
    load_client_count = 32
    # Set by `start`.
    api_address: str

    def clients(self) -> list[Client]:
        flags = ("--target", "dynamodb", "--nodes", self.api_address, "--threads")
        return [Client(threads_title(it), (*flags, str(it))) for it in self.thread_counts()]


class DynamoDbTreering(DynamoDbServer, Treering):
    flushes_load = True

    def start(self, node_count: int) -> None:
        self.api_address = self.add_node(dynamodb=True).dynamodb_address


class TenfoldTreering(DynamoDbTreering):
    record_factor = 10


class CallsTreering(RaftTreering):
    """A node whose clients make one gRPC call per operation, on a few shared connections."""

    # As many as the keyspace of the DynamoDB API has.
    keyspace_flags = ("--tablets", "16")
    client_flags: tuple[str, ...] = ("--target", "calls")
    flushes_load = True


class UnsharedCallsTreering(CallsTreering):
    """Gives each client its own connection, as HTTP/1.1 does, so calls share no system calls."""

    def start(self, node_count: int) -> None:
        self.client_flags += ("--connections", str(self.parameters.clients))
        super().start(node_count)


class Emulator(DynamoDbServer):
    """dynalite, dynoxide or moto. By default, each keeps its tables only in memory."""

    arguments: tuple[str, ...] = ()

    def start(self, node_count: int) -> None:
        server = self.add_server()
        self.api_address = server.address
        self.spawn(server, "--host", server.host, "--port", server.port, *self.arguments)
        self.wait_for_listener(server)


class FileDynoxide(Emulator):
    arguments = ("--db-path", "tables.sqlite")


class Moto(Emulator):
    def start(self, node_count: int) -> None:
        # These saturate its interpreter. With many more, queries would time out.
        self.parameters = replace(self.parameters, clients=min(self.parameters.clients, 2))
        super().start(node_count)


DYNAMODB_KINDS: dict[str, type[System]] = {
    CURRENT: DynamoDbTreering,
    TENFOLD: TenfoldTreering,
    CALLS: CallsTreering,
    CALLS_UNSHARED: UnsharedCallsTreering,
    DYNOXIDE_FILE: FileDynoxide,
    DYNOXIDE: Emulator,
    DYNALITE: Emulator,
    MOTO: Moto,
}
