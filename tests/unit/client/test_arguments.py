"""Walks the public signatures, and passes a wrong type for each argument."""

import ast
import asyncio
import datetime
import enum
import inspect
import re
import textwrap
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import coordd.client as library
from coordd.client import (
    AsyncClient,
    AsyncHttpClient,
    Barrier,
    Client,
    Fence,
    Freshness,
    KvGet,
    WantedLock,
    request_types,
    run_once,
    transactions,
)
from coordd.client._async.api import AsyncRequests
from coordd.client._sync.api import Requests
from coordd.client.connecting import connect, connect_async
from coordd.client.http_client import HttpClient, Tls
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError, InvalidError
from coordd.messages.command import KvPut, Step, command_decoder

INTERNAL = {"ask", "follow", "request", "session_for"}
RECIPES = ("Barrier", "EphemeralKey", "KvCache", "RateLimit", "Service", "ServiceCache", "Shards", "WorkQueue")
WRONG: dict[str, tuple[object, ...]] = {
    "str": (b"key", 5, None, ["a"]),
    "str | msgspec.UnsetType": (b"key", 5, None),
    "bytes | str": (5, None, ["a"]),
    "int": ("80", 1.5, None, b"1"),
    "float": ("15", None, [1]),
    "bool": ("false", "No", "0", b"false"),
    "Consistency": (True, None, b"stale"),
    "SessionBehavior": (True, None),
    "Fence": ("nightly:5", 5, Fence("nightly", "5"), Fence(b"nightly", 5)),
    "Index": ("5", 1.5, None),
    "Index | Changes | str": (b"5", 1.5),
    "Sequence[str]": ("abc", b"abc", None, 5, [5], [b"a"]),
    "Sequence[str | WantedLock]": ("abc", None, [b"a"], WantedLock("a"), [WantedLock(5)]),
    "Mapping[str, str]": ("abc", None, {"a": 5}),
    "Mapping[str, int]": ("abc", None, {"a": "5"}),
    "Sequence[Step]": ("abc", None, transactions.get("a"), [KvPut("a", b"")], [Step(change=KvPut("a", "text"))]),
    "Command": ("put", None, KvGet("a"), KvPut("a", "text"), KvPut("a", object())),
    "QueryOf[R] | OtherQuery": ("key", None, KvGet, KvGet(5), KvPut("a", b"")),
    "Callable": ("print", 5, None),
    "Requests": ("http://127.0.0.1:1", None),
    "Lock": ("nightly", 5),
    "Freshness": (5.0, Freshness),
    "Job": ("mails/1", None),
}
"""Wrong values for each annotation. A new annotation fails the test until it has a row."""
RIGHT: dict[str, object] = {
    "str": "a",
    "bytes | str": "a",
    "int": 2,
    "float": 2.0,
    "Sequence[str | WantedLock]": ["a"],
    "Sequence[Step]": (),
    "Command": KvPut("a", b""),
    "QueryOf[R] | OtherQuery": KvGet("a"),
    "Callable": print,
}
LABELS = {"purpose", "party"}
"""Arguments that take any value."""
FORMATTED = {"leader.election", "observe.election"}
"""Arguments that take a number too."""
NONE_IS_DEFAULT = {"server", "id", "election.value"}
"""Arguments for which None has always meant the default."""
UNCHECKED_SETTINGS = {"connector", "name", "verify"}
"""The hook of simulations, a label, and a flag for which a wrong value means the safe default."""


class SentError(Exception):
    """The arguments were accepted, and a request was about to be sent."""


class Offline(HttpClient):
    def ask(self, ask: ClientRequest[Any]) -> Any:
        raise SentError(ask)


class AsyncOffline(AsyncHttpClient):
    async def ask(self, ask: ClientRequest[Any]) -> Any:
        raise SentError(ask)


def annotations(function: Callable[..., Any]) -> dict[str, str]:
    """Return the annotations as written in the source, without the prefix `Async`."""
    source = inspect.getsource(inspect.unwrap(function.__init__ if inspect.isclass(function) else function))
    arguments = ast.parse(textwrap.dedent(source)).body[0].args
    written = {arg.arg: ast.unparse(arg.annotation) for arg in arguments.args + arguments.kwonlyargs if arg.annotation}
    return {name: re.sub(r"Async|(?<=Callable)\[.*\]", "", text) for name, text in written.items()}


def with_right_arguments(function: Callable[..., Any], client: Any) -> Callable[..., Any]:
    kinds, right = annotations(function), RIGHT | {"Requests": client}
    required = (name for name, p in inspect.signature(function).parameters.items() if p.default is p.empty)
    return partial(function, **{name: "a/" if name == "prefix" else right.get(kinds[name]) for name in required})


def public_functions(client: Any) -> Iterator[Callable[..., Any]]:
    is_async = isinstance(client, AsyncRequests)
    recipes = [getattr(library, f"Async{name}" if is_async else name) for name in RECIPES]
    yield from (*recipes, library.run_once_async if is_async else run_once)
    steps = (value for name, value in inspect.getmembers(transactions, inspect.isfunction) if not name.startswith("_"))
    yield from (function for function in steps if function.__module__ == transactions.__name__)
    yield from (getattr(client, name) for name in vars(Requests) if is_public_method(client, name))
    for instance in (client.election("a"), *(with_right_arguments(recipe, client)() for recipe in recipes)):
        yield from (getattr(instance, name) for name in dir(instance) if is_public_method(instance, name))


def is_public_method(owner: object, name: str) -> bool:
    return not name.startswith("_") and name not in INTERNAL and inspect.isfunction(getattr(type(owner), name, None))


def outcome(call: Callable[[], Any]) -> Exception | None:
    """Run a call of either kind of client, and return its exception."""
    try:
        result = call()
        if inspect.isgenerator(result):
            next(result)
        elif inspect.isasyncgen(result) or inspect.iscoroutine(result):
            (anext(result) if inspect.isasyncgen(result) else result).send(None)
    except Exception as error:
        return error
    return None


@pytest.fixture
def client() -> Iterator[Any]:
    with Offline("http://127.0.0.1:1") as offline:
        yield offline


def assert_wrong_types_are_named(function: Callable[..., Any], client: Any) -> int:
    """Return the number of wrong values that were tried."""
    call, count = with_right_arguments(function, client), 0
    for name, annotation in annotations(function).items():
        names = {name, f"{function.__name__}.{name}"}
        takes_none = annotation.endswith(" | None") or names & NONE_IS_DEFAULT
        for value in WRONG[annotation.removesuffix(" | None")]:
            is_number = isinstance(value, int | float) and (names & FORMATTED or name == "tries")
            if (value is None and takes_none) or is_number or names & LABELS:
                continue
            count += 1
            error = outcome(partial(call, **{name: value}))
            is_named = re.match(rf"(invalid )?{name}\b", str(error))
            case = f"{function.__qualname__}({name}={value!r}): {error!r}"
            assert (isinstance(error, InvalidError), isinstance(error, TypeError), bool(is_named)) == (True,) * 3, case
    return count


@pytest.mark.parametrize("kind", [Offline, AsyncOffline])
def test_wrong_type_is_refused_with_the_arguments_name(kind: Any) -> None:
    with closing(kind("http://127.0.0.1:1")) as client:
        assert sum(assert_wrong_types_are_named(function, client) for function in public_functions(client)) > 400


async def test_wrong_type_is_refused_by_each_clients_subscribe(tmp_path: Path) -> None:
    """On the socket, such a token would be encoded on the client's own thread."""
    path, address = str(tmp_path / "none"), "http://127.0.0.1:1"
    clients: list[Any] = [Client(agent=path), AsyncClient(agent=path), Offline(address), AsyncOffline(address)]
    for client in clients:
        with closing(client):
            assert assert_wrong_types_are_named(client.subscribe, client)


@pytest.mark.parametrize("kind", [Client, AsyncClient, HttpClient, AsyncHttpClient, Tls, connect, connect_async])
def test_wrong_setting_of_a_client_is_named(kind: Any, tmp_path: Path) -> None:
    address = "http://127.0.0.1:1"
    right = {"address": address, "agent": str(tmp_path / "none"), "environ": {"COORD_HTTP": address}}
    parameters = inspect.signature(kind).parameters
    for name in parameters.keys() - UNCHECKED_SETTINGS:
        arguments = {key: value for key, value in right.items() if key in parameters} | {name: object()}
        with pytest.raises(CoorddError, match=rf"^{name}\b"):
            kind(**arguments)


def test_empty_tag_is_refused(client: Any) -> None:
    with pytest.raises(InvalidError, match="tag must not be empty"):
        client.instances("web", tag="")


def test_error_names_the_field_of_a_message(client: Any) -> None:
    with pytest.raises(InvalidError, match=r"invalid steps\[1\].change.value: Expected `bytes`, got `str`"):
        client.transact([transactions.get("a"), Step(change=KvPut("a", "text"))])
    with pytest.raises(InvalidError, match=r"fence.token must be an int, not str"):
        client.kv_delete("a", fence=Fence("nightly", "5"))
    with pytest.raises(InvalidError, match=r"consistency must be one of .*'stale'.*, not 'strong'"):
        client.kv_get("a", consistency="strong")


def test_recipe_refuses_a_client_or_callback_of_the_other_kind(client: Any) -> None:
    """`run_once` would record a coroutine function as done without running it."""
    with pytest.raises(TypeError, match=r"client must be a client as from connect\(\), not AsyncOffline"):
        Barrier(AsyncOffline("http://127.0.0.1:1"), "a", 2)
    with pytest.raises(TypeError, match=r"client must be a client as from connect_async\(\)"):
        library.AsyncBarrier(client, "a", 2)
    with pytest.raises(TypeError, match="work must be a plain function"):
        run_once(client, "a", "1", asyncio.sleep)
    with pytest.raises(TypeError, match="on_lost must be a plain function"):
        client.lock("a", on_lost=asyncio.sleep)


class Name(enum.Enum):
    A = "a"


@pytest.mark.parametrize(
    ("key", "text"),
    [(Name.A, "a"), (uuid.UUID(int=0), str(uuid.UUID(int=0))), (datetime.date(2026, 1, 2), "2026-01-02")],
)
def test_values_that_are_encoded_as_the_right_type_are_accepted(key: Any, text: str) -> None:
    flags: Any = enum.IntEnum("Flags", "ONE").ONE
    ask: Any = request_types.kv_put(key, bytearray(b"v"), flags=flags, fence=("nightly", 5))
    assert command_decoder.decode(ask.body.command) == KvPut(text, b"v", 1, fence=Fence("nightly", 5))


def test_lenient_arguments_of_released_programs_are_accepted(client: Any) -> None:
    assert client.locks(name for name in "ab").names == ("a", "b")
    assert client.lock("a", ttl=Decimal(15), wait=False, limit=1.0, shared=0, purpose=None).name == "a"
    assert client.lock("a", limit=2, shared="", fenced=1.0).is_fenced
    assert client.election("a", None).name == "a"
    assert Barrier(client, "a", 2, party=None).party
    assert library.WorkQueue(client, "a", tries=float("inf")).name == "a"
    with pytest.raises(SentError):
        client.create_session("n", checks=["a"])
    with pytest.raises(SentError):
        client.transact([transactions.get("a")])


@pytest.mark.parametrize("kind", [Offline, AsyncOffline])
@pytest.mark.parametrize(
    "call",
    [
        "Barrier(client, 'a', 1, party=3).party == '3'",
        "Barrier(client, 'a', True, party=Path('p')).party == 'p'",
        "client.lock('a', purpose=17)._settings.purpose == '17'",
        "client.locks('a', purpose=b'17')._settings.purpose == '17'",
        "len(client.election('a', purpose=[*range(999)])._settings.purpose) == 512",
        "client.lock('a', limit=2, fenced='yes', detect_deadlock=[1]).is_fenced",
        "client.lock('a', limit=True, on_lost=False).name",
        "Service(client, 'a', tags='')._definition.tags == ()",
        "Service(client, 'a', tags='b')._definition.tags == ('b',)",
        "Shards(client, 'a', Decimal(2)).count == 2",
        "WorkQueue(client, 'a', tries=2.5)._tries == 3",
        "transactions.if_key('a', index=False) == transactions.if_key('a', exists=False)",
        "'17/.lock' in str(outcome(lambda: client.leader(17)))",
        "'a/b/.lock' in str(outcome(lambda: client.observe(Path('a/b'))))",
    ],
)
def test_argument_that_worked_in_0_3_is_accepted(kind: Any, call: str) -> None:
    prefix = "Async" if kind is AsyncOffline else ""
    recipes = {name: getattr(library, prefix + name) for name in RECIPES}
    with closing(kind("http://127.0.0.1:1")) as client:
        assert eval(call, globals() | recipes | {"client": client})


@pytest.mark.parametrize(
    ("name", "arguments"), [("if_key", "k"), ("if_node", "n"), ("if_service", "ns"), ("if_check", "nc")]
)
def test_condition_that_checks_nothing_is_refused(name: str, arguments: str) -> None:
    condition = partial(getattr(transactions, name), *arguments)
    for options in ({"exists": False}, {"index": 0}, {"index": 7}):
        condition(**options)
    transactions.if_key("k", session="")
    with pytest.raises(InvalidError, match=rf"{name}\(\) .*exists=True"):
        condition()


def test_binary_value_from_a_cache_is_written_back_unchanged() -> None:
    value = bytes(range(256))
    text = value.decode(errors="surrogateescape")
    assert transactions.put("a", text) == transactions.put("a", value)
    with closing(Offline("http://127.0.0.1:1")) as client, pytest.raises(SentError):
        client.kv_put("a", text)


@pytest.mark.parametrize("tries", [0.5, float("nan"), float("-inf")])
def test_fewer_tries_than_one_are_refused(tries: float) -> None:
    with closing(Offline("http://127.0.0.1:1")) as client, pytest.raises(InvalidError, match="at least 1"):
        library.WorkQueue(client, "a", tries=tries)


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_name_of_a_client_may_be_a_number(kind: Any, tmp_path: Path) -> None:
    with closing(kind(agent=str(tmp_path / "none"), name=17)) as client:
        assert client._core.root._name == "17"
