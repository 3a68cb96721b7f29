"""What `watch` and `template` believe when the rights of their token change."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from coordd.messages.client import View
from coordd.messages.query import Health, ServiceHealth
from tests.unit.cli.watching.test_watching import instance

if TYPE_CHECKING:
    from coordd_cli.watching.latest import Latest

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning:click", "ignore:'click:DeprecationWarning")

WEB = ServiceHealth("web")
BOTH = Health((instance("web", "a"), instance("web", "b")))
ONE = Health((instance("web", "a"),))
NONE: Health = Health(())


class Client:
    """Keeps the callback of the one subscription."""

    connected = frozenset({"server"})
    tell: Callable[[View], None]

    def subscribe(self, query: object, callback: Callable[[View], None]) -> None:
        self.tell = callback


def following() -> "tuple[Latest, Client, list[str]]":
    from coordd_cli.watching.latest import Latest

    client, said = Client(), []  # type: ignore[var-annotated]
    call: Any = SimpleNamespace(
        lasting_link=SimpleNamespace(client=client, filtered=False),
        render=SimpleNamespace(note=said.append),
        about_token="(token: mine)",
    )
    views = Latest(call)
    views.follow([WEB])
    return views, client, said


def test_a_result_that_lacks_what_the_token_may_no_longer_read_replaces_none() -> None:
    views, client, said = following()
    for number, (value, filtered, known) in enumerate(
        [(BOTH, False, BOTH), (ONE, True, BOTH), (NONE, True, BOTH), (ONE, False, ONE), (NONE, False, NONE)]
    ):
        client.tell(View(1, number + 1, number, value, filtered))
        found = views.get(WEB)
        assert found is not None
        assert found.value == known, number
    assert len(said) == 1
    assert "may no longer read" in said[0]


def test_a_token_that_never_saw_everything_gets_what_it_sees() -> None:
    views, client, _ = following()
    for number, (value, known) in enumerate([(BOTH, BOTH), (ONE, ONE), (NONE, ONE), (BOTH, BOTH)]):
        client.tell(View(1, number + 1, number, value, filtered=True))
        found = views.get(WEB)
        assert found is not None
        assert found.value == known, number
