"""Decides which events are for this host, by their node, service and tag filters.

The first request that lists an event decides for all later ones, whatever happens to the host's
services. Consul's watch relies on a list that only grows at its end: it delivers what follows its
last event, or the whole list if that event is gone.

Other clients have written the filters. So each event has a budget, and a long list takes several
turns of the worker thread.
"""

import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import sha256

import msgspec

from coordd import limits
from coordd.errors import InvalidError
from coordd.expressions.patterns import CompileBudget, Pattern, search_budget
from coordd.limits.limit import MIB
from coordd.lru import LruCache, SharedCache
from coordd.messages.command import ServiceDefinition
from coordd.messages.event import EventInfo, FireEvent
from coordd_agent.consul.caller import Caller

_EVENT_S = 0.25
"""CPU time for the searches of one event, which suffices for tens of thousands of tags."""
_TURN_S = 0.05
_VERDICT_BYTES = 256
_wanted_verdicts = SharedCache[bytes, bool](MIB)
"""Whether filters match what a request names. Requests can fill this cache, so the host's verdicts are not in it."""


class Target:
    """This host, and the node, service and tag that a request names, each "" for any.

    `verdicts` has the host's earlier verdicts, and gets the new ones.
    """

    def __init__(
        self,
        node: str,
        services: Sequence[ServiceDefinition],
        wanted: Sequence[str],
        verdicts: LruCache[bytes, bool] | None = None,
    ) -> None:
        self._node, self._services, self._wanted = node, services, wanted
        self._verdicts = LruCache[bytes, bool](1) if verdicts is None else verdicts

    async def select(self, events: Sequence[EventInfo], caller: Caller) -> list[EventInfo]:
        """Return the events that reach the target. Raises: BusyError."""
        if not any(any(_filters(info.event)) for info in events):
            return list(events)
        verdicts: list[bool] = []
        while len(verdicts) < len(events):
            verdicts += await caller.budget.in_thread(partial(self._decide_some, events[len(verdicts) :]), caller.token)
        return [info for info, is_reached in zip(events, verdicts, strict=True) if is_reached]

    def _decide_some(self, events: Sequence[EventInfo]) -> list[bool]:
        """Return the verdicts on as many of the first events as fit in one turn, at least one."""
        end, verdicts = time.thread_time() + _TURN_S, []
        for info in events:
            verdicts.append(not any(_filters(info.event)) or (self._is_for_host(info) and self._is_wanted(info.event)))
            if time.thread_time() > end:
                break
        return verdicts

    def _is_for_host(self, info: EventInfo) -> bool:
        """Return the first verdict on the event. The worker runs one job at a time, so there is only one."""
        key = sha256(msgspec.msgpack.encode(info)).digest()
        if (verdict := self._verdicts.get(key)) is None:
            verdict = _evaluate(info.event, self._matches_host)
            self._verdicts.put(key, verdict)
        return verdict

    def _is_wanted(self, event: FireEvent) -> bool:
        if not any(self._wanted):
            return True
        key = sha256(ascii((_filters(event), self._wanted)).encode()).digest()
        if (verdict := _wanted_verdicts.get(key)) is None:
            verdict = _evaluate(event, self._matches_wanted)
            _wanted_verdicts.put(key, verdict, _VERDICT_BYTES)
        return verdict

    def _matches_wanted(self, *patterns: Pattern | None) -> bool:
        return all(_matches(pattern, [name]) for pattern, name in zip(patterns, self._wanted, strict=True) if name)

    def _matches_host(self, node: Pattern | None, service: Pattern | None, tag: Pattern | None) -> bool:
        return _matches(node, [self._node]) and (
            service is None
            or any(_matches(service, [own.name, own.id]) and _matches(tag, own.tags) for own in self._services)
        )


def _evaluate(event: FireEvent, matches: Callable[[Pattern | None, Pattern | None, Pattern | None], bool]) -> bool:
    """Call `matches` with the compiled filters. Filters that are invalid or exceed a limit match nothing."""
    budget = CompileBudget(limits.EVENT_PATTERNS)
    try:
        patterns = [budget.compile(text) if text else None for text in _filters(event)]
        with search_budget(_EVENT_S):
            return matches(*patterns)
    except InvalidError:
        return False


def _filters(event: FireEvent) -> tuple[str, str, str]:
    return event.node_filter, event.service_filter, event.tag_filter


def _matches(pattern: Pattern | None, names: Iterable[str]) -> bool:
    return pattern is None or any(map(pattern.matches, names))
