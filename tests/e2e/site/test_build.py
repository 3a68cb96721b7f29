"""The site's build is strict and reproducible, and renders each page as GitHub does."""

import html
import re
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from package_version import ROOT
from release import manual, site
from release.tools import LOCK_FILE, BuildError, Tools

pytestmark = pytest.mark.extended

PAGES = {path: content.decode() for path, content in manual.files(ROOT).items() if path.suffix == ".md"}


def rendered(unpacked: Path, page: Path) -> str:
    file = unpacked / str(page.with_suffix(".html")).replace("README", "index")
    [article] = re.findall(r"<article.*?(<h1.*)</article>", file.read_text(encoding="utf-8"), re.DOTALL)
    return re.sub(r'<a class="headerlink".*?</a>', "", article)


def structure(markup: str) -> list[str]:
    """Return the words and the tags, without attributes, highlighting, titles of examples and paragraphs."""
    markup = re.sub(r'<span class="filename">.*?</span>|</?(?:span|div|p)\b[^>]*>', "", markup)
    markup = re.sub(r"<(/?)(?:em|strong)>", r"<\1emphasis>", markup)  # `***` nests them in either order
    return html.unescape(re.sub(r"<(/?\w+)[^>]*>", r" [\1] ", markup)).split()


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_page_has_the_structure_and_anchors_of_githubs_markdown(unpacked: Path, page: Path) -> None:
    expected = MarkdownIt().enable(["table", "strikethrough"]).render(PAGES[page])
    assert structure(rendered(unpacked, page)) == structure(expected)
    for anchor, heading in re.findall(r'<h\d id="(.*?)">(.*?)</h\d>', rendered(unpacked, page)):
        text = html.unescape(re.sub(r"<.*?>", "", heading))
        # A repeated heading gets a suffix, to which no page may link.
        assert re.fullmatch(re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-") + r"(_\d+)?", anchor)


def test_example_shows_its_hosts(unpacked: Path) -> None:
    assert ">on alpha beta gamma</span>" in rendered(unpacked, Path("docs/reference/manual-installation.md"))


def test_archive_is_reproducible(tools: Tools, archive: Path, tmp_path: Path) -> None:
    again = site.archive(site.build(tools, tmp_path / "again"), tmp_path / archive.name)
    assert again.read_bytes() == archive.read_bytes()


@pytest.mark.usefixtures("archive")
def test_lock_file_has_every_dependency_of_the_generator(tools: Tools) -> None:
    installed = tools.run_module("pip", "freeze").split()
    assert any(line.startswith("zensical==") for line in installed)
    assert {*installed} <= {*LOCK_FILE.read_text(encoding="utf-8").split()}, "run `make lock`"


def test_dead_anchor_fails_the_build(
    tools: Tools, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    files = manual.files(ROOT)
    files[Path("docs/kv.md")] += b"\n[locks](locks.md#no-such-heading)\n"
    monkeypatch.setattr(manual, "files", lambda _: files)
    with pytest.raises(BuildError, match="zensical"):
        site.build(tools, tmp_path)
    assert "anchor does not exist" in capfd.readouterr().err
