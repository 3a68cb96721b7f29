"""The catalog workload: each client registers instances of one service on its own node, and lists all instances."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from coordd.messages.client import Consistency, Read
from coordd.messages.command import CommandResult, Deregister, Register, ServiceDefinition
from coordd.messages.query import ServiceHealth
from tests.correctness.sim.clients.keys import check_read
from tests.correctness.sim.clients.requester import Answer

if TYPE_CHECKING:
    from tests.correctness.sim.clients.workload import Client


SERVICE = "web"
INSTANCES = 3


class InstanceWork:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._rng = client.rng
        self.kinds: dict[str, Callable[[], None]] = {
            "register": self._register,
            "deregister": self._deregister,
            "instances": self._list,
        }

    def _register(self) -> None:
        instance = ServiceDefinition(f"i{self._rng.randrange(INSTANCES)}", SERVICE, port=self._rng.randint(1, 9))
        self._write(Register(f"node-{self._client.name}", "10.0.0.1", services=(instance,)))

    def _deregister(self) -> None:
        """Deregister one instance, or the whole node."""
        instance = self._rng.choice(["", *(f"i{number}" for number in range(INSTANCES))])
        self._write(Deregister(f"node-{self._client.name}", service_id=instance))

    def _write(self, command: Register | Deregister) -> None:
        def written(result: CommandResult | None) -> None:
            self._client.done("writes" if result is not None else "")

        self._client.requester.write(command, written)

    def _list(self) -> None:
        consistency: Consistency = self._rng.choice(["default", "consistent", "stale"])
        client = self._client

        def answered(answer: Answer | None) -> None:
            body = check_read(client, ("service", SERVICE), consistency, answer) if answer else None
            client.done("lists" if body is not None else "")

        client.requester.ask(Read(ServiceHealth(SERVICE), consistency), True, answered)
