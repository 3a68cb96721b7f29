"""Round robin: the responses to one question, each with another instance first.

A **turn** is the number of one such response. In turn `t`, each tier of equally near instances is
rotated by `t`, so the tiers `ab` and `xyz` give `abxyz`, `bayzx`, `abzxy` and so on. A **round** has
one turn for each instance of the first tier.

Each round starts at a random turn. With a fixed sequence, six clients that query six instances one
after another would each get the same instance every time.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain, repeat
from operator import getitem, mul
from typing import NamedTuple

from msgspec.structs import replace

from coordd_agent.dns.packets import DnsAnswer, Pool, Record, count_aliases, encode_each, keep_only_glue
from coordd_agent.dns.question import Question
from coordd_agent.dns.records import AAAA, A, ResourceRecord

_MAX_LISTED_ROUND = 8
"""The longest round whose orders are all kept in a list, which grows with its square."""
_MANY_RECORDS = 32
"""From this many records on, all turns keep the first one's number of records, which saves measuring them."""
_RECORD_BYTES = 256
"""Memory for the objects of a record, beyond its names and data."""
OBJECT_BYTES = 48
"""Memory for a `bytes` object and a reference to it, beyond its content."""


def in_rounds[T](items: Sequence[T], period: int, length: int, random: Callable[[], float]) -> Iterator[T]:
    """Return the first `period` items forever, in rounds of `length` that each start at a random item."""
    starts = map(math.floor, map(mul, repeat(float(length)), iter(random, None)))
    if period == length <= _MAX_LISTED_ROUND:
        # The server's fast path runs no Python code for such a service.
        rounds = [(*items[start:], *items[:start]) for start in range(length)]
        return chain.from_iterable(map(getitem, repeat(rounds), starts))
    return chain.from_iterable(_half_rounds(items, period, length, starts))


def _half_rounds[T](items: Sequence[T], period: int, length: int, starts: Iterator[int]) -> Iterator[Sequence[T]]:
    while True:
        for first, start in zip(range(0, period, length), starts, strict=False):
            yield items[first + start : first + length]
            yield items[first : first + start]


def rotated[T](items: Sequence[T], tiers: Sequence[int], turn: int, count: int) -> list[T]:
    """Return the first `count` items in the order of this turn. `tiers` has the length of each tier."""
    result: list[T] = []
    first = 0
    for length in tiers:
        start, end = first + turn % length, first + length
        result += items[start : min(end, start + count - len(result))]
        result += items[first : min(start, first + count - len(result))]
        if len(result) == count:
            break
        first = end
    return result


class Rotation(NamedTuple):
    encode: Callable[[int], bytes]
    """Returns the response of a turn, in time proportional to its size."""
    period: int
    """The number of turns after which the responses repeat."""
    round: int
    size: int
    """The memory that `encode` holds, in bytes."""


def rotation_of(
    question: Question,
    answer: DnsAnswer,
    pool: Pool,
    response: bytes,
    pack: Callable[[DnsAnswer], bytes],
    compress: bool,
) -> Rotation:
    """Return the rotation of an answer. `response` is the result of `pack(answer)`."""
    aliases = answer.records[: count_aliases(answer.records)]
    kept = max(0, int.from_bytes(response[4:6], "big") - len(aliases))
    start, addresses = _encoded_addresses(question, aliases, pool.records, compress)
    shown = b"".join(list(dict.fromkeys(addresses))[:kept])
    if shown and response.startswith(shown, start):
        # Addresses of one family have one length, and no compression pointer refers to them.
        head, tail = response[:start], response[start + len(shown) :]
        size = len(response) + len(addresses) * (len(addresses[0]) + OBJECT_BYTES)
        return _rotation(addresses, pool.tiers, kept, lambda chosen: b"".join((head, *chosen, tail)), size)
    available = len(answer.records) - len(aliases)
    count = kept if kept >= _MANY_RECORDS else min(available, _MANY_RECORDS)
    additional = sum(len(record.additional) for record in answer.records[:kept])
    only_glue = kept >= _MANY_RECORDS and int.from_bytes(response[8:10], "big") < additional
    template = replace(answer, records=[], pool=None, trimmed=answer.trimmed or count < available)

    def encode(chosen: list[Record]) -> bytes:
        return pack(replace(template, records=aliases + (keep_only_glue(chosen) if only_glue else chosen)))

    held = [rr for record in (*aliases, *pool.records) for rr in (record.rr, *record.additional)]
    return _rotation(pool.records, pool.tiers, count, encode, sum(map(_size, held + answer.additional)))


def _rotation[T](
    items: Sequence[T], tiers: Sequence[int], count: int, encode: Callable[[list[T]], bytes], size: int
) -> Rotation:
    """Return the rotation that passes the first `count` distinct items of each turn to `encode`."""
    needed = count + len(items) - len(set(items))
    # Tiers that no response reaches would only lengthen the period.
    reached = tiers[: bisect_left(list(accumulate(tiers)), needed) + 1]

    def encode_turn(turn: int) -> bytes:
        chosen = rotated(items, reached, turn, needed)
        return encode(chosen if needed == count else list(dict.fromkeys(chosen))[:count])

    return Rotation(encode_turn, math.lcm(*reached), reached[0], size)


def _encoded_addresses(
    question: Question, aliases: list[Record], records: list[Record], compress: bool
) -> tuple[int, list[bytes]]:
    """Return the result of `encode_each`, or no records unless all are addresses of one family."""
    if {record.rr.type for record in records} not in ({A}, {AAAA}):
        return 0, []
    return encode_each(question, aliases, records, compress)


def _size(rr: ResourceRecord) -> int:
    return _RECORD_BYTES + len(rr.owner) + len(rr.data) + len(rr.target)
