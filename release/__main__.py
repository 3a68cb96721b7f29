"""`make deb`, `make site` and `make release`: build into dist/."""

import argparse
import hashlib
import os
import shutil
import sys
import tempfile
from pathlib import Path

from package_version import NEXT, RELEASES, ROOT
from release import deb, site
from release.tools import BuildError, Tools, require, run

CHART = ROOT / "configs" / "helm" / "coordd"
DIST = ROOT / "dist"


def build_deb(work: Path) -> list[Path]:
    deb.check_host()
    tools = Tools(work / "tools")
    package = deb.build(tools, tools.build("wheel", work / "wheel"), work / "deb")
    DIST.mkdir(exist_ok=True)
    return [Path(shutil.move(package, DIST / package.name))]


def build_site(work: Path) -> list[Path]:
    built = site.build(Tools(work / "tools"), work / "site")
    shutil.rmtree(DIST / "site", ignore_errors=True)
    DIST.mkdir(exist_ok=True)
    return [Path(shutil.move(built, DIST / "site")) / "index.html"]


def build_release(work: Path) -> list[Path]:
    """Replace dist/NUMBER with the files of the release and their checksums."""
    deb.check_host()
    require("git", "helm")
    check_releasable()
    os.environ["PACKAGE_RELEASE"] = "1"
    tools = Tools(work / "tools")
    run("helm", "package", CHART, "--version", NEXT, "--app-version", NEXT, "--destination", work / "chart")
    wheel = tools.build("wheel", work / "wheel")
    files = [wheel, tools.build("sdist", work / "sdist"), deb.build(tools, wheel, work / "deb")]
    files += (work / "chart").iterdir()
    files.append(site.archive(site.build(tools, work / "site"), work / f"coordd-manual-{NEXT}.tar.gz"))
    (work / "SHA256SUMS").write_text(checksums(files), encoding="utf-8")
    directory = DIST / NEXT
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    return [Path(shutil.move(file, directory)) for file in (*files, work / "SHA256SUMS")]


def check_releasable() -> None:
    """Refuse to give a release's number to anything but one commit."""
    if NEXT in RELEASES:
        raise BuildError(f"{NEXT} was released as {RELEASES[NEXT]}; raise NEXT in package_version.py")
    if changes := run("git", "status", "--porcelain"):
        raise BuildError(f"a release is built from a commit; commit or remove these changes:\n{changes.rstrip()}")


def checksums(files: list[Path]) -> str:
    """Return the input of `sha256sum --check`."""
    return "".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)


def main() -> None:
    targets = {"deb": build_deb, "release": build_release, "site": build_site}
    parser = argparse.ArgumentParser(prog="python3 -m release", description=__doc__)
    parser.add_argument("target", choices=targets)
    build = targets[parser.parse_args().target]
    os.umask(0o022)
    try:
        with tempfile.TemporaryDirectory(prefix="coordd-build-") as work:
            for file in build(Path(work)):
                print(file.relative_to(ROOT))
    except BuildError as error:
        sys.exit(f"build failed: {error}")


if __name__ == "__main__":
    main()
