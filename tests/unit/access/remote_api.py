"""The rows of the permission matrix for `?dc=`: each endpoint, for a remote datacenter and for a Raft group.

A denied request must have no effect on either cluster, so one agent is reused until a request has an effect.
"""

from collections.abc import Awaitable, Callable

from coordd.messages.client import PROTOCOL_VERSION, Body, Error
from coordd.messages.codec import decode_reply
from coordd.messages.local import LocalBody, LocalRequest, encode_local_request
from coordd_agent.consul.endpoint import Endpoint
from tests.unit.access.reuse import Reused
from tests.unit.agent.consul.served import ConsulApi, Response

JOINED, GROUP = "dc2", "metrics"
NOTE = """Each request is sent with `?dc=dc2`, which is a joined datacenter, and with `?dc=metrics`, which is a group. Requests
about this host are always handled by its agent and authorized by its own cluster. *theirs* is a management token of
dc2, *ours* a local one, and *invented* an unknown one: groups use the tokens of their root cluster."""
TARGETS = {
    JOINED: {"none": "", "theirs": "there management", "ours": "management"},
    GROUP: {"none": "", "invented": "there management", "ours": "management"},
}
COLUMNS = [f"{target}: {token}" for target, tokens in TARGETS.items() for token in tokens]


class RemoteRequests:
    """`ask` sends a request to an agent, and `same` compares two responses."""

    def __init__(
        self,
        agents: Reused[ConsulApi],
        ask: Callable[[ConsulApi, Endpoint, str, str], Awaitable[Response]],
        same: Callable[[Response, Response], bool],
    ) -> None:
        self._agents, self._ask, self._same = agents, ask, same

    async def row(self, endpoint: Endpoint) -> list[str]:
        """Return the verdict for each column."""
        verdicts = []
        for target, tokens in TARGETS.items():
            answers = [await self._attempt(endpoint, target, token) for token in tokens.values()]
            full = answers[1 if endpoint.goes_remote and target == JOINED else 2]
            verdicts += [self._verdict(endpoint, response, full) for response in answers]
        return verdicts

    async def _attempt(self, endpoint: Endpoint, datacenter: str, token: str) -> Response:
        answer = await self._ask(await self._agents.get(), endpoint, datacenter, token)
        if self._agents.is_changed:
            assert not _refused(answer), (
                f"{endpoint.method} {endpoint.path} with ?dc={datacenter} has an effect: {answer}"
            )
        return answer

    def _verdict(self, endpoint: Endpoint, answer: Response, full: Response) -> str:
        if _refused(answer):
            return "no"
        return "yes" if endpoint.method != "GET" or self._same(answer, full) else "some"


def _refused(answer: Response) -> bool:
    return answer.status in (403, 404) or b"Permission denied" in answer.body


async def agent_row(api: ConsulApi, body: LocalBody | Body) -> list[str]:
    """Return the verdicts for a request that the agent handles itself, sent through `POST /v1/coordd/request`."""
    before, row = api.state(), []
    encoded = encode_local_request(LocalRequest(PROTOCOL_VERSION, 1, "", 5_000, body))
    for target, tokens in TARGETS.items():
        for token in tokens.values():
            headers = {"X-Consul-Token": token} if token else {}
            response = await api.ask("POST", f"/v1/coordd/request?dc={target}", encoded, headers)
            row.append("no" if isinstance(decode_reply(response.body).body, Error) else "yes")
    assert api.state() == before
    return row
