"""What the agent knows of the engine's containers, and which services follow from it. No I/O.

The services depend only on each container's latest inspection, and not on the order of changes.
Containers without labels are known too, because others may use their networks.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

import msgspec

from coordd_agent.containers.addresses import Attachment, attachment_of
from coordd_agent.containers.labels import Description, describe
from coordd_agent.containers.replies import Container, Event, Network, Summary
from coordd_agent.services.registrations import MAX_SERVICES

MAX_CONTAINERS = 1_000
"""How many containers with labels are registered."""
MAX_BYTES = 16 * 1024 * 1024
"""The encoded size of all known containers. An ordinary one takes 400 bytes."""
RECHECKED = 10
"""How many containers each listing has inspected again, in turn, for changes that no list shows."""
_MAX_OWNERS = 8
"""The longest chain of containers that each use the next one's network."""


class Host(NamedTuple):
    networks: Mapping[str, Network]
    address: str
    """The node's address in the catalog."""
    ipv6: str | None
    """See `attachment_of`."""
    is_podman_4: bool


class Snapshot(NamedTuple):
    containers: Mapping[str, Container]
    uninspected: Mapping[str, Sequence[str]]
    host: Host


class Inventory:
    def __init__(self) -> None:
        self.containers: dict[str, Container] = {}
        """By id, the least recently inspected first."""
        self.uninspected: dict[str, list[str]] = {}
        """The names of listed containers that have not been inspected yet, by id."""
        self._probably_gone: set[str] = set()
        """Known containers that the last list lacks, or whose exit has been reported since."""
        self._bytes = 0

    def compare(self, summaries: Sequence[Summary]) -> list[str]:
        """Take a new list, and return the ids of the containers to inspect, the most urgent first."""
        self._probably_gone = self.containers.keys() - {summary.id for summary in summaries}
        self.uninspected = {summary.id: summary.names for summary in summaries if summary.id not in self.containers}
        differing = [
            summary.id
            for summary in sorted(summaries, key=lambda summary: not summary.has_labels)
            if (known := self.containers.get(summary.id)) is None or not summary.agrees_with(known)
        ]
        owners = {container.network_owner for container in self.containers.values() if container.labels}
        relevant = (key for key, known in self.containers.items() if known.labels or {key, known.name} & owners)
        return [*sorted(self._probably_gone), *differing, *islice(relevant, RECHECKED)]

    def needs_inspection(self, event: Event) -> bool:
        """Take an event, and return whether it can matter."""
        known = self.containers.get(event.container_id)
        if known is None:
            return True
        if event.action == "die":
            self._probably_gone.add(known.id)
        elif event.action == "start":
            self._probably_gone.discard(known.id)
        return bool(known.labels) or event.action != "health_status"  # Podman reports every probe

    def record(self, container_id: str, container: Container | None) -> bool:
        """Store an inspection's result, and return whether it is news. Raises: ValueError if the
        containers take too much memory."""
        before = self.containers.get(container_id)
        size = self._bytes - _size(before) + _size(container)
        if size > MAX_BYTES:
            raise ValueError(f"the descriptions of all containers exceed {MAX_BYTES} bytes")
        self._bytes = size
        self._probably_gone.discard(container_id)
        self.containers.pop(container_id, None)
        if container is not None:
            self.containers[container_id] = container
        return self.uninspected.pop(container_id, None) is not None or container != before

    def record_failure(self, container_id: str) -> bool:
        """Note a failed inspection, and return whether anything has changed. The container stays as
        it was, unless it is probably gone: Docker closes its socket before it stops its containers."""
        if container_id in self._probably_gone:
            return self.record(container_id, None)
        if container_id in self.containers:  # so that the others get their turn
            self.containers[container_id] = self.containers.pop(container_id)
        return False

    def uses_network(self, name: str) -> bool:
        return any(name in container.addresses for container in self.containers.values())

    def namesakes(self, container: Container) -> list[str]:
        """Return the other containers with this one's name. They have been renamed or removed."""
        return [key for key, other in self.containers.items() if other.name == container.name and key != container.id]


def _size(container: Container | None) -> int:
    return len(msgspec.msgpack.encode(container)) if container else 0


class Described(NamedTuple):
    inputs: tuple[object, ...]
    description: Description


class Wanted(NamedTuple):
    described: dict[str, Described]
    """By container name, oldest first."""
    undecided: frozenset[str]
    """The names of the containers whose services stay as they are, for lack of an inspection."""
    errors: dict[str, str]


def wanted_services(snapshot: Snapshot, previous: Mapping[str, Described]) -> Wanted:
    """Describe the running containers that have labels. Unchanged ones are taken from `previous`,
    because a description takes 0.4 ms."""
    oldest_first = sorted(snapshot.containers.values(), key=lambda container: (container.created, container.name))
    by_name = {container.name: container for container in oldest_first}
    by_reference = {**by_name, **snapshot.containers}
    undecided = {name for names in snapshot.uninspected.values() for name in names}
    awaited = undecided | snapshot.uninspected.keys()
    undecided -= by_name.keys()
    described: dict[str, Described] = {}
    errors: dict[str, str] = {}
    services = 0
    for container in oldest_first:
        name = container.name
        if not container.labels or container.is_paused or by_name[name] is not container:
            continue
        if len(described) >= MAX_CONTAINERS or services >= MAX_SERVICES:
            what = (
                f"{MAX_SERVICES} services" if services >= MAX_SERVICES else f"{MAX_CONTAINERS} containers with labels"
            )
            errors[name] = f"there are {what} already, which is the limit; newer containers are left out too"
            break
        chain = list(_network_chain(container, by_reference))
        if chain[-1].network_owner in awaited:
            undecided.add(name)
            continue
        known, inputs = previous.get(name), (chain, snapshot.host)
        if known is None or known.inputs != inputs:
            known = Described(inputs, describe(container, _attachment(chain, snapshot.host), snapshot.host.address))
        described[name] = known
        services += len(known.description.services)
        if known.description.error:
            errors[name] = known.description.error
    return Wanted(described, frozenset(undecided), errors)


def _network_chain(container: Container, by_reference: Mapping[str, Container]) -> Iterable[Container]:
    """Yield the container, the one whose network it uses, and so on."""
    link: Container | None = container
    for _ in range(_MAX_OWNERS):
        if link is None:
            return
        yield link
        link = by_reference.get(link.network_owner) if link.network_owner else None


def _attachment(chain: Sequence[Container], host: Host) -> Attachment:
    container, owner = chain[0], chain[-1]
    if owner.network_owner:
        return Attachment(problem=f"the network belongs to container {owner.network_owner:.12}, which is not running")
    attachment = attachment_of(owner, host.networks, host.ipv6)
    # A restart gives the owner a new network namespace, and the others stay in the old one. Only a
    # restart policy of Podman 4 keeps the namespace.
    if owner.started > container.started and not attachment.on_host and not (host.is_podman_4 and owner.restarts):
        return Attachment(
            problem=f"the network belongs to container {owner.name}, which has restarted: restart this one too"
        )
    return attachment
