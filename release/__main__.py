"""`make deb`, `make site` and `make release` build into dist/. `make record` declares the source a release."""

import argparse
import hashlib
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

from package_version import NEXT, RELEASES, ROOT, source_files, source_hash, version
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
    """Replace dist/VERSION with the files of the release and their checksums."""
    deb.check_host()
    require("git", "helm")
    check_releasable()
    number = version()
    tools = Tools(work / "tools")
    versions = "--version", chart_version(number), "--app-version", number
    run("helm", "package", CHART, *versions, "--destination", work / "chart")
    wheel = tools.build("wheel", work / "wheel")
    files = [wheel, tools.build("sdist", work / "sdist"), deb.build(tools, wheel, work / "deb")]
    files += (work / "chart").iterdir()
    files.append(site.archive(site.build(tools, work / "site"), work / f"coordd-manual-{number}.tar.gz"))
    (work / "SHA256SUMS").write_text(checksums(files), encoding="utf-8")
    directory = DIST / number
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    return [Path(shutil.move(file, directory)) for file in (*files, work / "SHA256SUMS")]


def chart_version(number: str) -> str:
    """Return a semantic version that Helm orders as pip orders `number`, such as 0.3.0-dev.7+1f0c2b7a."""
    return number.replace(".dev", "-dev.")


def record(_work: Path) -> list[Path]:
    """Write the hash of the committed source into package_version.py, which gives that source the number `NEXT`."""
    require("git")
    check_releasable()
    if ignored := sorted(source_files().keys() - set(run("git", "ls-files", "-z").split("\0"))):
        raise BuildError(f"git ignores these files, so a clone has another hash; remove them: {', '.join(ignored)}")
    file, line = ROOT / "package_version.py", f'RECORDED: dict[str, str] = {{"{NEXT}": "{source_hash()}"}}'
    file.write_text(re.sub(r"(?m)^RECORDED\b.*", line, file.read_text(encoding="utf-8")), encoding="utf-8")
    return [file]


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
    targets = {"deb": build_deb, "record": record, "release": build_release, "site": build_site}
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
