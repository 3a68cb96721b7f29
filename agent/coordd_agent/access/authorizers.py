"""Resolves and caches the permissions of callers' tokens, for requests that the agent authorizes
itself.

While no server is reachable, a token's cached permissions stay valid for a day, or until the token
expires by this host's clock. An unknown token is then denied, unless ACLs were disabled when a server
last responded. A slow server is treated the same: after a short wait the request continues with the
cached permissions, and the lookup completes in the background.

Any server may answer a lookup, but its state may be older than the cache. So only the leader's answer
lifts a cached denial, or replaces cached rules with those of an earlier index.

Valid tokens have their own cache, so invalid tokens can't evict them.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgspec

from coordd.access.authorizer import ALLOW_ALL, Authorizer, authorizer_of
from coordd.access.cache import LargePolicies, with_known
from coordd.access.policy import LARGE_LENGTH, load_policy
from coordd.access.token_changes import fingerprint
from coordd.client import request_types
from coordd.errors import BusyError, CoorddError, DeniedError, NoLeaderError
from coordd.lru import LruCache
from coordd.messages import reasons
from coordd.messages.client import Consistency, Read, ReadResult
from coordd.messages.query import ResolveToken, TokenRules
from coordd.quotas import AcceptedTokens, token_key
from coordd_agent.cluster_client import ClusterClient, unwrap
from coordd_agent.runtime.internal_errors import to_client_error
from coordd_agent.runtime.limits import record_refusal

CACHE_TTL_S = 5.0
EXPIRED_TTL_S = 0.25
"""The TTL once a token has expired by this host's clock. The servers' clocks decide, but agents are
notified only when the leader deletes the token, which can take seconds."""
HELD_S = 24 * 3600.0
"""How long a token stays valid while no server is reachable. It may have been deleted meanwhile."""
REFRESH_WAIT_S = 0.05
"""How long requests wait for the refresh of permissions that are not known to have changed."""
CHANGED_WAIT_S = 1.0
"""The same after a token, role or policy has changed."""
MAX_LOOKUPS = 1024
"""Concurrent lookups of tokens that are not known to be valid."""
_ENTRY_BYTES = 2048
_MAX_VALID_BYTES, _MAX_UNVERIFIED_BYTES = 64 << 20, 4 << 20
"""Large policies may take as much again."""
_MAX_TOKEN_LENGTH = 4096
"""Servers refuse longer tokens, so the agent does not send them."""
_LOOKUP_TIMEOUT_S = 5.0
MAX_MANAGEMENT_CHECKS = 4

_Key = str | bytes


@dataclass(slots=True)
class _CacheEntry:
    at: float
    """When the entry was last refreshed, or -inf if the permissions may have changed since."""
    authorizer: Authorizer | None
    """None if there is no such token."""
    resolved_at: float
    rules: TokenRules | None = None
    before_bootstrap: bool = False
    """Whether the token was unknown to a cluster whose ACLs were not bootstrapped yet."""
    applied: int = 0
    """An applied index at which the token had these rules, or 0."""
    is_outdated: bool = False
    """Whether the permissions may have changed since a server sent them. A failed lookup keeps this."""
    secret: str = field(default="", repr=False)
    """Kept only for a valid token, to look it up without a request."""

    @property
    def has_expired(self) -> bool:
        return self.rules is not None and 0 < self.rules.expires <= time.time() * 1e9

    @property
    def size(self) -> int:
        """Return the approximate memory of the entry, without large policies."""
        return _ENTRY_BYTES + 4 * len(self.secret) + (self.authorizer.size if self.authorizer is not None else 0)


class _Answer(NamedTuple):
    rules: TokenRules
    applied: int
    """The server's applied index."""
    is_credible: bool
    """Whether an agent that knows nothing yet may believe the rules. It may if the server knows how old
    its state is, or has a state and no leader that could confirm it."""


class _Lookup(NamedTuple):
    task: asyncio.Task[_CacheEntry | CoorddError]
    started_at: float


class _TokenCache(LruCache[_Key, _CacheEntry]):
    """Cached permissions, bounded in bytes and indexed by the token's fingerprint."""

    def __init__(self, max_bytes: int) -> None:
        super().__init__(max_bytes, lambda key, known: 4 * len(key) + known.size, self._unindex)
        self._by_fingerprint: dict[int, set[_Key]] = {}
        self.large = LargePolicies[_Key](max_bytes)

    def put(self, key: _Key, value: _CacheEntry) -> None:
        super().put(key, value)
        if value.rules is not None:
            self._by_fingerprint.setdefault(fingerprint(value.rules.accessor), set()).add(key)
        if value.authorizer is not None:
            self.large.add(key, value.authorizer)
        while victims := self.large.victims(keep=key):
            for victim in victims:
                self.pop(victim)

    def _unindex(self, key: _Key, known: _CacheEntry) -> None:
        if known.authorizer is not None:
            self.large.remove(key, known.authorizer)
        if known.rules is not None:
            token = fingerprint(known.rules.accessor)
            self._by_fingerprint[token].remove(key)
            if not self._by_fingerprint[token]:
                del self._by_fingerprint[token]

    def select(self, tokens: Set[int] | None) -> list[_CacheEntry]:
        """Return the entries of the tokens with these fingerprints, or all."""
        if tokens is None:
            return list(self.entries.values())
        return [self.entries[key] for token in tokens for key in self._by_fingerprint.get(token, ())]

    def invalidate(self, tokens: Set[int] | None = None) -> bool:
        """Mark the tokens with these fingerprints as stale, or all. Return whether any is cached."""
        entries = self.select(tokens)
        for entry in entries:
            entry.at, entry.is_outdated = -math.inf, True
        return bool(entries)


class Authorizers:
    def __init__(self, cluster: ClusterClient, *, remote: bool = False) -> None:
        """`remote` is for another datacenter, where `forget` is not called after changes."""
        self.enabled: bool | None = None
        """Whether access control is on. None if no server has answered yet."""
        self.accepted = AcceptedTokens()
        """Tokens that a server has accepted. Each has its own share of the agent's quotas."""
        self.on_unknown: Callable[[], None] = lambda: None
        """Called when a secret is cached as unknown."""
        self.on_resolved: Callable[[], None] = lambda: None
        """Called when a lookup has ended, and its result is cached."""
        self._cluster = cluster
        self._remote = remote
        self._valid = _TokenCache(_MAX_VALID_BYTES)
        self._unverified = _TokenCache(_MAX_UNVERIFIED_BYTES)
        """Tokens that don't exist, or that were looked up while access control was off."""
        self._lookups: dict[_Key, _Lookup] = {}
        """The running lookups that began after the last change."""
        self._tasks: set[asyncio.Task[_CacheEntry | CoorddError]] = set()
        self._changes = 0
        self._changed_at = -math.inf
        self._asking = 0
        self._parsing = asyncio.Lock()
        self._connects_until = time.monotonic() + _LOOKUP_TIMEOUT_S
        """A newly started agent is not connected yet, so lookups wait for a connection until this
        time."""

    async def of(self, token: str) -> Authorizer:
        """Return the authorizer of a token. Raises: DeniedError if the token does not exist or has
        expired; RequestError if it is not cached and no server is reachable."""
        known = self._cached(token)
        if known is None or time.monotonic() - known.at > (EXPIRED_TTL_S if known.has_expired else CACHE_TTL_S):
            authorizer = await self._refresh(token, known)
        else:
            authorizer = known.authorizer
        if authorizer is None:
            if (known := self._cached(token)) is not None and known.before_bootstrap:
                raise reasons.unknown_token_before_bootstrap()
            raise DeniedError("ACL token not found: it is unknown, or was deleted", reason=reasons.UNKNOWN_TOKEN)
        return authorizer

    def is_management(self, token: str) -> bool:
        """Like `is_known_management`, but return True if ACLs are disabled."""
        return self.enabled is False or self.is_known_management(token)

    def is_known_management(self, token: str) -> bool:
        """Return whether this is known to be a management token, without asking a server."""
        if self.enabled is False:
            return False
        known = self._cached(token)
        if known is None or known.authorizer is None:
            return False
        return known.authorizer.unrestricted and not known.has_expired

    async def proves_management(self, token: str) -> bool:
        """Return whether this is a management token, querying a server if necessary. At most
        `MAX_MANAGEMENT_CHECKS` run at once, so that a flood of invalid tokens does not reach the
        servers."""
        if not token or self.enabled is False or self._asking >= MAX_MANAGEMENT_CHECKS:
            return False
        self._asking += 1
        try:
            return (await self.of(token)).unrestricted
        except CoorddError:
            return False
        finally:
            self._asking -= 1

    def is_denied(self, token: str) -> bool:
        """Return whether the token is cached as invalid."""
        known = self._unverified.entries.get(token_key(token))
        return known is not None and known.authorizer is None

    async def check_denial(self, token: str) -> None:
        """Enforce a cached denial or expiry before a request that an outdated server or view may answer.
        Raises: as `of`."""
        if self.is_denied(token) or self._has_expired(token):
            await self.of(token)

    def _has_expired(self, token: str) -> bool:
        known = self._cached(token)
        return known is not None and known.has_expired

    def prefetch(self, token: str) -> None:
        """Look up a token that is not cached, in the background, so that its expiry is known in an outage."""
        if not token or not self.enabled or self._cached(token) is not None:
            return
        if token_key(token) not in self._lookups and len(self._tasks) < MAX_LOOKUPS:
            self._start_lookup(token)

    def accept(self, token: str) -> None:
        """Record that a server has served a request with this token. If the token is cached as invalid,
        look it up now, because no leader could lift the denial during a later outage."""
        if self.enabled is not False:  # without access control, servers accept any token
            self.accepted.add(token)
        if self.is_denied(token):
            key = token_key(token)
            self._unverified.entries[key].at = -math.inf  # requests wait for the lookup
            if key not in self._lookups and len(self._tasks) < MAX_LOOKUPS:
                self._start_lookup(token)

    def rules_of(self, token: str) -> TokenRules | None:
        """Return the token's cached rules, or None."""
        known = self._cached(token)
        return known.rules if known is not None else None

    def restore(self, enabled: bool | None, rules: Mapping[str, TokenRules | None]) -> None:
        """Restore the state from before a restart, for use until a server responds."""
        self.enabled = enabled
        self._changed_at = time.monotonic()  # access control may have been turned on meanwhile
        for token, token_rules in rules.items():
            if token_rules is not None:
                self._store(token, _CacheEntry(-math.inf, authorizer_of(token_rules), time.monotonic(), token_rules))

    def known(self, token: str) -> Authorizer | None:
        """Return the last known permissions, even of an expired token, with which DNS continues in an outage."""
        known = self._cached(token)
        if known is None:
            return ALLOW_ALL if self.enabled is False else None
        return known.authorizer

    def forget(self, tokens: Set[int] | None = None) -> bool:
        """Mark the permissions of the tokens with these fingerprints as stale, or those of all
        tokens. They remain the fallback while no server is reachable. Return whether any of the
        tokens is cached as valid."""
        self._changed_at = time.monotonic()
        self._detach_lookups()
        self._unverified.invalidate(tokens)
        return self._valid.invalidate(tokens)

    def start_lookups(self, tokens: Set[int]) -> None:
        """Look up the cached valid tokens with these fingerprints, in the background."""
        for entry in self._valid.select(tokens):
            if token_key(entry.secret) not in self._lookups and len(self._tasks) < MAX_LOOKUPS:
                self._start_lookup(entry.secret)

    def outdated(self) -> list[str]:
        """Return the secrets of the valid tokens that no server has resolved since `forget`."""
        return [entry.secret for entry in self._valid.entries.values() if entry.is_outdated]

    def _is_outdated(self, token: str) -> bool:
        entry = self._valid.entries.get(token_key(token))
        return entry is not None and entry.is_outdated

    async def revalidate(self, token: str) -> None:
        """Look a token up if it is still outdated. This asks the leader, because a server that lags would
        deny valid tokens. Raises: CoorddError, in which case the cache is unchanged."""
        if not self._is_outdated(token):
            return
        changes = self._changes
        try:
            known = await self._entry_of(await self._resolved(token, "default"))
        except DeniedError as error:
            known = _denial(error)
        if self._is_outdated(token):  # otherwise another lookup has ended, whose answer may be newer
            self._store_result(token, known, changes)

    def forget_unknown(self) -> None:
        """Look unknown secrets up again, because a token may have been created."""
        self._detach_lookups()
        self._unverified.invalidate()

    def _detach_lookups(self) -> None:
        """Keep new requests from sharing a running lookup, whose answer may predate a change."""
        self._changes += 1
        self._lookups.clear()

    def _cached(self, token: str) -> _CacheEntry | None:
        key = token_key(token)
        if (known := self._valid.entries.get(key)) is not None:
            return known
        known = self._unverified.entries.get(key)
        if known is not None and known.authorizer is not None and self.enabled:
            return None  # the entry allows everything, and is from before access control was turned on
        return known

    def _fallback(self, known: _CacheEntry | None) -> _CacheEntry | None:
        """Return the permissions that apply if no server answers, or None if there are none."""
        now = time.monotonic()
        if self.enabled is False:
            return _CacheEntry(
                now, ALLOW_ALL, now, known.rules if known and known.rules and not known.rules.enabled else None
            )
        if known is None or known.has_expired or now - known.resolved_at >= HELD_S:
            return None
        return replace(known, at=now)

    async def _refresh(self, token: str, known: _CacheEntry | None) -> Authorizer | None:
        """Look a token up, and wait only briefly if there is a fallback. Raises: RequestError."""
        if len(token) > _MAX_TOKEN_LENGTH:
            return ALLOW_ALL if self.enabled is False else None
        lookup = self._lookups.get(token_key(token))
        if lookup is None:
            if len(self._tasks) >= MAX_LOOKUPS and token_key(token) not in self._valid.entries:
                if self.enabled is False:
                    return ALLOW_ALL
                record_refusal("token_lookups", f"{MAX_LOOKUPS} unknown tokens are being looked up")
                raise BusyError("too many unknown tokens are being looked up; try again later")
            lookup = self._start_lookup(token)
        if (fallback := self._fallback(known)) is not None and fallback.authorizer is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(lookup.started_at + self._wait_s(known) - time.monotonic()):
                    await asyncio.shield(lookup.task)
            # Access control may have been turned on, or the token deleted, during the wait.
            if not lookup.task.done() and (fallback := self._fallback(self._cached(token))) is not None:
                return fallback.authorizer
        return unwrap(await asyncio.shield(lookup.task)).authorizer

    def _wait_s(self, known: _CacheEntry | None) -> float:
        is_invalidated = self.enabled is not False and known is not None and known.at == -math.inf
        may_have_changed = self._remote or is_invalidated or time.monotonic() - self._changed_at < CHANGED_WAIT_S
        return CHANGED_WAIT_S if may_have_changed else REFRESH_WAIT_S

    def _start_lookup(self, token: str) -> _Lookup:
        task = asyncio.get_running_loop().create_task(self._look_up(token, self._changes))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        lookup = self._lookups[token_key(token)] = _Lookup(task, time.monotonic())
        return lookup

    async def _look_up(self, token: str, changes: int) -> _CacheEntry | CoorddError:
        """Fetch and cache the permissions. Errors are returned, because all callers may have left."""
        try:
            known = await self._fetch(token)
        except Exception as error:
            return to_client_error(error)
        finally:
            if changes == self._changes:
                del self._lookups[token_key(token)]
        self._store_result(token, known, changes)
        return known

    def _store_result(self, token: str, known: _CacheEntry, changes: int) -> None:
        if changes == self._changes:
            self._store(token, known)
        elif _may_replace(self._cached(token), known):
            self._store(token, replace(known, at=-math.inf, is_outdated=True))  # the answer may predate the change
        self.on_resolved()

    async def _fetch(self, token: str) -> _CacheEntry:
        try:
            if not self._cluster.connected and time.monotonic() > self._connects_until:
                raise NoLeaderError("no server can be reached")
            answer = await self._rules(token)
        except DeniedError as error:
            return _denial(error)
        except CoorddError as error:
            # This is cached like an answer. Otherwise each request would wait for servers that
            # can't be reached.
            if (fallback := self._fallback(self._cached(token))) is not None:
                return fallback
            if self._has_expired(token):  # not cached as a denial, because this host's clock may be wrong
                message = "ACL token not found: it has expired by the agent's clock, and no server is reachable"
                raise DeniedError(message, reason=reasons.UNKNOWN_TOKEN) from error
            raise NoLeaderError("no server is reachable to resolve this token's permissions") from error
        return await self._entry_of(answer)

    async def _entry_of(self, answer: _Answer) -> _CacheEntry:
        rules, applied, _ = answer
        self.enabled = rules.enabled
        resolved_at = time.monotonic()
        authorizer = await self._authorizer_of(rules)
        rules = msgspec.structs.replace(rules, rules=authorizer.texts)
        return _CacheEntry(resolved_at, authorizer, resolved_at, rules, applied=applied)

    async def _authorizer_of(self, rules: TokenRules) -> Authorizer:
        """Build an authorizer. Each iteration of the loop parses at most one large policy."""
        parsed = []  # keeps them in memory for `authorizer_of`
        for text in rules.rules:
            if len(text) > LARGE_LENGTH:
                async with self._parsing:
                    parsed.append(load_policy(text))
                    await asyncio.sleep(0)
        return authorizer_of(rules)

    async def _rules(self, token: str) -> _Answer:
        """Ask any server for the rules of a token. If it does not know the token, ask the leader:
        the token may be new. The leader must also confirm that access control has been turned off,
        because a server that lags or has lost its disk allows everything."""
        try:
            answer = await self._resolved(token, "stale")
        except DeniedError as unknown:
            self._valid.pop(token_key(token))  # requests must not fall back on it while the leader is slow
            try:
                return await self._resolved(token, "default")
            except CoorddError:
                raise unknown from None
        if (known := self._cached(token)) is not None:
            if known.rules == answer.rules:
                answer = answer._replace(applied=max(answer.applied, known.applied))
            elif known.authorizer is None or answer.applied < known.applied:
                return await self._resolved(token, "default")
        if answer.rules.enabled or self.enabled is False or (self.enabled is None and answer.is_credible):
            return answer
        return await self._resolved(token, "default")

    async def _resolved(self, token: str, consistency: Consistency) -> _Answer:
        known = self._valid.large.known()
        read = Read(ResolveToken(known=tuple(known), with_changes=True), consistency)
        reply = await self._cluster.ask(request_types.relay(read, token, _LOOKUP_TIMEOUT_S))
        result = request_types.expect(reply, ReadResult)
        rules = with_known(request_types.expect(result.value, TokenRules), known)
        applied = rules.changes.until if rules.changes is not None else 0
        is_credible = result.age_ms >= 0 or (applied > 0 and not result.known_leader)
        return _Answer(msgspec.structs.replace(rules, changes=None), applied, is_credible)

    def _store(self, token: str, known: _CacheEntry) -> None:
        key = token_key(token)
        if known.rules is not None and known.rules.enabled:
            self._unverified.pop(key)
            self._valid.put(key, replace(known, secret=token))
            self.accepted.add(token)
        else:
            self._valid.pop(key)
            self._unverified.put(key, known)
            self.accepted.discard(token)
            if known.authorizer is None:
                self.on_unknown()


def _denial(error: DeniedError) -> _CacheEntry:
    now = time.monotonic()
    return _CacheEntry(now, None, now, before_bootstrap=error.hint == reasons.BEFORE_BOOTSTRAP)


def _may_replace(cached: _CacheEntry | None, late: _CacheEntry) -> bool:
    """Return whether to cache the result of a lookup that began before the last change."""
    if cached is None or late.authorizer is None:
        return True
    return cached.at == -math.inf and cached.authorizer is not None and late.applied >= cached.applied
