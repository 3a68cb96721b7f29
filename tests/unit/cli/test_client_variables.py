"""coordctl and the library refuse a variable that is almost one of theirs, and ignore all others."""

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from coordd.client import AsyncClient, Client, connect, connect_async
from coordd.errors import ConfigError
from coordd_cli.core.settings import resolve

URL = "http://127.0.0.1:1"


def coordctl(environ: Mapping[str, str], **options: object) -> object:
    return resolve(options, environ, Path("/nonexistent/user.toml"), Path("/nonexistent/system.toml"))


@pytest.mark.parametrize(
    "read", [coordctl, connect, connect_async, Client.from_environment, AsyncClient.from_environment]
)
@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("COORD_DATACENTRE", "COORD_DATACENTER"),
        ("COORD_DATA_CENTER", "COORD_DATACENTER"),
        ("COORD_datacenter", "COORD_DATACENTER"),
        ("COORD_SERVER", "COORD_SERVERS"),
        ("COORD_AGNET", "COORD_AGENT"),
        ("COORD_HTTP_ADDR", "COORD_HTTP"),
        ("COORD_HTTP_TOKEN", "COORD_TOKEN"),
        ("COORD_TOKENFILE", "COORD_TOKEN_FILE"),
        ("COORD_HTTP_CAFILE", "COORD_HTTP_CA_FILE"),
    ],
)
def test_mistyped_variable_is_refused(read: Callable[[Mapping[str, str]], object], name: str, meant: str) -> None:
    with pytest.raises(ConfigError, match=f"{name} is not a known setting: use {meant},") as refusal:
        read({name: "s3cret"})
    assert "s3cret" not in str(refusal.value)


@pytest.mark.parametrize("name", ["COORD_IGNORE_FILE", "COORD_CONSISTANCY", "COORD_BACKUP_NORECORD"])
def test_coordctl_checks_the_variables_that_only_it_reads(name: str) -> None:
    with pytest.raises(ConfigError, match=name):
        coordctl({name: "1"})
    connect({name: "1", "COORD_HTTP": URL}).close()


@pytest.mark.parametrize(
    "variables",
    [
        dict.fromkeys(("COORD_LOCK_NAME", "COORD_LOCK_TOKEN", "COORD_BACKUP_NO_RECORD", "COORDD_SERVERS"), "1"),
        dict.fromkeys(("COORD_X", "COORD_HOST", "COORD_HOME", "COORD_EVENT", "COORD_SERVICE", "COORD_DATA"), "1"),
        dict.fromkeys(("COORD_PORT", "COORD_SERVICE_HOST", "COORD_HTTP_PORT", "COORD_SERVER_PORT"), "1"),
        dict.fromkeys(("COORD_SERVER1", "COORD_SERVER_1", "COORD_TOKEN2", "COORD_SERVERS_B", "COORD_HTTP_PATH"), "1"),
        {"COORD_SERVER": ""},
        {"COORD_HTTP_ADDR": URL},
    ],
    ids=["coordd's own", "unrelated", "Kubernetes", "the program's own", "empty", "copied to the right variable"],
)
def test_harmless_variable_is_ignored(variables: dict[str, str]) -> None:
    environ = {"COORD_HTTP": URL}
    assert coordctl(environ | variables) == coordctl(environ)
    connect(environ | variables).close()


def test_argument_makes_the_variables_that_it_overrides_harmless(monkeypatch: pytest.MonkeyPatch) -> None:
    coordctl({"COORD_SERVER": "a", "COORD_DATACENTRE": "b"}, http=URL, datacenter="b")
    with pytest.raises(ConfigError, match="COORD_DATACENTRE"):
        coordctl({"COORD_DATACENTRE": "b"}, http=URL)
    monkeypatch.setenv("COORD_SERVER", "a")
    connect(URL).close()
    monkeypatch.setenv("COORD_DATACENTRE", "b")
    with pytest.raises(ConfigError, match="COORD_DATACENTRE"):
        connect(URL)
