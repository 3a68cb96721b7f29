"""After a migration, the agent reports changes to Consul's files."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coordd.settings.consul_paths import consul_paths_text
from coordd_agent.services import consul_paths
from coordd_agent.services.consul_paths import ConsulPaths

MIGRATED_AT = 1_000_000


def touch(path: Path, after_s: int) -> None:
    path.touch()
    os.utime(path, (MIGRATED_AT + after_s,) * 2)


def migrated(directory: Path, *paths: Path) -> ConsulPaths:
    (directory / "consul-paths").write_text(consul_paths_text(paths))
    touch(directory / "consul-paths", 0)
    return ConsulPaths(directory / "agent.toml", directory / "services.d")


@pytest.fixture
def old(tmp_path: Path) -> Path:
    (directory := tmp_path / "consul d").mkdir()
    touch(directory / "web.json", -1)
    return directory


def test_only_a_newer_file_that_consul_would_read_is_an_error(tmp_path: Path, old: Path) -> None:
    paths = migrated(tmp_path, old, tmp_path / "gone", tmp_path / "single.hcl")
    touch(old / "cert.pem", 1)
    assert paths.errors() == {}
    for file in (old / "web.json", old / "new.hcl", tmp_path / "single.hcl"):
        touch(file, 1)
        assert list(paths.errors()) == [str(file)]
        assert paths.problem.endswith(f"{tmp_path}/services.d, and then run `touch {tmp_path}/consul-paths`")
        file.unlink()
        assert (paths.errors(), paths.problem) == ({}, "")


def test_problem_appears_without_a_reload(tmp_path: Path, old: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = migrated(tmp_path, old)
    assert paths.problem == ""
    touch(old / "web.json", 1)
    monkeypatch.setattr(consul_paths, "_MAX_AGE_S", -1.0)
    assert "web.json" in paths.problem
    (tmp_path / "consul-paths").unlink()
    assert paths.problem == ""


@pytest.mark.parametrize("name", ["", "web.json"])
def test_time_of_a_closed_directory_counts(
    tmp_path: Path, old: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    def denying(function: Callable[..., Any], *closed: Path) -> Callable[..., Any]:
        def call(path: Any, **options: Any) -> Any:
            if path in closed:
                raise PermissionError
            return function(path, **options)

        return call

    paths = migrated(tmp_path, old / name)
    monkeypatch.setattr(os, "scandir", denying(os.scandir, old, old / "web.json"))
    monkeypatch.setattr(Path, "stat", denying(Path.stat, old / "web.json"))
    touch(old, -1)
    assert paths.errors() == {}
    touch(old, 1)
    assert list(paths.errors()) == [str(old)]
    touch(tmp_path / "consul-paths", 2)
    assert paths.errors() == {}


def test_directory_that_the_agent_reads_may_change(tmp_path: Path, old: Path) -> None:
    (tmp_path / "services.d").symlink_to(old)
    touch(old / "web.json", 1)
    assert migrated(tmp_path, old, old / "web.json").errors() == {}


def test_long_list_of_files_becomes_their_directory(old: Path) -> None:
    assert consul_paths_text(old / f"{number}.json" for number in range(200)).splitlines()[1:] == [str(old)]


DAMAGES: dict[str, Callable[[Path], object]] = {
    "binary": lambda file: file.write_bytes(b"/\xff\xfe\n"),
    "zeros": lambda file: file.write_bytes(bytes(100)),
    "relative": lambda file: file.write_text("consul.d\n"),
    "huge": lambda file: file.write_text("/\n" * 2**20),
    "many": lambda file: file.write_text("".join(f"{file}.{number}\n" for number in range(2000))),
    "long": lambda file: file.write_text("".join(f"/{'x' * 5000}{number}\n" for number in range(20))),
    "directory": Path.mkdir,
    "pipe": os.mkfifo,
    "endless": lambda file: file.symlink_to("/dev/zero"),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_list_of_paths_is_an_error_with_complete_advice(tmp_path: Path, damage: str) -> None:
    DAMAGES[damage](tmp_path / "consul-paths")
    problem = ConsulPaths(tmp_path / "agent.toml", None).problem
    assert problem.startswith(f"{tmp_path}/consul-paths: ")
    assert problem[:1000].endswith("correct or delete this list of Consul's paths")
