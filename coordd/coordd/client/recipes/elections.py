"""Leader elections. No I/O.

An election is a lock: its holder leads. The key NAME/.lock shows the leader's session, and
its value is what the leader has proclaimed, such as its address. Any client that may read the key can
see who leads. `consul lock NAME` takes the same lock, and so takes part as a candidate.
"""

from typing import NamedTuple

from coordd.client import request_types
from coordd.client.request_types import ClientRequest
from coordd.messages.client import ReadResult
from coordd.messages.command import Done, Fence
from coordd.messages.query import KvGet, KvPairs

FLAGS = 0x2DDCCBC058A50C18
"""Flags by which Consul's clients recognize the keys of locks."""


class Leader(NamedTuple):
    value: bytes
    """The leader's latest proclaimed value. Empty just after the election, and just before the
    leader resigns."""
    session: str


def leader_query(name: str) -> KvGet:
    return KvGet(f"{name}/.lock")


def leader_in(result: ReadResult) -> Leader | None:
    pair = next(iter(request_types.expect(result.value, KvPairs).pairs), None)
    return Leader(pair.value, pair.session) if pair is not None and pair.session else None


def proclaim(fence: Fence, session: str, value: bytes | str) -> ClientRequest[Done]:
    return request_types.kv_put(leader_query(fence.lock).key, value, flags=FLAGS, acquire=session, fence=fence)
