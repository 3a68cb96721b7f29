"""Who gets through the HTTP API's doors with `?dc=`: each endpoint, asked for a joined datacenter and for a group, without a token
and with a management token of there and of here.

A caller who is refused has changed nothing, neither here nor there. So one agent serves until a request has an effect.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from coordd.access.authorizer import Authorizer
from coordd.messages.client import PROTOCOL_VERSION, Body, Error, Read, ReadResult
from coordd.messages.codec import decode_reply
from coordd.messages.local import LocalBody, LocalRequest, encode_local_request
from coordd.messages.query import ResolveToken
from coordd_agent.consul.endpoint import Endpoint
from tests.unit.agent.consul.served import Got, Served, StateCluster

JOINED, GROUP = "dc2", "metrics"
NOTE = """Each request is sent with `?dc=dc2`, which is a joined datacenter, and with `?dc=metrics`, which is a group. What
concerns this host is answered by its agent in any case, and judged by its own cluster. *theirs* is a management token of
dc2, *ours* one of here, and *invented* none at all: groups have the tokens of their first cluster."""
PLACES = {
    JOINED: {"none": "", "theirs": "there management", "ours": "management"},
    GROUP: {"none": "", "invented": "there management", "ours": "management"},
}
COLUMNS = [f"{place}: {token}" for place, tokens in PLACES.items() for token in tokens]


class Group(StateCluster):
    """A cluster on the same servers. Its state has no tokens: the first cluster's servers say what they may do."""

    def __init__(self, first: StateCluster) -> None:
        super().__init__()
        self._first = first

    def permissions(self, token: str) -> tuple[str, Authorizer]:
        return self._first.permissions(token)

    async def _read(self, body: Read, token: str) -> ReadResult:
        return await (self._first if isinstance(body.query, ResolveToken) else super())._read(body, token)


class Doors:
    """`make` returns an agent with something of everything here and there, and `ask` sends it a request."""

    def __init__(
        self,
        make: Callable[[], Awaitable[Served]],
        ask: Callable[[Served, Endpoint, str, str], Awaitable[Got]],
        same: Callable[[Got, Got], bool],
    ) -> None:
        self._make, self._ask, self._same = make, ask, same
        self._made: Served | None = None
        self._before: object = None

    async def through(self, endpoint: Endpoint) -> list[str]:
        """What each token gets, by the columns."""
        found = []
        for place, tokens in PLACES.items():
            answers = [await self._attempted_generation(endpoint, place, token) for token in tokens.values()]
            whole = answers[1 if endpoint.goes_remote and place == JOINED else 2]
            found += [self._word(endpoint, one, whole) for one in answers]
        return found

    async def _attempted_generation(self, endpoint: Endpoint, datacenter: str, token: str) -> Got:
        if self._made is None:
            self._made = await self._make()
            self._before = _everything(self._made)
        answer = await self._ask(self._made, endpoint, datacenter, token)
        if endpoint.method != "GET" and _everything(self._made) != self._before:
            assert not _refused(answer), (
                f"{endpoint.method} {endpoint.path} with ?dc={datacenter} has an effect: {answer}"
            )
            self._made = None
        return answer

    def _word(self, endpoint: Endpoint, answer: Got, whole: Got) -> str:
        if _refused(answer):
            return "no"
        return "yes" if endpoint.method != "GET" or self._same(answer, whole) else "some"


def _refused(answer: Got) -> bool:
    return answer.status in (403, 404) or b"Permission denied" in answer.body


def _everything(made: Served) -> Any:
    worlds = [made.cluster.world, *(one.world for one in made.cluster.joined.values())]
    return [world.content() for world in worlds], made.agent.registry.registered, tuple(made.agent.told.told)


async def of_agent(made: Served, body: LocalBody | Body) -> list[str]:
    """The same for what an agent answers itself, asked by `POST /v1/coordd/request`."""
    before, row = _everything(made), []
    asked = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 5_000, body))
    for place, tokens in PLACES.items():
        for token in tokens.values():
            headers = {"X-Consul-Token": token} if token else {}
            got = await made.ask("POST", f"/v1/coordd/request?dc={place}", asked, headers)
            row.append("no" if isinstance(decode_reply(got.body).body, Error) else "yes")
    assert _everything(made) == before
    return row
