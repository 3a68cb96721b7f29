"""Release numbers, their order for pip and dpkg, and the checks of `make release`."""

import itertools
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.version import Version

from coordd.messages import levels
from package_version import HISTORY, NEXT, PACKAGED, RELEASES, ROOT, source_files, version
from release import __main__ as release
from release import manual
from release.deb import FILES, debian_version
from release.tools import PYPROJECT, BuildError

ASCENDING = (
    *("0.9.0.dev2588+ffffffff", "0.9.0", "0.10.0.dev999+ffffffff", "0.10.0.dev2900+00000000", "0.10.0"),
    *("0.10.1.dev0+0a", "0.10.1", "0.11.0.dev0+0a", "1.0.0"),
)
CLIENT = "coordd/coordd/client"


def git(directory: Path, *arguments: str | Path) -> str:
    command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True).stdout


def version_of(source: Path) -> str:
    return runpy.run_path(str(source / "package_version.py"))["version"]()


def record(source: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", "release", "record"], cwd=source, capture_output=True, text=True)


def replace_line(source: Path, name: str, value: str) -> None:
    file = source / "package_version.py"
    file.write_text(re.sub(rf"(?m)^({name}\b.*?) = .*", rf"\1 = {value}", file.read_text()))


@pytest.fixture
def source(tmp_path: Path) -> Path:
    """Return a repository with a small part of the source, and without a record."""
    source = tmp_path / "source"
    for name in ("release", "configs", f"{CLIENT}/_async", f"{CLIENT}/_sync"):
        shutil.copytree(ROOT / name, source / name, symlinks=True)
    for name in (".gitignore", "build_hook.py", "package_version.py", "pyproject.toml"):
        shutil.copy(ROOT / name, source)
    replace_line(source, "RECORDED", "{}")
    git(source, "init")
    git(source, "add", ".")
    git(source, "commit", "--message", "Begin")
    return source


@pytest.fixture
def released(source: Path) -> Path:
    assert (done := record(source)).returncode == 0, done.stderr
    git(source, "commit", "--all", "--message", "Release")
    return source


def test_version_exceeds_all_that_earlier_commits_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACKAGE_COMMITS", "0")
    assert max(map(Version, ("0.3.0.dev3026+ffffffff", *RELEASES))) < Version(version())
    assert list(RELEASES) == sorted(RELEASES, key=Version)


@pytest.mark.slow
@pytest.mark.needs("git")
def test_recorded_source_has_the_release_number_however_it_was_obtained(released: Path, tmp_path: Path) -> None:
    git(tmp_path, "clone", "--depth=1", released.as_uri(), "clone")
    for kind in ("tar", "zip"):
        git(released, "archive", "--output", tmp_path / f"archive.{kind}", "HEAD")
        shutil.unpack_archive(tmp_path / f"archive.{kind}", tmp_path / kind)
    copy = shutil.copytree(tmp_path / "clone", tmp_path / ".hidden" / "copy", ignore=shutil.ignore_patterns(".git"))
    subprocess.run([sys.executable, copy / "build_hook.py"], check=True)
    for name in (".a.py.swp", "a.py~", "#a.py#", "a.py.orig", ".DS_Store", "__pycache__/a.pyc", ".idea/a.xml"):
        (copy / CLIENT / name).parent.mkdir(exist_ok=True)
        (copy / CLIENT / name).touch()
    assert {version_of(each) for each in (released, tmp_path / "clone", tmp_path / "tar", tmp_path / "zip", copy)} == {
        NEXT
    }


@pytest.mark.slow
@pytest.mark.needs("git")
def test_versions_ascend_through_a_release(source: Path) -> None:
    before = version_of(source)
    assert re.fullmatch(rf"{NEXT}\.dev1\+[0-9a-f]{{8}}", before)
    record(source)
    recorded = version_of(source)
    with (source / CLIENT / "_sync" / "shell.py").open("a") as handwritten:
        handwritten.write("\n")
    later = version_of(source)
    replace_line(source, "NEXT", '"99.0.0"')
    assert Version(before) < Version(recorded) == Version(NEXT) < Version(later) < Version(version_of(source))
    assert version_of(source).startswith("99.0.0.dev1+")


@pytest.mark.slow
@pytest.mark.needs("git")
def test_record_refuses_a_file_that_a_clone_lacks(source: Path) -> None:
    (source / "configs" / "local.toml").touch()
    assert "commit or remove" in record(source).stderr
    (source / ".git" / "info").mkdir(exist_ok=True)
    (source / ".git" / "info" / "exclude").write_text("local.toml\n")
    assert "remove them: configs/local.toml" in record(source).stderr
    assert not git(source, "status", "--porcelain")


@pytest.mark.needs("git", "history")
def test_hash_covers_every_file_that_is_installed() -> None:
    hashed = source_files().keys()
    tracked = {name for name in git(ROOT, "ls-files", *PACKAGED).splitlines() if not (ROOT / name).is_symlink()}
    assert tracked <= hashed
    assert {*FILES, *map(str, manual.files(ROOT)), PYPROJECT["project"]["readme"], "LICENSE"} <= hashed
    wheel = PYPROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]
    installed = (*wheel["packages"], *wheel["force-include"], *wheel["shared-data"])
    assert {name.partition("/")[0] for name in installed} <= set(PACKAGED)


def test_chart_version_is_a_prerelease_with_a_numeric_commit_count() -> None:
    assert release.chart_version("0.10.0.dev999+0a") == "0.10.0-dev.999+0a"
    assert release.chart_version("0.10.0") == "0.10.0"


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
