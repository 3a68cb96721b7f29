"""Decides which events are for this host, by their node, service and tag filters.

Every list of events needs a verdict on every stored event, and other clients have written the
filters. So verdicts are cached, each event has a budget, and a long list takes several turns of the
worker thread.
"""

import time
from collections.abc import Iterable, Sequence
from functools import cached_property, partial
from hashlib import sha256

import msgspec

from coordd import limits
from coordd.errors import InvalidError
from coordd.expressions.patterns import CompileBudget, Pattern, search_budget
from coordd.limits.limit import MIB
from coordd.lru import SharedCache
from coordd.messages.command import ServiceDefinition
from coordd.messages.event import EventInfo, FireEvent
from coordd_agent.consul.caller import Caller

_EVENT_S = 0.25
"""CPU time for the searches of one event, which suffices for tens of thousands of tags."""
_TURN_S = 0.05
_VERDICT_BYTES = 256
_verdicts = SharedCache[bytes, bool](MIB)


class Target:
    """This host, and the node, service and tag that a request names, each "" for any."""

    def __init__(self, node: str, services: Sequence[ServiceDefinition], wanted: Sequence[str]) -> None:
        self._node, self._services, self._wanted = node, services, wanted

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
            filters = _filters(info.event)
            key = sha256(self._digest + msgspec.msgpack.encode(filters)).digest()
            if (verdict := _verdicts.get(key)) is None:
                verdict = self._is_reached(filters)
                _verdicts.put(key, verdict, _VERDICT_BYTES)
            verdicts.append(verdict)
            if time.thread_time() > end:
                break
        return verdicts

    @cached_property
    def _digest(self) -> bytes:
        services = [(service.name, service.id, service.tags) for service in self._services]
        return sha256(ascii((self._node, services, self._wanted)).encode()).digest()

    def _is_reached(self, filters: tuple[str, str, str]) -> bool:
        """Return whether the filters match. Those that are invalid or exceed a limit match nothing."""
        budget = CompileBudget(limits.EVENT_PATTERNS)
        try:
            patterns = [budget.compile(text) if text else None for text in filters]
            with search_budget(_EVENT_S):
                pairs = zip(patterns, self._wanted, strict=True)
                return self._matches_host(*patterns) and all(_matches(each, [name]) for each, name in pairs if name)
        except InvalidError:
            return False

    def _matches_host(self, node: Pattern | None, service: Pattern | None, tag: Pattern | None) -> bool:
        return _matches(node, [self._node]) and (
            service is None
            or any(_matches(service, [own.name, own.id]) and _matches(tag, own.tags) for own in self._services)
        )


def _filters(event: FireEvent) -> tuple[str, str, str]:
    return event.node_filter, event.service_filter, event.tag_filter


def _matches(pattern: Pattern | None, names: Iterable[str]) -> bool:
    return pattern is None or any(map(pattern.matches, names))
