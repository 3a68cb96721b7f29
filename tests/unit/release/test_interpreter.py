"""Which interpreters the daemons may use, and how the Debian package depends on them."""

import os
from pathlib import Path

import pytest

from release.deb import owning_package
from release.interpreter import find_problem

NOBODY = 65534


def test_program_of_the_system_is_accepted() -> None:
    assert find_problem(Path("/bin/sh").resolve()) is None


@pytest.mark.parametrize("directory", ["/home", "/root", "/run/user"])
def test_home_directory_is_refused(directory: str) -> None:
    assert find_problem(Path(directory).resolve() / "bin/python3") == f"their units have no access to {directory}"


@pytest.mark.needs("root")
@pytest.mark.parametrize("name", ["bin", "bin/python3"])
@pytest.mark.parametrize(
    ("mode", "user", "group", "problem"),
    [
        (0o750, 0, 0, "the user coordd has no access to"),
        (0o754, 0, 0, "the user coordd has no access to"),
        (0o1777, 0, 0, "users other than root can write to"),
        (0o775, 0, NOBODY, "users other than root can write to"),
        (0o755, NOBODY, 0, "users other than root can write to"),
    ],
)
def test_wrong_permissions_are_refused(
    tmp_path: Path, name: str, mode: int, user: int, group: int, problem: str
) -> None:
    python = tmp_path / "bin/python3"
    python.parent.mkdir()
    python.touch()
    python.chmod(0o755)
    os.chown(tmp_path / name, user, group)
    (tmp_path / name).chmod(mode)
    assert find_problem(python) == f"{problem} {tmp_path / name}"


@pytest.mark.needs("dpkg")
def test_owning_package_is_found(tmp_path: Path) -> None:
    assert owning_package(Path("/usr/bin/dpkg")) == "dpkg"
    assert owning_package(tmp_path) is None
