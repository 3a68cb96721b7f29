"""The commands that coordctl prints as advice, pasted into a real shell."""

import json
import re
from pathlib import Path

import pytest

from coordd.client.recipes.semaphores import FLAGS
from coordd.messages.command import KvPut
from tests.support.shells import ODD_NAMES, operands, pasted
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.slow


def test_advice_for_a_semaphore_reads_its_key(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    for name in ODD_NAMES:
        if min(name) < " " or name.startswith("-"):  # `lock info` does not accept such names
            continue
        server.seed(KvPut(f"{name}/.lock", b"holders", flags=FLAGS))
        message = cli("lock", "info", name, status=1)
        line = message.partition("clients; `")[2].partition("` shows")[0]
        assert cli(*pasted(line, tmp_path)) == "holders", name


def test_advice_for_a_lock_without_a_command_names_that_lock(cli: Cli, tmp_path: Path) -> None:
    for name in ODD_NAMES:
        line = cli("lock", "--", name, status=2).partition(" is held: ")[2]
        assert operands(pasted(line, tmp_path)) == ["lock", name, "COMMAND"]


def test_advice_for_a_missing_directory_creates_that_directory(cli: Cli, tmp_path: Path) -> None:
    for name in ODD_NAMES:
        line = cli("backup", "save", "--keep", "2", str(tmp_path / name), status=1).partition("create it first: ")[2]
        assert pasted(line, tmp_path) == ["-d", "-m", "700", str(tmp_path / name)]


def test_advice_for_a_command_after_a_template_keeps_the_command_whole(cli: Cli, tmp_path: Path) -> None:
    line = cli("template", "my in:out:true; touch X", status=2).partition("at the end: ")[2]
    assert pasted(line, tmp_path) == ["template", "my in:out", "--", "sh", "-c", "true; touch X"]


def test_command_for_an_imported_watch_has_its_key_and_script(environment: dict[str, str], tmp_path: Path) -> None:
    watches = [{"type": "key", "key": name, "args": ["sh", "-c", f"one\n{name}"]} for name in ODD_NAMES]
    (tmp_path / "consul.json").write_text(json.dumps({"watches": watches}))
    report = Cli(environment).stdout("import", "consul", str(tmp_path), "--out", str(tmp_path / "out"), "--dry-run")
    commands = [operands(pasted(line, tmp_path)) for line in re.findall(r"runs: (coordctl watch .*)", report)]
    assert commands == [["watch", "kv", watch["key"], *watch["args"]] for watch in watches]
