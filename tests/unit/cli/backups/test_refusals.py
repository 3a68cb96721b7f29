"""Arguments and states for which `coordctl backup` and `operator recover` refuse, and change nothing."""

import json
import shlex
from pathlib import Path

import pytest

from coordd.messages.command import KvPut
from tests.unit.cli.small_cluster import SmallCluster, small_cluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


@pytest.fixture
def saved(cli: Cli, server: SmallCluster, tmp_path: Path) -> Path:
    """Save the keys `a` and `/b` with the value `then` in a directory, and change them to `now`."""
    (directory := tmp_path / "backups").mkdir()
    for key in 10 * ("a", "/b"):
        server.seed(KvPut(key, b"then"))
    file = json.loads(cli("backup", "save", str(directory), "--keep", "1", "-o", "json"))["file"]
    for key in ("a", "/b"):
        server.seed(KvPut(key, b"now"))
    return Path(file)


@pytest.fixture
def config(tmp_path: Path) -> str:
    (file := tmp_path / "server.toml").touch(0o600)
    file.write_text(
        f'name = "s1"\ncluster_name = "prod"\ndata_dir = "{tmp_path}/data"\njoin = ["s1"]\nsecret = "{8 * "0b9d6c3e"}"\n'
        'raft_address = "127.0.0.1:8300"\nclient_address = "127.0.0.1:8301"\n'
    )
    return str(file)


@pytest.mark.parametrize("noun", ["backup", "snapshot"])
def test_restore_that_lowers_the_index_needs_an_option(saved: Path, environment: dict[str, str], noun: str) -> None:
    with small_cluster() as cluster:
        new = Cli(environment, cluster.option)
        message = new(noun, "restore", str(saved), status=1)
        assert "coordctl operator recover --from" in message
        assert "--lower-indexes" in message
        new("kv", "get", "a", status=3)
        new(noun, "restore", str(saved), "--prefix", "a")
        assert "warning" not in new(noun, "restore", str(saved), "--lower-indexes")


@pytest.mark.parametrize(
    "command",
    [
        "backup restore FILE --at ''",
        "backup restore FILE --cluster ''",
        "backup restore FILE --prefix ''",
        "backup restore FILE --prefix /",
        "backup restore DIRECTORY --at latest --cluster ''",
        "backup restore FILE --prefix //",
        "backup restore '' --at latest",
        "backup show FILE a --at ''",
        "backup save '' --keep 1",
        "backup check ''",
        "backup copy '' offsite:prod",
        "operator recover --config CONFIG --write --from ''",
        "operator recover --config CONFIG --write --from DIRECTORY --at ''",
        "operator recover --config CONFIG --write --from DIRECTORY --cluster ''",
    ],
)
def test_empty_argument_is_refused(
    cli: Cli, saved: Path, config: str, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(saved.parent)
    values = {"FILE": str(saved), "DIRECTORY": str(saved.parent), "CONFIG": config}
    cli(*(values.get(word, word) for word in shlex.split(command)), status=2)
    assert {row["value"] for row in json.loads(cli("kv", "list", "-o", "json"))} == {"now"}
    assert list(saved.parent.iterdir()) == [saved]


def test_all_keys_are_restored_with_yes(cli: Cli, saved: Path) -> None:
    assert "changed" in cli("backup", "restore", str(saved), "--prefix", "", "--dry-run")
    cli("backup", "restore", str(saved), "--prefix", "", "--yes")
    assert cli("kv", "get", "a") == "then"


def test_file_of_another_cluster_than_the_named_one_is_refused(cli: Cli, saved: Path) -> None:
    assert "not of other" in cli("backup", "restore", str(saved), "--cluster", "other", status=3)
    cli("backup", "restore", "-", "--cluster", "other", stdin=saved.read_bytes(), status=3)
    assert cli("kv", "get", "a") == "now"
    facts = json.loads(cli("backup", "check", str(saved), "-o", "json"))
    for name in (facts["cluster"], facts["cluster_id"]):
        assert "warning" not in cli("backup", "restore", str(saved), "--cluster", name)


def test_prefix_restore_removes_a_ttl_that_a_key_has_gained(cli: Cli, saved: Path) -> None:
    cli("kv", "put", "a", "then", "--ttl", "1h")
    assert "changed" in cli("backup", "restore", str(saved), "--prefix", "a", "--dry-run")
    cli("backup", "restore", str(saved), "--prefix", "a")
    assert "expires_at" not in cli("kv", "get", "a", "-o", "json")


@pytest.mark.parametrize("has_file", [True, False])
def test_recover_reads_the_servers_variables(
    saved: Path, config: str, environment: dict[str, str], tmp_path: Path, has_file: bool
) -> None:
    variables = {"COORDD_DATA_DIR": str(tmp_path / "volume")}
    if not has_file:
        settings = (line.split(" = ") for line in Path(config).read_text().splitlines())
        variables = {f"COORDD_{name.upper()}": value.strip('[]"') for name, value in settings} | variables
    offline, options = Cli(environment | variables), ("--config", config) if has_file else ()
    offline("operator", "recover", *options, "--from", str(saved), "--write")
    assert not (tmp_path / "data").exists()
    assert json.loads(offline.stdout("operator", "recover", *options, "-o", "json"))["server"] == "s1"


def test_recover_with_a_clock_that_is_behind_needs_an_option(
    cli: Cli, saved: Path, config: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd.backups.offline_restore.time.time_ns", lambda: 0)
    recover = ("operator", "recover", "--config", config, "--from", str(saved))
    for options in ((), ("--write",)):
        assert "set the clock, or pass --lower-indexes" in cli(*recover, *options, status=1)
    assert not (tmp_path / "data").exists()
    cli(*recover, "--write", "--lower-indexes")
