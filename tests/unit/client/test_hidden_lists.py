"""A list that is empty for lack of a permission is reported in the log."""

from typing import Any

import pytest

from coordd.client import HttpClient
from coordd.client._sync import permissions
from coordd.messages.client import ReadResult
from coordd.messages.query import Health, Keys, KvPairs


@pytest.mark.parametrize(("filtered", "is_hidden"), [(False, False), (True, False), (True, True)])
@pytest.mark.parametrize(
    ("method", "empty"), [("kv_list", KvPairs(())), ("kv_keys", Keys(())), ("instances", Health(()))]
)
def test_hidden_list_is_logged_once(
    method: str,
    empty: Any,
    filtered: bool,
    is_hidden: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    reads: list[object] = []

    def read_rules(*arguments: object) -> object:
        reads.append(arguments)
        return object()

    monkeypatch.setattr(permissions, "clock", lambda: 0.0)
    monkeypatch.setattr(permissions, "read_rules", read_rules)
    monkeypatch.setattr("coordd.client.protocol.visibility._allows_some", lambda *_: not is_hidden)
    monkeypatch.setattr(HttpClient, "read", lambda *_, **__: ReadResult(1, empty, filtered=filtered))
    with HttpClient("unused") as client:
        assert [getattr(client, method)("web") for _ in range(3)] == [()] * 3
    assert (len(reads), caplog.text.count("the token may not read")) == (filtered, is_hidden)
