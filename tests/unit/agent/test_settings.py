"""The agent's example files are current and valid, and invalid settings are named in errors."""

import tomllib
from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd.settings.config import load
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.registrations import NO_REGISTRATIONS
from coordd_agent.services.services_files import read_files
from coordd_agent.settings import AgentSettings, ServicesFile
from tests.unit.settings import registration_settings
from tests.unit.settings.examples import CONFIGS, check_strict, tables

AGENT, WEB = CONFIGS / "agent.toml", CONFIGS / "services.d" / "web.toml"


@pytest.mark.parametrize(("path", "cls"), [(AGENT, AgentSettings), (WEB, ServicesFile)])
def test_examples_load(path: Path, cls: type) -> None:
    load(cls, path)


def test_examples_and_docs_match_the_settings() -> None:
    for path, text in registration_settings.current().items():
        assert path.read_text(encoding="utf-8") == text, (
            f"{path} is out of date: run python -m tests.unit.settings.registration_settings"
        )


@pytest.mark.parametrize(
    ("path", "cls", "table"),
    [(path, cls, table) for path, cls in ((AGENT, AgentSettings), (WEB, ServicesFile)) for table in tables(cls)],
)
def test_unknown_keys_are_refused_in_every_table(path: Path, cls: type, table: str) -> None:
    check_strict(tomllib.loads(path.read_text()), cls, table)


def test_example_services_can_be_registered() -> None:
    known, errors = apply_files(NO_REGISTRATIONS, read_files(WEB.parent).contents)
    assert not errors
    assert known.services["web"].definition.tags == ("blue",)
    assert known.checks["service:web"].spec.http == "http://127.0.0.1:8080/"
    assert list(known.checks) == ["service:web"], "a failing host check would take every service out of DNS"


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        (
            '[[services]]\nname = "w"\n[[services.checks]]\nhttp = "http://h/"\ntcp = "h:1"',
            "give exactly one of http, tcp",
        ),
        ('[[services]]\nname = "w"\n[[services.checks]]\n', "give exactly one of http, tcp"),
        ('[[services]]\nname = "w"\n[[services.checks]]\ntcp = "h"', "must be host:port"),
        ('[[services]]\nname = ""', "must be a non-empty string"),
        ('[[checks]]\ntcp = "h:1"', "a host check needs one"),
        ('[[services]]\nname = "w"\naddress = "no address"', "must be an IP address or a host name"),
    ],
)
def test_invalid_services_file_is_reported(tmp_path: Path, text: str, complaint: str) -> None:
    (tmp_path / "x.toml").write_text(text)
    files = read_files(tmp_path)
    _, refused = apply_files(NO_REGISTRATIONS, files.contents, files.errors)
    errors = {**files.errors, **refused}
    assert list(errors) == [str(tmp_path / "x.toml")]
    assert complaint in errors[str(tmp_path / "x.toml")]


def test_unreadable_directory_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="can't be read"):
        read_files(tmp_path / "none")
