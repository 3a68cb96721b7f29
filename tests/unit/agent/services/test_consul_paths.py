"""After a migration, the agent reports changes to Consul's files."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coordd.settings.consul_paths import consul_paths_text
from coordd_agent.services import consul_paths
from coordd_agent.services.consul_paths import ConsulPaths
from tests.support.waiting import wait_for


def tick(directory: Path) -> None:
    """Wait until a change gets a clearly later time than all earlier ones."""
    (clock := directory / "clock").touch()
    then = clock.stat().st_ctime_ns
    wait_for(lambda: clock.touch() or clock.stat().st_ctime_ns > then + 30_000_000, "the file system's clock")


def acknowledge(directory: Path) -> None:
    (directory / "consul-paths").touch()
    tick(directory)


def migrated(directory: Path, *paths: Path) -> ConsulPaths:
    (directory / "clock").touch()
    (directory / "consul-paths").write_text(consul_paths_text(paths))
    acknowledge(directory)
    return ConsulPaths(directory / "agent.toml", directory / "services.d")


@pytest.fixture
def old(tmp_path: Path) -> Path:
    (directory := tmp_path / "consul d").mkdir()
    (directory / "web.json").touch()
    (directory / "cert.pem").touch()
    return directory


def backdate(file: Path) -> None:
    """Write a file as `cp -p`, rsync and package managers do."""
    file.write_text("{}")
    for path in (file, file.parent):
        os.utime(path, (0, 0))


CHANGES: dict[str, Callable[[Path], object]] = {
    "edited": Path.touch,
    "backdated": backdate,
    "deleted": Path.unlink,
    "moved": lambda file: file.rename(file.parent.parent / file.name),
    "disabled": lambda file: file.rename(f"{file}.off"),
}


@pytest.mark.parametrize("listed", ["", "web.json"], ids=["directory", "file"])
@pytest.mark.parametrize("change", CHANGES)
def test_change_of_a_file_is_an_error_until_it_is_acknowledged(
    tmp_path: Path, old: Path, listed: str, change: str
) -> None:
    paths = migrated(tmp_path, old / listed, tmp_path / "gone")
    assert paths.errors() == {}
    CHANGES[change](file := old / "web.json")
    assert list(paths.errors()) == [str(file if file.exists() else old)]
    assert f"{tmp_path}/services.d, and then run `touch {tmp_path}/consul-paths`" in paths.problem
    acknowledge(tmp_path)
    assert (paths.errors(), paths.problem) == ({}, "")


def test_added_file_with_an_old_time_is_an_error(tmp_path: Path, old: Path) -> None:
    paths = migrated(tmp_path, old)
    backdate(old / "new.hcl")
    assert list(paths.errors()) == [str(old / "new.hcl")]


def test_renewed_certificate_is_no_error_and_hides_no_later_deletion(tmp_path: Path, old: Path) -> None:
    paths = migrated(tmp_path, old)
    (old / "cert.pem").touch()
    assert paths.errors() == {}
    (old / "cert.new").touch()
    (old / "cert.new").replace(old / "cert.pem")
    assert paths.errors() == {}
    tick(tmp_path)
    (old / "web.json").unlink()
    assert list(paths.errors()) == [str(old)]


def test_removal_of_the_whole_directory_is_no_error(tmp_path: Path, old: Path) -> None:
    paths = migrated(tmp_path, old, old / "web.json")
    shutil.rmtree(old)
    assert paths.errors() == {}


def test_problem_appears_without_a_reload(tmp_path: Path, old: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = migrated(tmp_path, old)
    assert paths.problem == ""
    (old / "web.json").touch()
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
    assert paths.errors() == {}
    old.touch()
    assert list(paths.errors()) == [str(old)]
    acknowledge(tmp_path)
    assert paths.errors() == {}


def test_directory_that_the_agent_reads_may_change(tmp_path: Path, old: Path) -> None:
    (tmp_path / "services.d").symlink_to(old)
    paths = migrated(tmp_path, old, old / "web.json")
    (old / "web.json").unlink()
    assert paths.errors() == {}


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
