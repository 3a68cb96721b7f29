"""Options that mean something else in Consul's commands."""

import json

import pytest

from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("option", "keys"),
    [
        ("-prefix=staging", ["staging/db/url", "staging/dir/", "staging/x/y"]),
        ("-prefix staging/", ["staging/db/url", "staging/dir/", "staging/x/y"]),
        ("--prefix=staging", ["staging/x//y", "stagingdb/url", "stagingdir/"]),
    ],
)
def test_kv_import_joins_paths_only_in_consuls_spelling(cli: Cli, option: str, keys: list[str]) -> None:
    pairs = [{"key": key, "value": "eA=="} for key in ("db/url", "dir/", "/x//y")]
    cli("kv", "import", *option.split(), json.dumps(pairs))
    assert [pair["key"] for pair in json.loads(cli("kv", "export"))] == keys


def test_kv_import_refuses_an_absolute_or_second_prefix(cli: Cli) -> None:
    data = '[{"key": "a", "value": ""}]'
    assert "must not begin with /" in cli("kv", "import", "-prefix=/a", data, status=2)
    assert "can't be combined" in cli("kv", "import", "-prefix=a", "--prefix=b", data, status=2)


def test_kv_import_accepts_wrapped_base64_and_reports_a_dropped_namespace(cli: Cli) -> None:
    data = json.dumps([{"key": "a", "value": "YWJj\r\nZGVm\n", "namespace": "team"}])
    assert "namespace and partition are ignored" in cli("kv", "import", data)
    assert cli("kv", "get", "a") == "abcdef"


def test_duration_in_timeout_suggests_wait_if_the_command_has_it(cli: Cli) -> None:
    assert "--wait DURATION" in " ".join(cli("lock", "-timeout=2s", "a", "true", status=2).split())
    assert "--wait" not in cli("kv", "get", "-timeout=1m", "a", status=3)
    cli("lock", "--timeout=1m", "--wait=1d", "a", "true")
    cli("lock", "--timeout=60", "a", "true")
