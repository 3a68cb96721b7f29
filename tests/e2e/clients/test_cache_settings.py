"""Each client's `KvCache` against real processes: transactions, and a start without an agent."""

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordd.client import transactions
from coordd.errors import NoAnswerError
from tests.e2e.clients.deployment import PREFIX, Deployment, deploy
from tests.e2e.clients.facade import Library
from tests.e2e.clients.rounds import CLIENTS
from tests.e2e.clients.trial import Variant
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.xdist_group("cache-settings"),
    pytest.mark.parametrize("variant", CLIENTS, ids=lambda variant: variant.name),
]

KEYS, TRANSACTIONS = 20, 30


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with deploy(tmp_path_factory.mktemp("cache-settings")) as deployment:
        yield deployment


async def test_changes_of_a_transaction_arrive_together(deployment: Deployment, variant: Variant) -> None:
    library: Any = Library(is_async=variant.is_async, used=set())
    prefix, seen = f"{PREFIX}{variant.name}/", []

    def settings(number: int) -> dict[str, str]:
        return {str(key): str(number) for key in range(KEYS) if key != number % KEYS}

    def write(number: int) -> None:
        puts = (transactions.put(prefix + name, value) for name, value in settings(number).items())
        assert deployment.admin.transact((*puts, transactions.delete(f"{prefix}{number % KEYS}")))

    def parse(values: dict[str, str]) -> int:
        seen.append(values)
        return max(map(int, values.values()), default=-1)

    write(0)
    agent = deployment.agent
    address = {"COORD_HTTP": agent.http} if variant.is_http else {"COORD_AGENT": str(agent.socket)}
    client = library.connect(address | {"COORD_TOKEN_FILE": str(deployment.token_file)})
    async with client, library.KvCache(client, prefix, parse=parse) as cache:
        for number in range(1, TRANSACTIONS + 1):
            write(number)
            if number % 3 == 0:  # the writes in between may be coalesced
                await eventually(lambda number=number: cache.value == number, "the transaction")
    complete = [{}, *map(settings, range(TRANSACTIONS + 1))]
    assert [values for values in seen if values not in complete] == []


async def test_start_without_an_agent_names_its_address(tmp_path: Path, variant: Variant) -> None:
    library: Any = Library(is_async=variant.is_async, used=set())
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed_port.getsockname()[1]}" if variant.is_http else str(tmp_path / "agent.sock")
        async with library.connect({"COORD_HTTP" if variant.is_http else "COORD_AGENT": address}) as client:
            with pytest.raises(NoAnswerError, match="could not be read within 2 s: ") as raised:
                await library.KvCache(client, "app/", wait=2).start()
    assert address in str(raised.value)
