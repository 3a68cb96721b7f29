"""The package's man pages, manual and copyright file, from small inputs."""

from pathlib import Path

import pytest

from release import licences, man, manual
from release.tools import DATE_WITHOUT_GIT, BuildError, source_date
from tests.support.man import render

AWKWARD = (
    ".env is read first",
    ".SH INJECTED",
    "'quoted' and \"quoted\" and `quoted`",
    r"a\nb \fB \\ \" no comment \e",
    "ends with a backslash \\",
    "--long-option - x-y",
    "~/.config ^a$ 100% a…b é",
)


def page_of(text: str, directory: Path) -> str:
    [(_, source), _] = man.pages({"coordctl x": text, "coordctl": "Usage: coordctl Y\n\n  Root."}, "1.0", "2026-01-01")
    (directory / "page.1").write_text(source, encoding="ascii")
    return render(directory / "page.1", width=200)


@pytest.mark.needs("man")
@pytest.mark.parametrize("text", AWKWARD)
def test_text_survives_roff_in_every_position(text: str, tmp_path: Path) -> None:
    blocks = [f"Usage: coordctl x {text}", f"  {text}", f"  {text}\n    {text}", f"Options:\n  {text}  {text}"]
    assert page_of("\n\n".join(blocks), tmp_path).count(text) == 7  # the description is in NAME too


def test_hyphen_is_escaped() -> None:
    """Debian's groff prints an unescaped hyphen as ASCII, but other versions print U+2010."""
    assert man.escape("--a-b") == r"\-\-a\-b"


@pytest.mark.needs("man")
def test_page_keeps_the_structure_of_the_help(tmp_path: Path) -> None:
    text = (
        "usage: coordctl x [-h]\n\nDo it. Now.\n\n  One of\n    a    b\n\n"
        "options:\n  --a-long-name {text,json}\n                        the format\n\n  An epilogue.\n"
    )
    lines = [line.strip() for line in page_of(text, tmp_path).splitlines()[1:] if line]
    assert lines[:14] == [
        *("NAME", "coordctl-x - Do it", "SYNOPSIS", "coordctl x [-h]"),
        *("DESCRIPTION", "Do it. Now.", "One of", "a    b"),
        *("OPTIONS", "--a-long-name {text,json}", "the format", "An epilogue.", "SEE ALSO", "coordctl(1)"),
    ]


@pytest.mark.parametrize("text", ["", "Usage: coordd [-h]\n", "usage: coordd [-h]\n\noptions:\n  -h  help\n"])
def test_help_without_usage_or_description_fails_the_build(text: str) -> None:
    with pytest.raises(BuildError, match="the help of coordd"):
        list(man.pages({"coordd": text}, "1.0", "2026-01-01"))


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def test_manual_has_linked_examples_and_no_link_to_other_files(tmp_path: Path) -> None:
    kept = "[a](../README.md#x) [`b`](../configs/b.toml) [c](https://example.org) [d](#d) `f[0](x)`\n```\n[e](f)\n```\n"
    others = {"README.md": "", "configs/b.toml": "b", "configs/cluster.secret": "", "docs/dev/tests.md": ""}
    write(tmp_path, {"docs/a.md": kept + "[the\n`tests`](dev/tests.md#all)", **others})
    assert manual.files(tmp_path) == {
        Path("README.md"): b"",
        Path("configs/b.toml"): b"b",
        Path("docs/a.md"): f"{kept}the\n`tests`".encode(),
    }


def test_link_to_a_missing_file_becomes_text(tmp_path: Path) -> None:
    """A source tree may lack the tests, to which some pages link."""
    write(tmp_path, {"README.md": "[the tests](tests/README.md)"})
    assert manual.files(tmp_path) == {Path("README.md"): b"the tests"}


def test_dependency_without_a_licence_file_fails_the_build(tmp_path: Path) -> None:
    write(tmp_path, {"a-1.dist-info/METADATA": "Name: a\nVersion: 1\n"})
    with pytest.raises(BuildError, match=r"a-1\.dist-info has no licence file"):
        licences.copyright_file(tmp_path, tmp_path)


def test_source_date_comes_from_the_environment_or_is_fixed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("release.tools.ROOT", tmp_path)
    monkeypatch.delenv("SOURCE_DATE_EPOCH", raising=False)
    assert source_date() == DATE_WITHOUT_GIT
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "1700000000")
    assert source_date() == 1_700_000_000
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "today")
    with pytest.raises(BuildError, match="invalid SOURCE_DATE_EPOCH 'today'"):
        source_date()
