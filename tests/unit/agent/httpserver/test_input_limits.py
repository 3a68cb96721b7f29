"""The limits on connections, which have settings."""

from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

from coordd import limits
from coordd.limits.limit import Limit
from coordd_agent.httpserver import server as server_module
from coordd_agent.settings import HttpSettings
from tests.support.costs import LARGE, memory_cap
from tests.support.waiting import eventually
from tests.unit.agent.httpserver.echo import connect, request, serving, talk


class Case(NamedTuple):
    limit: Limit
    excess: str = LARGE


CASES = (Case(limits.HTTP_CONNECTIONS), Case(limits.HTTP_HOST_CONNECTIONS))
ALLOWED = 16


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.limit.setting)
async def test_connection_beyond_the_setting_is_refused(case: Case, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "other_host", lambda address: address)
    monkeypatch.setattr(server_module, "MANAGEMENT_CONNECTIONS", 0)
    name = case.limit.setting.removeprefix("http.")
    assert getattr(HttpSettings(), name) == case.limit.size
    async with serving(HttpSettings(**{name: ALLOWED})) as (server, _):
        with memory_cap(), ExitStack() as writers:
            assert (await talk(server, request())).startswith(b"HTTP/1.1 200 ")
            await eventually(lambda: not len(server))
            for _ in range(ALLOWED):
                writers.enter_context(closing((await connect(server))[1]))
            await eventually(lambda: len(server) == ALLOWED)
            assert (await talk(server)).startswith(b"HTTP/1.1 429 ")
