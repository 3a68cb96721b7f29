"""`changes()` right after it has enabled the watch history, which the agent's own server may not know yet."""

from typing import Any

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.client import HistoryOffError, HttpClient
from coordd.client.request_types import ClientRequest
from coordd.messages.client import ReadResult
from coordd.messages.command import KvPut
from coordd.messages.keyspace import SetHistory
from tests.support.state.harness import StateHarness


class LaggingAgent(HttpClient):
    """Refuses blocking reads, and applies the command `meanwhile` at each of them."""

    def __init__(self, state: StateHarness, meanwhile: Any) -> None:
        super().__init__("http://127.0.0.1:1")
        self.state, self.meanwhile = state, meanwhile

    def ask(self, ask: ClientRequest[Any]) -> Any:
        if ask.body.index:
            self.state.done(self.meanwhile)
            raise HistoryOffError("lagging")
        if not self.state.machine.has_watch_history:
            raise HistoryOffError("disabled")
        answer = self.state.machine.query(ask.body.query, ALLOW_ALL)
        return ReadResult(answer.index, answer.value)


def test_changes_outlast_a_lagging_server_but_not_a_disabled_history() -> None:
    state = StateHarness(level=16)
    state.done(SetHistory())
    with LaggingAgent(state, KvPut("orders/1", b"x")) as client:
        changes = client.changes("orders/")
        assert [event.pair.key for event in next(changes).events] == ["orders/1"]
        client.meanwhile = SetHistory(enabled=False)
        with pytest.raises(HistoryOffError, match="disabled"):
            next(changes)
