"""Authorization of the HTTP API with `?dc=`: each endpoint, for a remote datacenter and for a Raft group, without a token
and with a management token of there and of here.

A caller who is refused has changed nothing, neither here nor there. So one agent serves until a request has an effect.
"""

from collections.abc import Awaitable, Callable

from coordd.messages.client import PROTOCOL_VERSION, Body, Error
from coordd.messages.codec import decode_reply
from coordd.messages.local import LocalBody, LocalRequest, encode_local_request
from coordd_agent.consul.endpoint import Endpoint
from tests.unit.access.reuse import Reused
from tests.unit.agent.consul.served import Got, Served

JOINED, GROUP = "dc2", "metrics"
NOTE = """Each request is sent with `?dc=dc2`, which is a joined datacenter, and with `?dc=metrics`, which is a group. What
concerns this host is answered by its agent in any case, and judged by its own cluster. *theirs* is a management token of
dc2, *ours* one of here, and *invented* none at all: groups have the tokens of their first cluster."""
PLACES = {
    JOINED: {"none": "", "theirs": "there management", "ours": "management"},
    GROUP: {"none": "", "invented": "there management", "ours": "management"},
}
COLUMNS = [f"{place}: {token}" for place, tokens in PLACES.items() for token in tokens]


class RemoteRequests:
    """`ask` sends a request to an agent, and `same` compares two responses."""

    def __init__(
        self,
        agents: Reused[Served],
        ask: Callable[[Served, Endpoint, str, str], Awaitable[Got]],
        same: Callable[[Got, Got], bool],
    ) -> None:
        self._agents, self._ask, self._same = agents, ask, same

    async def through(self, endpoint: Endpoint) -> list[str]:
        """What each token gets, by the columns."""
        found = []
        for place, tokens in PLACES.items():
            answers = [await self._attempt(endpoint, place, token) for token in tokens.values()]
            whole = answers[1 if endpoint.goes_remote and place == JOINED else 2]
            found += [self._word(endpoint, one, whole) for one in answers]
        return found

    async def _attempt(self, endpoint: Endpoint, datacenter: str, token: str) -> Got:
        answer = await self._ask(await self._agents.get(), endpoint, datacenter, token)
        if self._agents.is_changed:
            assert not _refused(answer), (
                f"{endpoint.method} {endpoint.path} with ?dc={datacenter} has an effect: {answer}"
            )
        return answer

    def _word(self, endpoint: Endpoint, answer: Got, whole: Got) -> str:
        if _refused(answer):
            return "no"
        return "yes" if endpoint.method != "GET" or self._same(answer, whole) else "some"


def _refused(answer: Got) -> bool:
    return answer.status in (403, 404) or b"Permission denied" in answer.body


async def of_agent(made: Served, body: LocalBody | Body) -> list[str]:
    """The same for what an agent answers itself, asked by `POST /v1/coordd/request`."""
    before, row = made.state(), []
    asked = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 5_000, body))
    for place, tokens in PLACES.items():
        for token in tokens.values():
            headers = {"X-Consul-Token": token} if token else {}
            got = await made.ask("POST", f"/v1/coordd/request?dc={place}", asked, headers)
            row.append("no" if isinstance(decode_reply(got.body).body, Error) else "yes")
    assert made.state() == before
    return row
