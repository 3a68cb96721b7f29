"""A write that omits a key's flags resets them, and says so."""

import json

import pytest

from coordd.client import request_types
from coordd.errors import CoorddError, DeniedError, TimedOutError, TransportError
from coordd.messages.query import KvGet
from tests.unit.cli.support import Cli

WRITES = [
    ("kv", "put", "a/k", "v"),
    ("txn", "put new v", "put a/k u", "put a/k v"),
    ("kv", "import", "--prefix", "a/", '[{"key": "k", "value": "dg=="}]'),
    ("kv", "import", '[{"Key": "a/k", "Value": "dg=="}]'),
]


@pytest.mark.parametrize("write", WRITES)
def test_omitted_flags_are_reported(cli: Cli, write: tuple[str, ...]) -> None:
    cli("kv", "put", "a/k", "old", "--flags", "7")
    assert cli.run(*write).stderr.count("key a/k lost its flags 7") == 1
    assert not cli.run(*write).stderr


def test_failed_write_and_explicit_flags_report_no_loss(cli: Cli) -> None:
    cli("kv", "put", "k", "old", "--flags", "7")
    assert " lost " not in cli("txn", "if key k absent", "put k v", status=1)
    assert " lost " not in cli("kv", "import", '[{"key": "k", "value": "", "flags": 0}]')


@pytest.mark.parametrize(("count", "warns"), [(3, True), (4, False)])
def test_only_small_writes_read_the_flags(cli: Cli, count: int, warns: bool) -> None:
    others = [f"other{number}" for number in range(count - 1)]
    entries = [{"key": "k", "value": ""}, *({"key": key, "value": "", "flags": 0} for key in others)]
    for write in (("txn", *(f"put {key} v" for key in ["k", *others])), ("kv", "import", json.dumps(entries))):
        cli("kv", "put", "k", "old", "--flags", "7")
        assert ("lost its flags" in cli(*write)) == warns


@pytest.mark.parametrize("error", [DeniedError, TimedOutError, TransportError])
def test_failed_read_for_a_warning_does_not_fail_the_write(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, error: type[CoorddError]
) -> None:
    read = request_types.read

    def failing(query, *args, **options):
        if isinstance(query, KvGet):
            raise error("injected")
        return read(query, *args, **options)

    monkeypatch.setattr(request_types, "read", failing)
    for write in WRITES:
        done = cli.run(*write)
        assert (done.returncode, done.stderr) == (0, "")
