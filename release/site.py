"""Builds the manual as a static site, with Zensical. It works in any directory of a web server, and without one."""

import gzip
import json
import posixpath
import re
import shutil
import tarfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from package_version import NEXT, ROOT
from release import manual, site_markdown
from release.tools import PYPROJECT, BuildError, Tools, source_date

Sidebar = list["str | dict[str, Sidebar]"]
"""Pages, and sections by their titles."""

REFERENCE_INDEX = "docs/reference/README.md"
ASSETS = {"assets/icon.svg": "agent/coordd_agent/ui/icon.svg", "assets/site.css": "release/site.css"}
SETTINGS = {
    "site_name": f"coordd {NEXT}",
    "docs_dir": "manual",
    "use_directory_urls": False,  # without a server, a directory does not open its index.html
    "theme": {
        "font": False,  # the default comes from another host
        "logo": "assets/icon.svg",
        "favicon": "assets/icon.svg",
        "features": ["content.code.copy", "navigation.footer", "navigation.indexes", "navigation.sections"],
        "palette": [
            {"media": "(prefers-color-scheme: light)", "scheme": "default"},
            {"media": "(prefers-color-scheme: dark)", "scheme": "slate"},
        ],
    },
    "extra_css": ["assets/site.css"],
    "markdown_extensions": {
        "pymdownx.highlight": {},
        "pymdownx.superfences": {},
        "sane_lists": {},
        "tables": {},
        # These are GitHub's anchors.
        "toc": {"permalink": True, "slugify": {"object": "pymdownx.slugs.slugify", "kwds": {"case": "lower"}}},
    },
}
_LICENCES = {
    "zensical": "zensical_ui-*.dist-info/licenses/LICENSE",
    **{
        name: f"zensical_ui/templates/.icons/{name}/LICENSE*"
        for name in ("fontawesome", "lucide", "material", "octicons")
    },
}
_PREACT = f"\n{'-' * 79}\n\nPackage: preact\nLicense: MIT\nCopyright: Jason Miller\n"
"""The theme's script contains Preact, which its list of packages omits."""
_WITHOUT_SERVER = """\
var __index = {index};
window.Worker = class extends Worker {{
  constructor() {{ super(URL.createObjectURL(new Blob([{worker}], {{type: "text/javascript"}}))); }}
}};
"""
"""The theme loads this script only from file://, where a browser can neither fetch the index nor load a worker.
Zensical's plugin `offline` does the same with a script from another host."""


def build(tools: Tools, directory: Path) -> Path:
    """Build the site below a new directory, and return its path. Any warning, such as for a dead link, is an error."""
    tools.install(*PYPROJECT["dependency-groups"]["site"])
    files = manual.files(ROOT) | {Path(name): (ROOT / source).read_bytes() for name, source in ASSETS.items()}
    pages = {str(path): content.decode() for path, content in files.items() if path.suffix == ".md"}
    files |= {Path(name): site_markdown.convert(page).encode() for name, page in pages.items()}
    for path, content in files.items():
        (directory / "manual" / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / "manual" / path).write_bytes(content)
    (directory / "mkdocs.yml").write_text(json.dumps(SETTINGS | {"nav": sidebar(pages)}), encoding="utf-8")
    tools.run_module("zensical", "build", "--strict", "--config-file", directory / "mkdocs.yml")
    site = directory / "site"
    (site / "404.html").unlink()  # its links work only at the root of a host
    _finish_search(site)
    _add_licences(site, tools.directory)
    return site


def sidebar(pages: Mapping[str, str]) -> Sidebar:
    """Return a section for each row of the README's table, with the rest of the reference in place of its index."""
    guides = dict(_rows(pages["README.md"].partition("\n## Documentation\n")[2].partition("\n## ")[0], ""))
    listed = {"README.md", *(page for row in guides.values() for page in row)}
    reference: Sidebar = [REFERENCE_INDEX]
    for subject, row in _rows(pages[REFERENCE_INDEX], posixpath.dirname(REFERENCE_INDEX)):
        if rest := [page for page in row if page not in listed]:
            reference.append({subject: [*rest]})
            listed.update(rest)
    if missing := sorted(pages.keys() - listed):
        raise BuildError(f"not in the sidebar: {', '.join(missing)}; add links to README.md or {REFERENCE_INDEX}")
    sections: Sidebar = [
        {title: [{"Reference": reference} if page == REFERENCE_INDEX else page for page in row]}
        for title, row in guides.items()
    ]
    return ["README.md", *sections]


def _rows(text: str, directory: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the first cell of each table row that links to pages, and the paths of those pages."""
    for title, cell in re.findall(r"^\| (.+?) \|(.+)", text, re.MULTILINE):
        if links := re.findall(r"\]\(([^)#]+\.md)", cell):
            yield title.strip("*"), [posixpath.normpath(posixpath.join(directory, link)) for link in links]


def _finish_search(site: Path) -> None:
    """Rank the guides first, and make the search work without a server."""
    index = json.loads((site / "search.json").read_bytes())
    # Zensical has no weights for pages. It ranks a heading by how early the term occurs in it, so a prefix lowers it.
    for item in index["items"]:
        if item["location"].startswith("docs/reference/"):
            item["title"] = f"In the reference: {item['title']}"
        elif item["location"].startswith("CHANGELOG"):
            item["title"] = f"In the changelog: {item['title']}"
    (site / "search.json").write_text(json.dumps(index), encoding="utf-8")
    [worker] = site.glob("assets/javascripts/workers/search.*.js")
    script = _WITHOUT_SERVER.format(index=json.dumps(index), worker=json.dumps(worker.read_text(encoding="utf-8")))
    (site / "search.js").write_text(script, encoding="utf-8")


def _add_licences(site: Path, environment: Path) -> None:
    """Add the licences of the manual, of the theme and its icons, and of the packages in the theme's script."""
    for name, pattern in _LICENCES.items():
        [licence] = environment.glob(f"lib/*/site-packages/{pattern}")
        shutil.copyfile(licence, site / "assets" / f"LICENSE-{name}.txt")
    shutil.copyfile(ROOT / "LICENSE", site / "LICENSE.txt")
    with (site / "assets/javascripts/LICENSE").open("a", encoding="utf-8") as packages:
        packages.write(_PREACT)


def archive(site: Path, target: Path) -> Path:
    """Pack the site into a .tar.gz file whose bytes depend only on the content and the date of the commit."""
    timestamp = source_date()

    def normalize(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.mtime, member.mode = timestamp, 0o755 if member.isdir() else 0o644
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return member

    with gzip.GzipFile(target, "wb", mtime=0) as file, tarfile.open(fileobj=file, mode="w") as tar:
        tar.add(site, target.name.removesuffix(".tar.gz"), filter=normalize)
    return target
