"""The arguments of the clients' constructors and of `connect`."""

from contextlib import closing
from functools import partial
from typing import Any

import pytest

from coordd.client import AsyncClient, AsyncHttpClient, Client, HttpClient, Tls, connect, connect_async, request_types
from coordd.client.connections.http_base import HttpAgent
from coordd.client.settings import DEFAULT_TIMEOUT_S
from coordd.errors import ConfigError, ConflictError, InvalidError
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import RegisterService
from tests.unit.client.core_harness import CoreHarness

URL, SOCKET = "http://127.0.0.1:1", "/nonexistent/agent.sock"
SHARED: dict[str, object] = {"token": b"secret", "token_file": 3, "timeout": "10", "datacenter": 1}
SOCKET_CASES = [(kind, {"agent": SOCKET}, {"servers": 5, "agent": 5}) for kind in (Client, AsyncClient)]
HTTP_CASES = [
    (kind, {"address": URL}, {"address": 8500, "tls": True, "auth": ("ann", "secret")})
    for kind in (HttpClient, AsyncHttpClient)
]
OTHER_CASES = [(Tls, {}, {"ca_file": 5}), (connect, {}, {"environ": 5}), (connect_async, {}, {"environ": [URL]})]


@pytest.mark.parametrize(("create", "valid", "wrong"), SOCKET_CASES + HTTP_CASES + OTHER_CASES)
def test_argument_of_the_wrong_type_is_named(create: Any, valid: dict[str, object], wrong: dict[str, object]) -> None:
    for name, value in (wrong | (SHARED if valid else {})).items():
        with pytest.raises((ConfigError, InvalidError), match=f"^{name} must be") as raised:
            create(**valid | {name: value})
        assert "secret" not in str(raised.value)


@pytest.mark.parametrize("value", [-1, float("inf"), float("nan"), "10", None])
def test_invalid_cleanup_timeout_is_refused(value: Any) -> None:
    for create in partial(connect_async, URL), partial(connect_async, SOCKET), AsyncClient.from_environment:
        with pytest.raises(InvalidError, match=r"^cleanup_timeout must be"):
            create(cleanup_timeout=value)


@pytest.mark.parametrize(
    "create",
    [
        *(partial(kind, **valid) for kind, valid, _ in SOCKET_CASES + HTTP_CASES),
        *(partial(function, url) for function in (connect, connect_async) for url in (URL, SOCKET)),
        *(partial(kind.from_environment, {"COORD_AGENT": SOCKET}) for kind in (Client, AsyncClient)),
    ],
)
def test_default_timeout_is_distinguished_from_an_equal_one(create: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()  # conftest.py replaces the default
    with closing(create()) as default, closing(create(timeout=10.0)) as given:
        assert default.timeout == given.timeout
        assert (default.timeout is DEFAULT_TIMEOUT_S, given.timeout is DEFAULT_TIMEOUT_S) == (True, False)


def test_token_and_token_file_exclude_each_other() -> None:
    with pytest.raises(ConfigError, match="either token or token_file"):
        HttpClient(URL, token="a", token_file="b")


@pytest.mark.parametrize(
    ("create", "url", "kind"),
    [
        (connect, URL, HttpClient),
        (connect_async, URL, AsyncHttpClient),
        (connect, f"ipc://{SOCKET}", Client),
        (connect_async, SOCKET, AsyncClient),
    ],
)
def test_url_takes_precedence_over_the_environment(
    create: Any, url: str, kind: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORD_AGENT", "/nonexistent/other.sock")
    with closing(create(url)) as client:
        assert (type(client), client.agent) == (kind, url)
    monkeypatch.setenv("COORD_TOKEN_FILE", "/nonexistent/token")
    with pytest.raises(ConfigError, match="COORD_TOKEN_FILE"):
        create(url)


def test_unreadable_request_is_blamed_on_the_agent_only_if_it_is_valid() -> None:
    def register(port: Any) -> Any:
        return RegisterService(ServiceDefinition("web", "web", port=port))

    agent, refusal = HttpAgent(URL, "", None, "", ""), b"unreadable request: Expected `int`"
    with pytest.raises(ConflictError, match="older than this program"):
        agent.decode(request_types.request(register(80)), 400, refusal)
    with pytest.raises(InvalidError, match=r"service\.port: Expected `int`, got `str`"):
        agent.decode(request_types.request(register("80")), 400, refusal)
    with pytest.raises(InvalidError, match=r"service\.port"):
        CoreHarness("a", agent=True).submit(register("80"))
