"""Turns a DNS query packet into its response.

`Resolver.reply` builds the answer from the views that are pinned for DNS. If it first needs a view, an
external host's address or a recursor's response, it returns a `PendingQuery`, which the caller
passes to `complete`. That method waits up to `max_wait_ms` for all views, and `recursor_timeout_ms`
for each recursor. A caller that limits these two waits separately calls `wait_for_views` first.

Encoded responses are cached in `packed`. The TTLs of an external host's records count down, so a
response with such records is cached only under load, and for at most a second.
"""

import asyncio
import logging
import random
import time
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_network
from typing import NamedTuple

from coordd.errors import InvalidError
from coordd.messages.client import DnsTrace
from coordd_agent.catalog.locality import UNKNOWN, Location
from coordd_agent.dns.answers import MAX_ALIASES, Resolution
from coordd_agent.dns.names import ReverseLookup, parse
from coordd_agent.dns.packet_cache import PacketCache
from coordd_agent.dns.packets import DnsAnswer, Transport, pack, relay
from coordd_agent.dns.question import MalformedQuery, Question, read_question
from coordd_agent.dns.records import NXDOMAIN, SERVFAIL
from coordd_agent.dns.recursors import ListNameServers, Recursors, SystemNameServers
from coordd_agent.dns.rotation import rotation_of
from coordd_agent.dns.trace import trace
from coordd_agent.dns.views import ConversionCache, HostLookup, Overlay, Views, listing_query
from coordd_agent.settings import DnsSettings
from coordd_agent.views.dns_pins import DnsPins
from coordd_agent.views.remote import AnyQuery

log = logging.getLogger(__name__)

_MAX_FAILURES_LOGGED = 10
_MAX_ROUNDS = 4 * (MAX_ALIASES + 1)
"""Maximum rounds of fetching missing views for one answer. Each name of a CNAME chain may need several."""
_RECHECK_S = 0.02
"""How often an answer is built again while its views are inconsistent."""
_TURN_BITS = 64
_HOST_ANSWERS_S, _UNCACHED_HOST_ANSWERS = 1.0, 8
"""Answers with external hosts leave the packet cache after each such period. The first few of a
period are not cached, because the removal restarts the rotation of their instances."""
_PRIVATE_NETWORKS = tuple(
    map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"))
)
"""Public resolvers deny every reverse name in these networks (RFC 6303, RFC 7793)."""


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
    turn: int = 0
    """Makes each round of fetching choose the same host name."""
    is_overdue: bool = False
    """Whether the query has already waited for views in vain."""

    @property
    def needs_only_recursors(self) -> bool:
        return not self.missing


class Resolver:
    def __init__(
        self,
        source: DnsPins,
        settings: DnsSettings,
        rng: random.Random | None = None,
        here: Location = UNKNOWN,
        overlay: Overlay | None = None,
        name_servers: ListNameServers | None = None,
    ) -> None:
        """Create the resolver. Without recursors, `name_servers` lists the servers that resolve host names."""
        self.counters = Counters()
        self._rng = rng or random.Random()  # noqa: S311  spreads load, guards nothing
        self.packed = {
            transport: PacketCache(settings.packet_cache_entries, settings.packet_cache_bytes, self._rng.random)
            for transport in Transport
        }
        self._source = source
        self._overlay = overlay
        self.settings = settings
        self._here = here
        self._conversions = ConversionCache()
        self._name_servers = name_servers
        self._recursors, self._hosts = self._upstreams()
        self._host_answers: list[tuple[Transport, bytes]] = []
        """The packet cache's keys for the answers with external hosts that were built in this period."""

    def reconfigure(self, settings: DnsSettings, here: Location) -> None:
        """Apply new settings and clear the packet cache, whose size limits stay the same."""
        self.settings = settings
        self._here = here
        self._recursors, self._hosts = self._upstreams()
        self.clear_packet_cache()

    def _upstreams(self) -> tuple[Recursors | None, Recursors | None]:
        """Return the servers for forwarded queries, and the servers for host names."""
        if self.settings.recursors:
            recursors = Recursors(self.settings)
            return recursors, recursors
        return None, SystemNameServers(self.settings, self._name_servers) if self._name_servers else None

    def view_changed(self, query: AnyQuery) -> None:
        """Invalidate all answers built from the view of `query`, which has changed or was evicted."""
        if query not in self._source:
            self._conversions.forget(query)
        for packed in self.packed.values():
            packed.invalidate(query)

    def used_queries(self) -> set[AnyQuery]:
        """Return the catalog queries whose cached responses were sent since the last call.

        Packet cache hits bypass `DnsPins`, which would otherwise consider these views unused.
        """
        return set().union(*(packed.take_used() for packed in self.packed.values()))

    def clear_packet_cache(self) -> None:
        """Clear the packet cache, after a change that no view covers, such as the server list."""
        for packed in self.packed.values():
            packed.clear()

    def ready(self, transport: Transport) -> dict[bytes, Iterator[bytes]]:
        """Return the cached responses, without those that are older than `max_stale_ms`. The
        caller counts its hits in `counters.packed`."""
        self._source.expire()
        return self.packed[transport].ready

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
        cached = self.packed[transport].take(question.key)
        if isinstance(cached, bytes):
            self.counters.packed += 1
            return packet[:2] + cached
        turn = cached.turn + cached.period * self._rng.getrandbits(_TURN_BITS)
        wants_pool = cached.repeated and cached.period == 1
        answer, views = self._answer(question, _remote_client(client, transport), turn, wants_pool)
        if views.missing or views.missing_hosts:
            missing, hosts = frozenset(views.missing), frozenset(views.missing_hosts)
            return PendingQuery(packet, question, transport, client, missing, hosts, turn=turn)
        if answer.forwardable and self._recursors is not None and self._recursors.allows(client):
            return PendingQuery(packet, question, transport, client, forward=answer.rcode != SERVFAIL)
        return packet[:2] + self._finish(question, answer, views, transport, turn)

    async def wait_for_views(self, waiting: PendingQuery) -> bytes | PendingQuery:
        """Return the response, or a query for `complete` if it needs a recursor."""
        if waiting.needs_only_recursors:
            return waiting
        answer, views = await self._fetch(waiting, with_hosts=False)
        is_forwarded = answer.forwardable and self._recursors is not None and self._recursors.allows(waiting.client)
        if views.missing_hosts or is_forwarded:
            hosts = frozenset(views.missing_hosts)
            return waiting._replace(missing=frozenset(), hosts=hosts, is_overdue=bool(views.missing))
        return waiting.packet[:2] + self._finish(waiting.question, answer, views, waiting.transport, waiting.turn)

    async def complete(self, waiting: PendingQuery) -> bytes:
        if waiting.forward and self._recursors is not None:
            return await self._forward(waiting, self._recursors)
        answer, views = await self._fetch(waiting)
        if answer.forwardable and self._recursors is not None and self._recursors.allows(waiting.client):
            reply = await self._forward(waiting, self._recursors)
            return self._without_denial(waiting, reply) if answer.rcode == SERVFAIL else reply
        return waiting.packet[:2] + self._finish(waiting.question, answer, views, waiting.transport, waiting.turn)

    async def _fetch(self, waiting: PendingQuery, *, with_hosts: bool = True) -> tuple[DnsAnswer, Views]:
        """Wait for the views and hosts that the answer needs, and return it as `_answer` does."""
        remote_client = _remote_client(waiting.client, waiting.transport)
        answer, views = DnsAnswer(SERVFAIL), self._views()
        missing, hosts = waiting.missing, waiting.hosts
        if self._source.crowded():
            missing |= {listing for query in missing if (listing := listing_query(query)) is not None}
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (0 if waiting.is_overdue else self.settings.max_wait_ms / 1000)
        resolved = hosts
        for _ in range(_MAX_ROUNDS):
            in_time = True
            try:
                async with asyncio.timeout_at(deadline):
                    await self._source.wait_for(missing)
            except TimeoutError:
                in_time = False
            if hosts and with_hosts and self._hosts is not None:
                start, upstream = loop.time(), self._hosts
                await upstream.resolve_hosts(hosts)
                deadline += loop.time() - start
                if upstream is not self._hosts:  # a reload has discarded the results
                    resolved = frozenset()
            answer, views = self._answer(waiting.question, remote_client, waiting.turn)
            if views.is_inconsistent and loop.time() < deadline:
                await asyncio.sleep(_RECHECK_S)
            elif not ((in_time and views.missing - missing) or (with_hosts and views.missing_hosts - resolved)):
                break
            missing, hosts = frozenset(views.missing), frozenset(views.missing_hosts)
            resolved |= hosts
        return answer, views

    async def _forward(self, waiting: PendingQuery, recursors: Recursors) -> bytes:
        self.counters.passed_on += 1
        packet, question, transport = waiting.packet, waiting.question, waiting.transport
        reply = await recursors.forward(packet, question.section, transport is Transport.TCP)
        if reply is None:
            return packet[:2] + pack(question, DnsAnswer(SERVFAIL, authoritative=False), self.settings, transport)
        return relay(question, reply, self.settings, transport)

    def _without_denial(self, waiting: PendingQuery, reply: bytes) -> bytes:
        """Weaken a recursor's negative response to a reverse name that the catalog may have too.

        For a private address it becomes SERVFAIL. For others it loses its SOA record, so that
        resolvers don't cache it (RFC 2308).
        """
        if reply[6:8] != b"\0\0" or reply[2] & 2:
            return reply
        question, settings = waiting.question, self.settings
        lookup = parse(question.name, question.qtype, settings.domains, settings.datacenter)
        address = lookup.address if isinstance(lookup, ReverseLookup) else None
        is_private = address is not None and any(address in network for network in _PRIVATE_NETWORKS)
        answer = DnsAnswer(SERVFAIL if is_private else reply[3] & 15, authoritative=False)
        return reply[:2] + pack(question, answer, settings, waiting.transport)

    async def trace(self, packet: bytes) -> DnsTrace:
        """Explain the answer that a local client would get. Raises: InvalidError if the packet is not a DNS query."""
        try:
            question = read_question(packet)
        except MalformedQuery as error:
            raise InvalidError("the packet is not a valid DNS query") from error
        turn = self._rng.getrandbits(_TURN_BITS)
        answer, views = await self._fetch(PendingQuery(packet, question, Transport.LOOPBACK, "127.0.0.1", turn=turn))
        return trace(question, answer, views, self.settings, self._source.ages())

    def _views(self) -> Views:
        return Views(
            self._source, self._conversions, self._hosts.cached_records if self._hosts else None, self._overlay
        )

    def _answer(self, question: Question, client: str, turn: int, wants_pool: bool = False) -> tuple[DnsAnswer, Views]:
        """Build the answer, and return it with the views that it used. See `Resolution` for the arguments."""
        views = self._views()
        try:
            resolution = Resolution(
                question, views, self.settings, self._rng, time.time(), self._here, client, turn, wants_pool
            )
            answer = resolution.answer()
        except Exception:
            self._log_failure(question)
            views.missing.clear()
            views.missing_hosts.clear()
            return DnsAnswer(SERVFAIL), views
        return answer, views

    def _log_failure(self, question: Question) -> None:
        """Count and log an exception. Queries are untrusted, so an error that one causes must not stop the agent."""
        self.counters.failed += 1
        if self.counters.failed <= _MAX_FAILURES_LOGGED:
            log.exception("question not answered", extra={"facts": {"question": question.section.hex()}})

    def _finish(self, question: Question, answer: DnsAnswer, views: Views, transport: Transport, turn: int) -> bytes:
        """Encode the answer, and cache it if it stays valid until a view changes."""
        self.counters.built += 1
        self.counters.nxdomain += answer.rcode == NXDOMAIN
        self.counters.servfail += answer.rcode == SERVFAIL
        message, packed = self._message(question, transport, answer), self.packed[transport]
        if views.missing or message[1] & 15 == SERVFAIL or (answer.forwardable and self._may_forward(transport)):
            return message
        if views.used_hosts and views.cacheable:
            views.cacheable = self._admit_host_answer(transport, question.key)
        if views.cacheable and answer.pool is not None:
            encode = partial(self._message, question, transport)
            rotation = rotation_of(question, answer, answer.pool, message, encode, self.settings.compression)
            packed.put_rotation(question.key, rotation, len(message), views.used)
        elif views.cacheable or answer.choices > 1:
            packed.put(
                question.key,
                message if views.cacheable else b"",
                views.used,
                turn,
                answer.choices,
                negative=answer.rcode == NXDOMAIN,
                shuffled=answer.shuffled,
                rotates=answer.rotates,
            )
        return message

    def _admit_host_answer(self, transport: Transport, key: bytes) -> bool:
        """Return whether to cache an answer with external hosts, and schedule its removal."""
        if not self._host_answers:
            asyncio.get_running_loop().call_later(_HOST_ANSWERS_S, self._remove_host_answers)
        self._host_answers.append((transport, key))
        return len(self._host_answers) > _UNCACHED_HOST_ANSWERS

    def _remove_host_answers(self) -> None:
        for transport, key in self._host_answers[_UNCACHED_HOST_ANSWERS:]:
            self.packed[transport].remove(key)
        self._host_answers.clear()

    def _may_forward(self, transport: Transport) -> bool:
        """Return whether any client of this transport may use the recursors.

        If so, the local answer must not be cached, because the cache serves all clients.
        """
        return self._recursors is not None and (transport is not Transport.UDP or self._recursors.serves_other_hosts)

    def _message(self, question: Question, transport: Transport, answer: DnsAnswer) -> bytes:
        try:
            return pack(question, answer, self.settings, transport)
        except Exception:
            self._log_failure(question)
            return pack(question, DnsAnswer(SERVFAIL), self.settings, transport)


def _remote_client(client: str, transport: Transport) -> str:
    """Return the client's address, or "" if the question came from this host."""
    return "" if transport is Transport.LOOPBACK else client
