"""Persists the agent's last known cluster state, for a restart while no server is reachable, such
as after a power failure.

The file holds the views that DNS has used, whether ACLs are enabled, the permissions of the agent's
own tokens, whether the catalog has accepted the node, whether datacenters are joined, and the
cluster id, which stops the agent from following another cluster's server. A second, small file keeps
the views' ages up to date (`disk_format.py`). If a write fails or is lost, a view's saved age is too
high, and never too low.

It holds no secrets: tokens are hashed and check output is omitted. Only the agent's user can read
it. Views are restored only for DNS, and only if the DNS token is unchanged. A lost permission is
saved at once; if that fails, the file is deleted.
"""

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec

from coordd.access.host_proofs import BOOT_ID, mark_of, proofs_of_host
from coordd.access.sealing import hash_of
from coordd.client import settings as client_settings
from coordd.errors import StorageError
from coordd.messages.prepared_query import PreparedQueries
from coordd.messages.query import ServiceHealth, TokenRules
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.services.store import read_small, write_durably
from coordd_agent.views.disk_format import Ages, Content, Moment, Stamp, decode_views, encode, for_dns
from coordd_agent.views.dns_pins import CachedView, DnsPins
from coordd_agent.views.federation import Federation
from coordd_agent.views.remote import AnyQuery, RemoteQuery
from coordd_agent.views.table import is_empty

log = logging.getLogger(__name__)


FILE, STAMP_FILE = "last-known.json", "last-known-ages.json"
MAX_BYTES = 4 * 1024 * 1024
MIN_PAUSE_S, MAX_PAUSE_S = 5.0, 120.0
"""Interval between writes of changed views. It grows with their size, which bounds the bytes per second."""
MIN_STAMP_S, MAX_STAMP_S = 1.0, 30.0
"""Interval between writes of the ages. Within these bounds it is a tenth of `max_stale_ms`."""
_STAMPED_PER_S = 500
"""Lengthens that interval for many views, so that an idle agent stays cheap."""
_URGENT_PAUSE_S, _URGENT_FOR_S = 1.0, 10.0
"""The interval after a permission was lost, and how long it applies. Filtered views arrive separately."""


class Member(Protocol):
    """A client that knows to which cluster it belongs."""

    cluster_id: str


class Claimant(Protocol):
    """The anti-entropy syncer, which claims the agent's node."""

    was_claimed: bool
    was_claimed_before: bool


class _Facts(NamedTuple):
    """What is saved without a pause: it rarely changes, and an agent that restarts in an outage can't
    serve without it."""

    enabled: bool | None
    cluster_id: str
    is_claimed: bool
    dns_token: str
    rules: dict[str, TokenRules]
    has_datacenters: bool | None = None

    def may_revoke(self, before: _Facts) -> bool:
        """Return whether `before` may allow something that is now denied."""
        if before.enabled is False:
            return self.enabled is True
        return any(self.rules.get(token) != rules for token, rules in before.rules.items())

    def head(self) -> Content:
        rules = {_name(token): rules for token, rules in self.rules.items()}
        head = Content(0.0, self.enabled, _name(self.dns_token), rules, self.cluster_id, self.is_claimed)
        return msgspec.structs.replace(head, has_datacenters=self.has_datacenters)


class _Files:
    """Writes both files. Its methods block."""

    def __init__(self, directory: Path) -> None:
        self.path, self.stamp_path = directory / FILE, directory / STAMP_FILE
        self.size = 0
        """The bytes that the last write has encoded, also of views that did not fit, up to `MAX_BYTES`."""
        self.times: dict[int, float] = {}
        """The `current_at` of each view that this process has saved, by version, in the file's order."""
        self._content_at = Moment(0.0)
        self._failing: set[Path] = set()
        self._lock = threading.Lock()  # the last write may overlap one whose task was cancelled

    def save(self, head: Content, views: Sequence[CachedView], now: Moment, *, is_revoked: bool) -> bool:
        """Write the content, and return whether that succeeded. With `is_revoked`, the old content must not stay."""
        with self._lock:
            content, included, skipped_bytes = encode(head, views, now, MAX_BYTES)
            self.size = min(len(content) + skipped_bytes, MAX_BYTES)
            is_saved = self._write(self.path, content)
            if is_revoked and not is_saved:
                self.times = {}
                with suppress(OSError):
                    self.path.unlink()
                is_saved = self._write(self.path, content)
            if is_saved:
                self._content_at, self.times = now, {view.version: view.current_at for view in included}
                return True
        self.stamp({view.version: view.current_at for view in views}, now)
        return False

    def stamp(self, times: Mapping[int, float], now: Moment) -> None:
        """Write the ages. A view that has changed since it was saved has another version, and keeps its time."""
        with self._lock:
            if self.times:
                self.times = {version: times.get(version, at) for version, at in self.times.items()}
                stamp = Stamp(self._content_at, Ages.of(self.times.values(), now))
                self._write(self.stamp_path, msgspec.json.encode(stamp))

    def _write(self, path: Path, content: bytes) -> bool:
        try:
            write_durably(path, content)
        except StorageError as error:
            if path not in self._failing:
                log.warning("not saved: %s", error)
            self._failing.add(path)
            return False
        self._failing.discard(path)
        return True


class LastKnown:
    def __init__(
        self,
        directory: Path,
        dns_pins: DnsPins,
        authorizers: Authorizers,
        tokens: Callable[[], tuple[str, set[str]]],
        client: Member,
        claimant: Claimant,
        federation: Federation | None = None,
    ) -> None:
        """`tokens` returns the token of DNS, and all of the agent's own tokens."""
        self._files = _Files(directory)
        self._dns_pins = dns_pins
        self._authorizers = authorizers
        self._tokens = tokens
        self._client = client
        self._claimant = claimant
        self._federation = federation
        self._boot = "".join(map(mark_of, proofs_of_host((BOOT_ID,))))
        self._stamp_s = min(max(dns_pins.max_age_s / 10, MIN_STAMP_S), MAX_STAMP_S)
        self._facts = _Facts(enabled=None, cluster_id="", is_claimed=False, dns_token="", rules={})
        self._grants: dict[AnyQuery, object] = {}
        """The saved views that may depend on a prepared query's token; see `_grant`."""
        self._is_revoked = False
        """Whether the file may allow something that is now denied."""
        self._saved_at = self._urgent_until = -math.inf
        self._save_at = math.inf
        self._rescheduled = asyncio.Event()

    def changed(self, query: AnyQuery | None = None) -> None:
        """Schedule a write, after a change of this view or of anything else."""
        view = self._dns_pins.view_of(query) if query is not None and query in self._grants else None
        if view is not None and _grant(view) != self._grants[view.query]:
            del self._grants[view.query]
            self._revoke()
        self.check_facts()
        is_urgent = time.monotonic() < self._urgent_until
        self._is_revoked |= is_urgent  # the last write may have come before the filtered views
        self._save_by(self._saved_at + (_URGENT_PAUSE_S if is_urgent else self._pause_s()))

    def check_facts(self) -> None:
        """Schedule a write if the cluster, the node's claim or the agent's permissions have changed."""
        if (facts := self._current_facts()) != self._facts:
            if facts.may_revoke(self._facts):
                self._revoke()
            self._facts = facts
            self._save_by(-math.inf)

    def restore(self) -> None:
        """Load the file. If it is unreadable, the agent continues without it."""
        if (saved := _read(self._files.path, Content)) is None:
            return
        self._client.cluster_id = saved.cluster
        self._claimant.was_claimed_before = saved.held
        if self._federation is not None:
            self._federation.has_datacenters = saved.has_datacenters
        of_dns, own = self._tokens()
        self._authorizers.restore(
            saved.enabled, {entry: (saved.rules | saved.large_rules).get(_name(entry)) for entry in own}
        )
        if saved.enabled is False or saved.token == _name(of_dns):
            self._dns_pins.restore(list(decode_views(saved, _read(self._files.stamp_path, Stamp), self._now())))
            self._grants = _grants(self._dns_pins.views())
        self.changed()  # from now on, the ages count by the clock of this boot

    async def run(self) -> None:
        """Write the views after changes and their ages periodically, until cancelled, and then once more."""
        stamp_at = math.inf
        try:
            while True:
                await self._wait_for_deadline(stamp_at)
                if self._save_at <= max(stamp_at, time.monotonic()):
                    await self._save()
                else:
                    await asyncio.to_thread(self._files.stamp, self._dns_pins.times(), self._now())
                count = len(self._files.times)
                stamp_at = time.monotonic() + max(self._stamp_s, count / _STAMPED_PER_S) if count else math.inf
        finally:
            if self._save_at < math.inf or self._files.times:  # not in a thread: nothing would await it
                self.check_facts()
                self._files.save(self._facts.head(), self._dns_pins.views(), self._now(), is_revoked=self._is_revoked)

    async def _wait_for_deadline(self, stamp_at: float) -> None:
        with suppress(TimeoutError):
            while (wait_s := min(self._save_at, stamp_at) - time.monotonic()) > 0:
                self._rescheduled.clear()
                async with asyncio.timeout(wait_s if wait_s < math.inf else None):
                    await self._rescheduled.wait()

    def _pause_s(self) -> float:
        return max(min(MIN_PAUSE_S, self._stamp_s), MAX_PAUSE_S * self._files.size / MAX_BYTES)

    async def _save(self) -> None:
        self.check_facts()
        views, is_revoked, is_saved = self._dns_pins.views(), self._is_revoked, False
        old_grants, self._grants = self._grants, _grants(views)
        self._save_at, self._saved_at, self._is_revoked = math.inf, time.monotonic(), False
        try:
            head, now = self._facts.head(), self._now()
            is_saved = await asyncio.to_thread(self._files.save, head, views, now, is_revoked=is_revoked)
        finally:
            if not is_saved:
                self._grants |= old_grants
                self._is_revoked |= is_revoked
                self._save_by(self._saved_at + self._pause_s())

    def _save_by(self, deadline: float) -> None:
        if deadline < self._save_at:
            self._save_at = deadline
            self._rescheduled.set()

    def _revoke(self) -> None:
        self._is_revoked, self._urgent_until = True, time.monotonic() + _URGENT_FOR_S

    def _now(self) -> Moment:
        return Moment(time.time(), self._boot, client_settings.clock())

    def _current_facts(self) -> _Facts:
        of_dns, own = self._tokens()
        rules = {
            token: msgspec.structs.replace(known, salt="", policies=())
            for token in own
            if (known := self._authorizers.rules_of(token)) is not None
        }
        is_claimed = self._claimant.was_claimed or self._claimant.was_claimed_before
        has_datacenters = None if self._federation is None else self._federation.has_datacenters
        return _Facts(self._authorizers.enabled, self._client.cluster_id, is_claimed, of_dns, rules, has_datacenters)


def _grant(view: CachedView) -> object:
    """Return a value that changes if a prepared query's token may have stopped granting access, or
    None if the view has nothing that such a token grants."""
    query = view.query.query if isinstance(view.query, RemoteQuery) else view.query
    if isinstance(view.value, PreparedQueries) and any(info.query.token for info in view.value.queries):
        return for_dns(view.value)
    is_granted = isinstance(query, ServiceHealth) and query.prepared and not (is_empty(view.value) or view.is_denied)
    return True if is_granted else None


def _grants(views: Iterable[CachedView]) -> dict[AnyQuery, object]:
    return {view.query: grant for view in views if (grant := _grant(view)) is not None}


def _read[T](path: Path, kind: type[T]) -> T | None:
    try:
        content = read_small(path)
        return msgspec.json.decode(content, type=kind) if content else None
    except (StorageError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        log.warning("%s is not used: %s", path, error)
        return None


def _name(token: str) -> str:
    return hash_of(token).hex()
