"""The files of the Debian package, checked with Debian's own tools. `.ci/run release` runs these tests."""

import filecmp
import gzip
import importlib.metadata
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.utils import canonicalize_name

from tests.e2e.systemd.installed import ROOT, copy_sources
from tests.support.man import render, squeeze
from tests.support.packages import copy_python, python_first

pytestmark = [
    pytest.mark.extended,
    pytest.mark.needs("make", "dpkg-deb"),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("hosts"),
]

DOC = "usr/share/doc/coordd"
SITE_PACKAGES = "usr/lib/coordd/package/lib/python*/site-packages"


def build(clone: Path) -> Path:
    copy_sources(clone)
    subprocess.run(["make", "deb"], cwd=clone, env=os.environ | {"PATH": python_first()}, check=True)
    [package] = (clone / "dist").iterdir()
    return package


def output(*command: str | Path) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("clone"))


@pytest.fixture(scope="module")
def tree(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tree")
    output("dpkg-deb", "--extract", package, directory)
    return directory


def bundled(tree: Path) -> list[importlib.metadata.Distribution]:
    [site_packages] = tree.glob(SITE_PACKAGES)
    return [each for each in importlib.metadata.distributions(path=[str(site_packages)]) if each.name != "coordd"]


@pytest.mark.needs("lintian")
def test_lintian_reports_no_error_and_no_warning(package: Path) -> None:
    done = subprocess.run(["lintian", "--fail-on=error,warning", package], capture_output=True, text=True, check=False)
    assert (done.stdout, done.returncode) == ("", 0)


def test_package_depends_on_ca_certificates(package: Path) -> None:
    """An auth method needs them to fetch the keys of a public OIDC provider."""
    assert "ca-certificates" in output("dpkg-deb", "--field", package, "Depends").strip().split(", ")


def test_package_links_to_the_resolved_interpreter(tree: Path) -> None:
    assert (tree / "usr/lib/coordd/package/bin/python").readlink() == Path(sys.executable).resolve()


def test_build_and_pip_refuse_an_interpreter_in_a_temporary_directory(tmp_path: Path) -> None:
    (tmp_path / "usr/local/bin").mkdir(parents=True)
    copy_python(tmp_path)
    python = tmp_path / Path(sys.executable).resolve().relative_to("/")
    for arguments in (["release", "deb"], ["release.interpreter"]):
        done = subprocess.run([python, "-m", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout) == (1, "")
        assert f"the daemons can't use {python}: " in done.stderr


def test_bundled_versions_are_those_of_the_lock_file(tree: Path) -> None:
    lines = (ROOT / "requirements.lock").read_text().splitlines()[1:]
    locked = {(canonicalize_name(name), version) for name, version in (line.split("==") for line in lines)}
    assert {(canonicalize_name(each.name), each.version) for each in bundled(tree)} - locked == set()


def test_two_builds_are_identical(package: Path, tmp_path: Path) -> None:
    assert filecmp.cmp(package, build(tmp_path), shallow=False)


def test_compiled_files_match_their_sources(tree: Path) -> None:
    """The daemons can't write compiled files, so they would compile a stale module at every start."""
    python = tree / "usr/lib/coordd/package/bin/python"
    command = [python, "-I", "-B", "-v", "-c", "import coordd.server.main, coordd_cli.program"]
    log = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert re.search(r"coordd_cli/__pycache__/program\.\S+ matches", log)
    assert not re.findall(rf"code object from {tree}\S+\.py$", log, re.MULTILINE)


def test_copyright_file_has_the_licence_of_each_dependency(tree: Path) -> None:
    text = (tree / DOC / "copyright").read_text()
    assert [each.name for each in bundled(tree) if f"\n{each.name} {each.version}\n" not in text] == []
    [libsodium] = tree.glob(f"{SITE_PACKAGES}/pyzmq-*/**/LICENSE.libsodium.txt")
    assert squeeze(libsodium.read_text()) in squeeze(text)
    paths = re.findall(r"/(usr/lib/coordd/\S+)", text)
    assert paths
    assert [path for path in paths if not (tree / path).exists()] == []


def test_changelog_has_the_version_of_the_package(package: Path, tree: Path) -> None:
    version = output("dpkg-deb", "--field", package, "Version").strip()
    assert gzip.decompress((tree / DOC / "changelog.Debian.gz").read_bytes()).startswith(f"coordd ({version})".encode())


def test_manual_is_complete_and_its_links_resolve(tree: Path) -> None:
    pages = [page.relative_to(ROOT) for page in (*ROOT.glob("docs/*.md"), *ROOT.glob("docs/reference/*.md"))]
    assert [page for page in pages if not (tree / DOC / page).is_file()] == []
    links = [
        page.parent / path
        for page in (tree / DOC).rglob("*.md")
        for path in re.findall(r"\]\((?!\w+:)([^)#\s]+)", re.sub(r"(?s)```.*?```", "", page.read_text()))
    ]
    assert len(links) > len(pages)
    assert [link for link in links if not link.exists()] == []


def test_units_name_documentation_in_the_package(tree: Path) -> None:
    for unit in (tree / "usr/lib/systemd/system").iterdir():
        [line] = re.findall(r"^Documentation=(.*)$", unit.read_text(), re.MULTILINE)
        for uri in line.split():
            path = re.sub(r"man:(.+)\((\d)\)", r"usr/share/man/man\2/\1.\2.gz", uri).removeprefix("file:/")
            assert (tree / path).is_file(), f"{unit.name}: {uri}"


def commands() -> list[list[str]]:
    """Return the words of the programs, and of the commands in the reference. Nobody types `lock run`."""
    headings = re.findall(r"^#+ (coordctl.*)$", (ROOT / "docs/reference/cli.md").read_text(), re.MULTILINE)
    return [heading.split() for heading in ("coordd", "coordd-agent", *headings) if heading != "coordctl lock run"]


def test_each_command_has_a_man_page(tree: Path) -> None:
    pages = [page.name.split(".")[0] for page in tree.glob("usr/share/man/*/*.gz")]
    assert sorted(pages) == sorted("-".join(words) for words in commands())


@pytest.mark.needs("man")
def test_man_pages_have_all_text_of_the_help(tree: Path) -> None:
    programs = tree / "usr/lib/coordd/package/bin"
    for program, *words in commands():
        [page] = tree.glob(f"usr/share/man/*/{'-'.join([program, *words])}.?.gz")
        shown = squeeze(render(page))
        command = [programs / "python", "-I", "-B", programs / program, *words, "--help"]
        printed = subprocess.run(command, env={"PATH": os.defpath}, capture_output=True, text=True, check=True).stdout
        lines = re.sub(r"(?im)^usage:|^\S.*:$", "", printed).splitlines()
        assert [line for line in lines if squeeze(line) not in shown] == [], page.name
