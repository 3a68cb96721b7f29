"""The results that `watch` and `template` use when the permissions of their token change."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from coordd.messages.client import View
from coordd.messages.query import Health, ServiceHealth
from coordd_cli.watching.latest import Latest
from tests.unit.cli.support import instance

WEB = ServiceHealth("web")
BOTH = Health((instance("web", "a"), instance("web", "b")))
ONE = Health((instance("web", "a"),))
NONE: Health = Health(())


class FakeClient:
    """Keeps the callback of the one subscription."""

    connected = frozenset({"server"})
    on_view: Callable[[View], None]

    def subscribe(self, query: object, callback: Callable[[View], None]) -> None:
        self.on_view = callback


def following() -> tuple[Latest, FakeClient, list[str]]:
    client, notes = FakeClient(), []  # type: ignore[var-annotated]
    call: Any = SimpleNamespace(
        lasting_link=SimpleNamespace(client=client, filtered=False),
        render=SimpleNamespace(note=notes.append),
        about_token="(token: mine)",
    )
    views = Latest(call)
    views.follow([WEB])
    return views, client, notes


def test_result_is_kept_when_the_token_loses_permissions() -> None:
    views, client, notes = following()
    for number, (value, filtered, known) in enumerate(
        [(BOTH, False, BOTH), (ONE, True, BOTH), (NONE, True, BOTH), (ONE, False, ONE), (NONE, False, NONE)]
    ):
        client.on_view(View(1, number + 1, number, value, filtered))
        view = views.get(WEB)
        assert view is not None
        assert view.value == known, number
    assert len(notes) == 1
    assert "may no longer read" in notes[0]


def test_always_restricted_token_gets_its_filtered_results() -> None:
    views, client, _ = following()
    for number, (value, known) in enumerate([(BOTH, BOTH), (ONE, ONE), (NONE, ONE), (BOTH, BOTH)]):
        client.on_view(View(1, number + 1, number, value, filtered=True))
        view = views.get(WEB)
        assert view is not None
        assert view.value == known, number
