"""A denial names its lock or key and the token's source once, and never the secret, for all four clients."""

from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.client import DeniedError, request_types
from coordd.messages.acl import AclConfigure
from coordd.testing import Cluster, LocalAgent
from tests.e2e.clients.facade import Library
from tests.support.waiting import TIMEOUT_S

SECRET = "an-unknown-secret"


@pytest.fixture(scope="module")
def agent() -> Iterator[LocalAgent]:
    with Cluster() as cluster, cluster.agent() as running, cluster.client() as client:
        client.ask(request_types.write(AclConfigure("deny")))
        yield running


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("transport", ["COORD_AGENT", "COORD_HTTP"])
@pytest.mark.parametrize("variable", ["", "COORD_TOKEN", "COORD_TOKEN_FILE"])
async def test_denial_names_its_subject_and_the_source_of_the_token(
    agent: LocalAgent, tmp_path: Path, is_async: bool, transport: str, variable: str
) -> None:
    (file := tmp_path / "token").write_text(SECRET)
    value, source = {
        "": ("", "none given; set COORD_TOKEN_FILE or COORD_TOKEN"),
        "COORD_TOKEN": (SECRET, "COORD_TOKEN"),
        "COORD_TOKEN_FILE": (str(file), f"the file {file}, from COORD_TOKEN_FILE"),
    }[variable]
    environ = {transport: agent.http if transport == "COORD_HTTP" else str(agent.socket), variable: value}
    library = Library(is_async=is_async, used=set())
    async with library.connect(environ, timeout=TIMEOUT_S) as client:
        calls: list[Callable[[], Awaitable[Any]]] = [
            client.lock("subject").acquire,
            client.election("subject", "value").campaign,
            lambda: client.kv_get("subject"),
            lambda: client.kv_put("subject", "value"),
            lambda: client.kv_list("subject/"),
            lambda: client.transact((library.put("subject", "value"),)),
        ]
        for call in calls:
            with pytest.raises(DeniedError, match="subject") as denied:
                await call()
            assert str(denied.value).endswith(f" (token: {source})")
            assert str(denied.value).count("(token:") == 1
            assert SECRET not in str(denied.value)
