"""Persists the agent's last known cluster state, for a restart while no server is reachable, such
as after a power failure.

The file holds the views that DNS has used, whether ACLs are enabled, the permissions of the agent's
own tokens, whether the catalog has accepted the node, and the cluster id, which stops the agent
from following another cluster's server.

It holds no secrets: tokens are hashed and check output is omitted. Only the agent's user can read
it. Views are restored only if the DNS token is unchanged.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Protocol, TypeAlias

import msgspec

from coordd import limits
from coordd.access.sealing import hash_of
from coordd.errors import StorageError
from coordd.messages.query import (
    Catalog,
    CatalogEntry,
    CheckInfo,
    Health,
    HealthEntry,
    ListNodes,
    ListServices,
    NodeCatalog,
    Nodes,
    QueryResult,
    ServiceHealth,
    ServiceNames,
    TokenRules,
)
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster.cache import Cache
from coordd_agent.cluster.remote import AnyQuery
from coordd_agent.services.store import read_small, write_durably

log = logging.getLogger(__name__)

FILE = "last-known.json"
MAX_BYTES = 4 * 1024 * 1024
PAUSE_S = 120.0
"""Minimum interval between writes. Views change often, and slightly stale ones are good enough."""


_SavedQuery: TypeAlias = ServiceHealth | NodeCatalog | ListServices | ListNodes


class _View(msgspec.Struct, frozen=True):
    query: _SavedQuery
    value: Health | Catalog | ServiceNames | Nodes


class _File(msgspec.Struct, frozen=True):
    at: float
    """Wall-clock time at which the oldest view was current."""
    enabled: bool | None
    token: str
    """Hash of the token that the views were made for."""
    rules: dict[str, TokenRules] = {}
    """What the agent's own tokens may do, by their hashes."""
    cluster: str = ""
    held: bool = False
    """Whether the catalog has accepted the node as this agent's."""
    large_rules: dict[str, TokenRules] = {}
    """Like `rules`, for tokens with a policy that would keep an agent of 0.3.0 from starting."""
    views: list[_View] = []


class Member(Protocol):
    """A client that knows to which cluster it belongs."""

    cluster_id: str


class Claimant(Protocol):
    """The anti-entropy syncer, which claims the agent's node."""

    was_claimed: bool
    was_claimed_before: bool


class LastKnown:
    def __init__(
        self,
        directory: Path,
        cache: Cache,
        authorizers: Authorizers,
        tokens: Callable[[], tuple[str, set[str]]],
        client: Member,
        claimant: Claimant,
    ) -> None:
        """`tokens` returns the token of DNS, and all of the agent's own tokens."""
        self._path = directory / FILE
        self._cache = cache
        self._authorizers = authorizers
        self._tokens = tokens
        self._client = client
        self._claimant = claimant
        self._changed = asyncio.Event()
        self._saved_facts: tuple[bool | None, str, bool] | None = None
        self._facts_changed = asyncio.Event()

    def changed(self) -> None:
        self._changed.set()
        if self._facts() != self._saved_facts:
            self._facts_changed.set()

    def _facts(self) -> tuple[bool | None, str, bool]:
        """Return what is saved without a pause: it rarely changes, and an agent that restarts in an
        outage can't serve without it."""
        is_claimed = self._claimant.was_claimed or self._claimant.was_claimed_before
        return self._authorizers.enabled, self._client.cluster_id, is_claimed

    def restore(self) -> None:
        """Load the file. If it is unreadable, the agent continues without it."""
        try:
            content = read_small(self._path)
            saved = msgspec.json.decode(content, type=_File) if content else None
        except (StorageError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            log.warning("the disk cache is not used: %s", error)
            return
        if saved is None:
            return
        self._client.cluster_id = saved.cluster
        self._claimant.was_claimed_before = saved.held
        of_dns, own = self._tokens()
        self._authorizers.restore(
            saved.enabled, {entry: (saved.rules | saved.large_rules).get(_name(entry)) for entry in own}
        )
        if saved.enabled is False or saved.token == _name(of_dns):
            age = max(0.0, time.time() - saved.at)
            self._cache.restore({entry.query: entry.value for entry in saved.views}, age)

    async def run(self) -> None:
        """Write the file after changes, until cancelled, and then once more."""
        try:
            while True:
                await self._changed.wait()
                self._changed.clear()
                self._facts_changed.clear()
                self._saved_facts = self._facts()
                await asyncio.to_thread(self._save, *self._now())
                with suppress(TimeoutError):
                    async with asyncio.timeout(PAUSE_S):
                        await self._facts_changed.wait()
        finally:
            if self._changed.is_set():
                self._save(*self._now())  # not in a thread: nothing would await it

    def _now(self) -> tuple[_File, list[tuple[AnyQuery, QueryResult]]]:
        of_dns, own = self._tokens()
        rules = {
            _name(token): msgspec.structs.replace(known, salt="", policies=())
            for token in own
            if (known := self._authorizers.rules_of(token)) is not None
        }
        views, ages = self._cache.recent(), self._cache.ages()
        at = time.time() - max((ages[query] for query, _ in views if isinstance(query, _SavedQuery)), default=0.0)
        enabled, cluster_id, held = self._facts()
        large = {name: rules.pop(name) for name in list(rules) if _has_large_policy(rules[name])}
        head = _File(at, enabled, _name(of_dns), rules, cluster_id, held, large)
        return head, views

    def _save(self, head: _File, views: list[tuple[AnyQuery, QueryResult]]) -> None:
        encoded = msgspec.json.encode(head).removesuffix(b"]}")
        try:
            write_durably(self._path, encoded + b",".join(_limited(views)) + b"]}")
        except StorageError as error:
            log.warning("not saved: %s", error)


def _has_large_policy(rules: TokenRules) -> bool:
    return any(len(text) > limits.POLICY_BELOW_15.size for text in rules.rules)


def _limited(views: Iterable[tuple[AnyQuery, QueryResult]]) -> Iterator[bytes]:
    """Encode the views one by one, so that the event loop can run in between. Skip those that
    exceed the limit, so that one large service does not displace all others."""
    size = 0
    for query, value in views:
        if not isinstance(query, _SavedQuery):
            continue
        if isinstance(query, ServiceHealth) and query.prepared:  # it may have the permissions of another token
            continue
        if not isinstance(value, Health | Catalog | ServiceNames | Nodes):
            continue
        encoded = msgspec.json.encode(_View(query, _for_dns(value)))
        if size + len(encoded) <= MAX_BYTES:
            size += len(encoded)
            yield encoded


def _for_dns(value: Health | Catalog | ServiceNames | Nodes) -> Health | Catalog | ServiceNames | Nodes:
    """Leave out what DNS does not need, such as outputs of checks."""
    if isinstance(value, Catalog):
        return Catalog(tuple(CatalogEntry(entry.node, (), ()) for entry in value.entries))
    if isinstance(value, Health):
        return Health(
            tuple(HealthEntry(entry.node, entry.service, tuple(map(_bare, entry.checks))) for entry in value.entries)
        )
    return value


def _bare(info: CheckInfo) -> CheckInfo:
    check = msgspec.structs.replace(info.check, output="", notes="")
    return msgspec.structs.replace(info, check=check, definition="")


def _name(token: str) -> str:
    return hash_of(token).hex()
