"""Turns a DNS query packet into its response.

`Resolver.reply` builds the answer from the views in the agent's cache. If it first needs a view, an
external host's address or a recursor's response, it returns a `PendingQuery`, which the caller
passes to `complete`. That method waits up to `max_wait_ms` for all views, and `recursor_timeout_ms`
for each recursor.

Encoded responses are cached in `packed`.
"""

import asyncio
import logging
import random
import time
from typing import NamedTuple

from coordd.errors import InvalidError
from coordd.messages.client import DnsTrace
from coordd_agent.catalog.locality import UNKNOWN, Location
from coordd_agent.cluster.cache import Cache
from coordd_agent.cluster.remote import AnyQuery
from coordd_agent.dns.answers import Resolution
from coordd_agent.dns.packet_cache import PacketCache
from coordd_agent.dns.packets import DnsAnswer, Transport, pack, udp_size
from coordd_agent.dns.question import MalformedQuery, Question, read_question
from coordd_agent.dns.records import NXDOMAIN, SERVFAIL
from coordd_agent.dns.recursors import Recursors
from coordd_agent.dns.trace import trace
from coordd_agent.dns.views import ConversionCache, HostLookup, Overlay, Views, listing_query
from coordd_agent.settings import DnsSettings

log = logging.getLogger(__name__)

HITS_PER_VARIANT = 16
"""Number of packet cache hits between two builds of a new variant."""
MAX_VARIANT_TIME_FRACTION = 0.01
"""Maximum fraction of time spent building variants."""
_MAX_FAILURES_LOGGED = 10
_MAX_ROUNDS = 4
"""Maximum rounds of fetching missing views for one answer. A view may name a host whose view is needed next."""


class Counters:
    """Counters that `coordctl info` shows. `packed` counts packet cache hits."""

    def __init__(self) -> None:
        self.packed = 0
        self.built = 0
        self.nxdomain = 0
        self.servfail = 0
        self.unreadable = 0
        self.dropped = 0
        self.passed_on = 0
        """Questions about other domains that were forwarded to a recursor."""
        self.failed = 0
        """Questions that caused an internal exception."""


class PendingQuery(NamedTuple):
    packet: bytes
    question: Question
    transport: Transport
    client: str
    missing: frozenset[AnyQuery] = frozenset()
    hosts: frozenset[HostLookup] = frozenset()
    forward: bool = False
    """Whether the query must be forwarded to a recursor."""


class Resolver:
    def __init__(
        self,
        source: Cache,
        settings: DnsSettings,
        rng: random.Random | None = None,
        here: Location = UNKNOWN,
        overlay: Overlay | None = None,
    ) -> None:
        self.counters = Counters()
        self.packed = {
            transport: PacketCache(settings.packet_cache_entries, settings.packet_cache_bytes)
            for transport in Transport
        }
        self._source = source
        self._overlay = overlay
        self.settings = settings
        self._here = here
        self._rng = rng or random.Random()  # noqa: S311  spreads load, guards nothing
        self._conversions = ConversionCache()
        self._recursors = Recursors(settings) if settings.recursors else None
        self._next_variant_at = 0.0
        """Earliest time at which another variant of a cached response is built."""

    def reconfigure(self, settings: DnsSettings, here: Location) -> None:
        """Apply new settings and clear the packet cache, whose size limits stay the same."""
        self.settings = settings
        self._here = here
        self._recursors = Recursors(settings) if settings.recursors else None
        self.clear_packet_cache()

    def view_changed(self, query: AnyQuery) -> None:
        """Invalidate all answers built from the view of `query`, which has changed or was evicted."""
        if query not in self._source:
            self._conversions.forget(query)
        for packed in self.packed.values():
            packed.invalidate(query)

    def used_queries(self) -> set[AnyQuery]:
        """Return the catalog queries whose cached responses were sent since the last call.

        Packet cache hits bypass the agent's cache, which would otherwise consider these views unused.
        """
        return set().union(*(packed.take_used() for packed in self.packed.values()))

    def clear_packet_cache(self) -> None:
        """Clear the packet cache, after a change that no view covers, such as the server list."""
        for packed in self.packed.values():
            packed.clear()

    def ready(self, transport: Transport) -> dict[bytes, tuple[bytes, ...]]:
        """Return the cached responses, without those that are older than `max_stale_ms`. The
        caller reports hits with `record_hits`."""
        self._source.expire()
        return self.packed[transport].ready

    def record_hits(self, count: int, question: bytes, transport: Transport) -> None:
        """Count packet cache hits, and periodically build a new variant."""
        before = self.counters.packed
        self.counters.packed += count
        start = time.monotonic()
        if before // HITS_PER_VARIANT == self.counters.packed // HITS_PER_VARIANT or start < self._next_variant_at:
            return
        if self.packed[transport].varies(question):
            parsed = read_question(bytes(2) + question)
            self._pack(parsed, *self._answer(parsed), transport)
            end = time.monotonic()
            self._next_variant_at = end + (end - start) / MAX_VARIANT_TIME_FRACTION

    def reply(self, packet: bytes, transport: Transport, client: str) -> bytes | PendingQuery | None:
        """Return the response to a packet, a `PendingQuery` if data must be fetched first, or None to send nothing.

        `client` is the client's IP address.
        """
        try:
            question = read_question(packet)
        except MalformedQuery as error:
            self.counters.unreadable += 1
            return error.reply
        # The server's fast path needs identical bytes. `key` also matches questions with other EDNS
        # options.
        self._source.expire()
        if cached := self._rng.choice(self.packed[transport].take(question.key)):
            self.record_hits(1, question.key, transport)
            return packet[:2] + cached
        answer, views = self._answer(question, _remote_client(client, transport))
        if views.missing or views.missing_hosts:
            missing, hosts = frozenset(views.missing), frozenset(views.missing_hosts)
            return PendingQuery(packet, question, transport, client, missing, hosts)
        if answer.forwardable and self._recursors is not None and self._recursors.allows(client):
            return PendingQuery(packet, question, transport, client, forward=True)
        return packet[:2] + self._finish(question, answer, views, transport)

    async def complete(self, waiting: PendingQuery) -> bytes:
        if waiting.forward and self._recursors is not None:
            return await self._forward(waiting, self._recursors)
        remote_client = _remote_client(waiting.client, waiting.transport)
        answer, views = DnsAnswer(SERVFAIL), self._views()
        missing, hosts = waiting.missing, waiting.hosts
        # An answer names only the first instance with a host name, so each round must pick the same one.
        seed = self._rng.random()
        if hosts:
            hosts = frozenset(self._answer(waiting.question, remote_client, seed)[1].missing_hosts)
        if self._source.crowded():
            missing |= {listing for query in missing if (listing := listing_query(query)) is not None}
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.settings.max_wait_ms / 1000
        for _ in range(_MAX_ROUNDS):
            in_time = True
            try:
                async with asyncio.timeout_at(deadline):
                    await self._source.wait_for(missing)
            except TimeoutError:
                in_time = False
            if hosts and self._recursors is not None:
                start = loop.time()
                await self._recursors.resolve_hosts(hosts)
                deadline += loop.time() - start
            answer, views = self._answer(waiting.question, remote_client, seed)
            if not ((in_time and views.missing - missing) or views.missing_hosts - hosts):
                break
            missing, hosts = frozenset(views.missing), frozenset(views.missing_hosts)
        if answer.forwardable and self._recursors is not None and self._recursors.allows(waiting.client):
            return await self._forward(waiting, self._recursors)
        return waiting.packet[:2] + self._finish(waiting.question, answer, views, waiting.transport)

    async def _forward(self, waiting: PendingQuery, recursors: Recursors) -> bytes:
        self.counters.passed_on += 1
        packet, question, transport = waiting.packet, waiting.question, waiting.transport
        reply = await recursors.forward(packet, question.section, transport is Transport.TCP)
        if reply is None:
            return packet[:2] + pack(question, DnsAnswer(SERVFAIL, authoritative=False), self.settings, transport)
        if transport is not Transport.TCP and len(reply) > udp_size(question, self.settings, transport):
            return reply[:2] + bytes([reply[2] | 2, reply[3]]) + b"\0\1\0\0\0\0\0\0" + question.section
        return reply

    async def trace(self, packet: bytes) -> DnsTrace:
        """Explain the answer that a local client would get. Raises: InvalidError if the packet is not a DNS query."""
        try:
            question = read_question(packet)
        except MalformedQuery as error:
            raise InvalidError("the packet is not a valid DNS query") from error
        reply = self.reply(packet, Transport.LOOPBACK, "127.0.0.1")
        if isinstance(reply, PendingQuery) and not reply.forward:
            await self.complete(reply)
        answer, views = self._answer(question)
        return trace(question, answer, views, self.settings, self._source.ages())

    def _views(self) -> Views:
        return Views(
            self._source, self._conversions, self._recursors.cached_records if self._recursors else None, self._overlay
        )

    def _answer(self, question: Question, client: str = "", seed: float | None = None) -> tuple[DnsAnswer, Views]:
        """Build the answer, and return it with the views that it used.

        `client` is "" for this host. The same `seed` gives the same order of instances.
        """
        views = self._views()
        rng = self._rng if seed is None else random.Random(seed)  # noqa: S311  spreads load, guards nothing
        try:
            resolution = Resolution(question, views, self.settings, rng, time.time(), self._here, client)
            return resolution.answer(), views
        except Exception:
            self._log_failure(question)
            views.missing.clear()
            views.missing_hosts.clear()
            return DnsAnswer(SERVFAIL), views

    def _log_failure(self, question: Question) -> None:
        """Count and log an exception. Queries are untrusted, so an error that one causes must not stop the agent."""
        self.counters.failed += 1
        if self.counters.failed <= _MAX_FAILURES_LOGGED:
            log.exception("question not answered", extra={"facts": {"question": question.section.hex()}})

    def _finish(self, question: Question, answer: DnsAnswer, views: Views, transport: Transport) -> bytes:
        self.counters.built += 1
        self.counters.nxdomain += answer.rcode == NXDOMAIN
        self.counters.servfail += answer.rcode == SERVFAIL
        return self._pack(question, answer, views, transport)

    def _pack(self, question: Question, answer: DnsAnswer, views: Views, transport: Transport) -> bytes:
        """Encode the answer, and cache it if it stays valid until a view changes."""
        message = self._message(question, answer, transport)
        cacheable = views.cacheable and not views.missing and message[1] & 15 != SERVFAIL
        if cacheable and not (answer.forwardable and self._may_forward(transport)):

            def draw() -> bytes:
                return self._message(question, self._answer(question)[0], transport)

            variant_builder = draw if answer.shuffled else None
            self.packed[transport].put(question.key, message, views.used, variant_builder, answer.rcode == NXDOMAIN)
        return message

    def _may_forward(self, transport: Transport) -> bool:
        """Return whether any client of this transport may use the recursors.

        If so, the local answer must not be cached, because the cache serves all clients.
        """
        return self._recursors is not None and (transport is not Transport.UDP or self._recursors.serves_other_hosts)

    def _message(self, question: Question, answer: DnsAnswer, transport: Transport) -> bytes:
        try:
            return pack(question, answer, self.settings, transport)
        except Exception:
            self._log_failure(question)
            return pack(question, DnsAnswer(SERVFAIL), self.settings, transport)


def _remote_client(client: str, transport: Transport) -> str:
    """Return the client's address, or "" if the question came from this host."""
    return "" if transport is Transport.LOOPBACK else client
