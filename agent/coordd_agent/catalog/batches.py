"""Groups an agent's catalog changes into atomic writes. No I/O.

An instance is passing unless one of its checks says otherwise, so a partial update can advertise a
dead instance. A service therefore shares one write with its new, changed and removed checks, and so
do all services between which a check moves. Node checks apply to every service: they are written
first if the node gets worse, and last if it gets better.

The *owner* of a check is the id of its service, or "" for the node.
"""

import graphlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

import msgspec

from coordd.messages.command import CheckDefinition, ServiceDefinition
from coordd.messages.definition import severity

Checks: TypeAlias = Mapping[str, CheckDefinition]
"""Checks by id."""

BATCH_ITEMS = 64
"""Independent groups share a write up to this number of services and checks."""
MAX_ITEMS, MAX_BYTES = 512, 1024 * 1024
"""Limits of one write, within those of the servers."""


@dataclass
class Batch:
    services: list[ServiceDefinition] = field(default_factory=list)
    checks: list[CheckDefinition] = field(default_factory=list)
    removed_checks: list[str] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.services) + len(self.checks) + len(self.removed_checks)

    def encoded_size(self) -> int:
        return len(msgspec.msgpack.encode(self))

    def extend(self, other: Batch) -> None:
        self.services += other.services
        self.checks += other.checks
        self.removed_checks += other.removed_checks

    def owners(self, catalog: Checks) -> set[str]:
        """Return the owners that this batch changes, including those that lose a check."""
        return {check.service_id for check in self.checks} | self._redefined(catalog)

    def overstates_health(self, catalog: Checks, wanted: Checks) -> bool:
        """Return whether this batch redefines an owner or improves its status, while a wanted check
        of that owner stays missing or too healthy."""
        after = self._applied_to(catalog)
        at_risk = self._redefined(catalog) | _improved(catalog, after)
        return any(
            (written := after.get(key)) is None
            or written.service_id != check.service_id
            or severity(written.status) < severity(check.status)
            for key, check in wanted.items()
            if check.service_id in at_risk
        )

    def improves_node(self, catalog: Checks) -> bool:
        return "" in self.owners(catalog) and "" in _improved(catalog, self._applied_to(catalog))

    def _redefined(self, catalog: Checks) -> set[str]:
        """Return the owners whose definition is written, or that lose a check."""
        losers = {_owner(key, catalog) for key in self.removed_checks} | {old for _, old in _moves(self, catalog)}
        return {service.id for service in self.services} | losers

    def _applied_to(self, catalog: Checks) -> Checks:
        removed = set(self.removed_checks)
        kept = {key: check for key, check in catalog.items() if key not in removed}
        return kept | {check.id: check for check in self.checks}


def atomic_groups(changes: Batch, catalog: Checks) -> list[Batch]:
    """Split the changes into the smallest groups that belong in one write, in a safe order."""
    parents: dict[str, str] = {}

    def root(owner: str) -> str:
        while (parent := parents.get(owner, owner)) != owner:
            parents[owner] = parents.get(parent, parent)
            owner = parent
        return owner

    for check, old_owner in _moves(changes, catalog):
        first, second = sorted((root(check.service_id), root(old_owner)))
        parents[second] = first
    groups = _partition(changes, catalog, root)
    return sorted((group for _, group in sorted(groups.items())), key=lambda group: group.improves_node(catalog))


def by_owner(group: Batch, catalog: Checks) -> list[Batch]:
    """Split a group that can't be written at once. A check that moves is first removed from its old
    owner, unless the moves form a cycle."""
    parts = _partition(group, catalog, lambda owner: owner)
    order: graphlib.TopologicalSorter[str] = graphlib.TopologicalSorter(dict.fromkeys(sorted(parts), ()))
    moves = list(_moves(group, catalog))
    for check, old_owner in moves:
        order.add(check.service_id, old_owner)
    try:
        owners = list(order.static_order())
    except graphlib.CycleError:
        return [part for _, part in sorted(parts.items())]
    for check, old_owner in moves:
        parts[old_owner].removed_checks.append(check.id)
    return [parts[owner] for owner in owners]


def single_items(part: Batch) -> list[Batch]:
    """Split the changes of one owner: the service, its checks from worst to best, then removals."""
    worst_first = sorted(part.checks, key=lambda check: -severity(check.status))
    return [
        *(Batch(services=[service]) for service in part.services),
        *(Batch(checks=[check]) for check in worst_first),
        *(Batch(removed_checks=[key]) for key in part.removed_checks),
    ]


def pack(groups: Iterable[Batch], catalog: Checks) -> Iterator[Batch]:
    """Combine groups into writes, in order. Only a group that exceeds a write's limits is split."""
    return _combine((part for group in groups for part in _within_limits(group, catalog)), BATCH_ITEMS)


def _within_limits(group: Batch, catalog: Checks) -> Iterator[Batch]:
    if len(group) <= MAX_ITEMS and group.encoded_size() <= MAX_BYTES:
        yield group
        return
    for part in by_owner(group, catalog):
        yield from _combine(single_items(part), MAX_ITEMS)


def _combine(parts: Iterable[Batch], max_items: int) -> Iterator[Batch]:
    batch, size = Batch(), 0
    for part in parts:
        part_size = part.encoded_size()
        if batch and (len(batch) + len(part) > max_items or size + part_size > MAX_BYTES):
            yield batch
            batch, size = Batch(), 0
        batch.extend(part)
        size += part_size
    if batch:
        yield batch


def _partition(changes: Batch, catalog: Checks, key_of: Callable[[str], str]) -> defaultdict[str, Batch]:
    parts: defaultdict[str, Batch] = defaultdict(Batch)
    for service in changes.services:
        parts[key_of(service.id)].services.append(service)
    for check in changes.checks:
        parts[key_of(check.service_id)].checks.append(check)
    for key in changes.removed_checks:
        parts[key_of(_owner(key, catalog))].removed_checks.append(key)
    return parts


def _moves(changes: Batch, catalog: Checks) -> Iterator[tuple[CheckDefinition, str]]:
    """Yield each check that gets another owner, with its old owner."""
    for check in changes.checks:
        if (old := catalog.get(check.id)) is not None and old.service_id != check.service_id:
            yield check, old.service_id


def _owner(check_id: str, catalog: Checks) -> str:
    return catalog[check_id].service_id if check_id in catalog else ""


def _improved(before: Checks, after: Checks) -> set[str]:
    """Return the owners whose worst status gets better."""
    new = _worst(after)
    return {owner for owner, old in _worst(before).items() if new.get(owner, severity("passing")) < old}


def _worst(checks: Checks) -> dict[str, int]:
    worst: dict[str, int] = {}
    for check in checks.values():
        worst[check.service_id] = max(worst.get(check.service_id, 0), severity(check.status))
    return worst
