"""`coordctl install-units`, checked with systemd's own tools."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from coordd.processes.children import program

pytestmark = pytest.mark.processes

MAX_EXPOSURE = 2.0
PROGRAMS = {
    "coordd.service": "coordd",
    "coordd-agent.service": "coordd-agent",
    "coordd-backup.service": "coordctl",
    "coordd-backup-copy.service": "coordctl",
    "coordd-backup-log.service": "coordctl",
}


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("root")
    subprocess.run([*program("coordctl"), "install-units", "--root", str(directory)], check=True, capture_output=True)
    return directory


def test_units_start_the_programs_of_this_installation(root: Path) -> None:
    for unit, name in PROGRAMS.items():
        text = (root / "etc/systemd/system" / unit).read_text()
        (started,) = re.findall(r"^ExecStart=(\S+)", text, re.MULTILINE)
        assert Path(started) == Path(sys.executable).parent / name
    assert "coordd" in (root / "etc/sysusers.d/coordd.conf").read_text()
    assert "/etc/coordd" in (root / "etc/tmpfiles.d/coordd.conf").read_text()


def install(root: Path) -> str:
    done = subprocess.run(
        [*program("coordctl"), "install-units", "--root", str(root)], check=True, capture_output=True, text=True
    )
    return done.stderr


@pytest.mark.parametrize(("version", "directive"), [("253", "disable"), ("254", "ignore"), ("", "ignore")])
def test_preset_suits_the_version_of_systemd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str, directive: str
) -> None:
    if version:
        (tmp_path / "systemctl").write_text(f"#!/bin/sh\necho 'systemd {version} ({version}.1-1)'\n")
        (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    install(tmp_path)
    _, *rules = (tmp_path / "etc/systemd/system-preset/zz-coordd.preset").read_text().splitlines()
    units = [path.name for path in (tmp_path / "etc/systemd/system").iterdir() if "[Install]" in path.read_text()]
    assert set(rules) == {f"{directive} {unit}" for unit in units}


def modes(directory: Path) -> dict[str, int]:
    return {path.name: path.stat().st_mode & 0o777 for path in directory.iterdir()}


def test_files_are_restricted_before_their_private_directory_is_opened(tmp_path: Path) -> None:
    directory = tmp_path / "etc/coordd"
    directory.mkdir(parents=True)
    for name, mode in {"agent.toml": 0o644, "server.key": 0o600, "tool": 0o755}.items():
        (directory / name).touch()
        (directory / name).chmod(mode)
    (directory / "tls").mkdir(mode=0o755)
    directory.chmod(0o750)
    output = install(tmp_path)
    assert modes(directory) == {"agent.toml": 0o640, "server.key": 0o600, "tool": 0o750, "tls": 0o750}
    assert "agent.toml" in output
    assert "server.key" not in output


def test_modes_stay_in_an_open_directory(tmp_path: Path) -> None:
    directory = tmp_path / "etc/coordd"
    directory.mkdir(parents=True, mode=0o755)
    (directory / "coordctl.toml").touch(mode=0o644)
    install(tmp_path)
    assert modes(directory) == {"coordctl.toml": 0o644}


@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize("unit", PROGRAMS)
def test_units_pass_systemd_verify_and_security_analysis(root: Path, unit: str) -> None:
    path = str(root / "etc/systemd/system" / unit)
    verified = subprocess.run(["systemd-analyze", "verify", path], capture_output=True, text=True, check=False)
    assert (verified.returncode, verified.stdout, verified.stderr) == (0, "", "")
    analysis = subprocess.run(
        ["systemd-analyze", "security", "--offline=yes", "--no-pager", path], capture_output=True, text=True, check=True
    )
    (exposure,) = re.findall(r"exposure level for \S+: ([\d.]+)", analysis.stdout)
    assert float(exposure) <= MAX_EXPOSURE
