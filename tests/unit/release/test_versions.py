"""Release numbers, their order for pip and dpkg, and the checks of `make release`."""

import itertools
import re
import subprocess
from pathlib import Path

import pytest
from packaging.version import Version

from coordd.messages import levels
from package_version import HISTORY, NEXT, RELEASES, version
from release import __main__ as release
from release.deb import debian_version
from release.tools import BuildError

ASCENDING = ("0.2.0.dev2588+ffffffff", "0.3.0.dev999+ffffffff", "0.3.0.dev2900+00000000", "0.3.0", "0.3.1.dev1+0a")


def test_version_exceeds_all_that_earlier_commits_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACKAGE_COMMITS", "0")
    development = Version(version())
    assert all(Version(earlier) < development for earlier in ("0.1.0", "0.3.0.dev3026+ffffffff", *RELEASES))
    monkeypatch.setenv("PACKAGE_RELEASE", "1")
    assert version() == NEXT
    assert development < Version(NEXT)


def test_history_has_every_feature_level_in_order() -> None:
    listed = [level for level, _ in itertools.groupby(milestone.level for milestone in HISTORY)]
    assert listed == list(range(levels.FIRST, listed[-1] + 1))
    assert listed[-1] in (levels.SUPPORTED - 1, levels.SUPPORTED)  # a level in development has no commit yet
    commits = ("44653a7d", "a5af06c4", "e58d4f01", "08f928da", "05bfb58e", "eea441d1", "9bbbd744", "9b7d7465")
    assert RELEASES.items() >= {(f"0.{minor}.0", commit) for minor, commit in enumerate(commits, start=2)}


@pytest.mark.needs("dpkg")
def test_dpkg_orders_versions_as_pip_does() -> None:
    assert list(ASCENDING) == sorted(ASCENDING, key=Version)
    versions = [debian_version(number, {"ID": "debian", "VERSION_ID": "12"}) for number in ASCENDING]
    for lower, higher in itertools.pairwise(versions):
        subprocess.run(["dpkg", "--compare-versions", lower, "lt", higher], check=True)


@pytest.mark.parametrize(
    ("os_release", "expected"),
    [
        ({"ID": "ubuntu", "VERSION_ID": "24.04", "VERSION_CODENAME": "noble"}, "0.3.0-ubuntu24.04"),
        ({"ID": "debian", "VERSION_CODENAME": "forky"}, "0.3.0-debianforky"),
        ({"ID": "some_os-x"}, "0.3.0-someosx"),
    ],
)
def test_debian_version_names_the_distribution(os_release: dict[str, str], expected: str) -> None:
    assert debian_version("0.3.0", os_release) == expected


def test_release_refuses_a_number_that_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release, "NEXT", "0.2.0")
    with pytest.raises(BuildError, match="was released as 44653a7d"):
        release.check_releasable()


@pytest.mark.needs("git")
def test_release_refuses_uncommitted_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    monkeypatch.setattr("release.tools.ROOT", tmp_path)
    release.check_releasable()
    (tmp_path / "new.py").touch()
    with pytest.raises(BuildError, match=r"new\.py"):
        release.check_releasable()


@pytest.mark.needs("sha256sum")
def test_checksums_are_accepted_by_sha256sum(tmp_path: Path) -> None:
    (tmp_path / "a.deb").write_bytes(b"content")
    sums = release.checksums([tmp_path / "a.deb"])
    subprocess.run(["sha256sum", "--check", "--strict", "--quiet"], input=sums, text=True, cwd=tmp_path, check=True)


def test_chart_has_the_number_of_the_next_release() -> None:
    chart = (release.CHART / "Chart.yaml").read_text(encoding="utf-8")
    assert re.findall(r'^(?:version|appVersion): "?([^"\s]+)', chart, re.MULTILINE) == [NEXT, NEXT]
