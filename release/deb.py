"""Builds the Debian package for the distribution and the Python that run this module.

A running program must keep its files through an upgrade: it imports modules lazily, and starts child processes from its
own installation. dpkg replaces the files that it owns, so no program runs from those:

    /usr/lib/coordd/package/        a virtual environment with all dependencies; owned by dpkg
    /usr/lib/coordd/builds/BUILD/   hard links to it, made by postinst, and kept while a process uses them
    /usr/lib/coordd/bin/coordd      a launcher whose first line names one build; postinst replaces it atomically
    /usr/bin/coordd                 a symbolic link to the launcher

The launchers are files and not links into a build, because `coordctl install-units` writes their resolved path.

The package has no interpreter, whose OpenSSL would get no updates. It runs on the resolved path of the Python that built
it, and either depends on the package that owns that path, or checks the path in preinst.

Two builds of one commit are identical: dependencies come from the lock file, and all dates are the commit's.
"""

import email.utils
import gzip
import hashlib
import math
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from package_version import ROOT
from release import interpreter, licences, man, manual
from release.tools import PYPROJECT, Tools, require, run, source_date

HOME = "usr/lib/coordd"
DOC = "usr/share/doc/coordd"
MAINTAINER = "The coordd authors <maintainers@coordd.invalid>"
"""Debian requires an address. The project has none, so this one is in a reserved domain."""
MINOR = f"{sys.version_info.major}.{sys.version_info.minor}"
PYTHON = f"python{MINOR}"
TEMPLATES = Path(__file__).with_name("debian")
SCRIPTS = ("postinst", "prerm", "postrm")
DEPENDS = ("ca-certificates", "libc6", "libgcc-s1", "libstdc++6", "procps", "systemd", "zlib1g")
NEEDRESTART = "etc/needrestart/conf.d/coordd.conf"
FILES = {
    "configs/agent.toml": "usr/share/coordd/agent.toml",
    "configs/containers/coordd-address": "usr/share/coordd/containers/coordd-address",
    "configs/containers/coordd-address.conf": "usr/share/coordd/containers/coordd-address.conf",
    "configs/containers/coordd-address.nft": "usr/share/coordd/containers/coordd-address.nft",
    "configs/coordctl.toml": "usr/share/coordd/coordctl.toml",
    "configs/grafana.json": "usr/share/coordd/grafana.json",
    "configs/prometheus-rules.yml": "usr/share/coordd/prometheus-rules.yml",
    "configs/server.toml": "usr/share/coordd/server.toml",
    "configs/services.d/web.toml": "usr/share/coordd/services.d/web.toml",
    "release/debian/lintian-overrides": "usr/share/lintian/overrides/coordd",
    "release/debian/needrestart.conf": NEEDRESTART,
    "systemd/coordd.sysusers": "usr/lib/sysusers.d/coordd.conf",
    "systemd/coordd.tmpfiles": "usr/lib/tmpfiles.d/coordd.conf",
}
"""The examples are not in /usr/share/doc, which minimal images exclude."""
UNITS = {
    "coordd.service": f"man:coordd(8) file:/{DOC}/docs/cluster.md",
    "coordd-agent.service": f"man:coordd-agent(8) file:/{DOC}/docs/agents.md",
    "coordd-backup.service": f"man:coordctl-backup-save(1) file:/{DOC}/docs/backup.md",
    "coordd-backup.timer": f"man:coordctl-backup-save(1) file:/{DOC}/docs/backup.md",
    "coordd-backup-copy.service": f"man:coordctl-backup-copy(1) file:/{DOC}/docs/backup.md",
    "coordd-backup-copy.timer": f"man:coordctl-backup-copy(1) file:/{DOC}/docs/backup.md",
    "coordd-backup-log.service": f"man:coordctl-backup-follow(1) file:/{DOC}/docs/backup.md",
}
"""The `Documentation=` of each unit. The files in systemd/ have none, because pip installs no documentation."""
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/coordctl",
    "fish": "usr/share/fish/vendor_completions.d/coordctl.fish",
    "zsh": "usr/share/zsh/vendor-completions/_coordctl",
}


def check_host() -> None:
    require("dpkg", "dpkg-deb")
    interpreter.for_daemons()


def owning_package(python: Path) -> str | None:
    """Return the Debian package that provides an interpreter with its whole standard library, if there is one."""
    listed = subprocess.run(["dpkg", "--search", python], capture_output=True, text=True, check=False).stdout
    owner = re.search(r"(?m)^([a-z0-9+.-]+)(:\w+)?: /", listed)
    return owner[1].removesuffix("-minimal") if owner else None


def debian_version(version: str, os_release: Mapping[str, str]) -> str:
    """Return a version that dpkg orders as pip orders `version`, such as 0.3.0~dev7+1f0c2b7a-debian12."""
    distribution = os_release["ID"] + os_release.get("VERSION_ID", os_release.get("VERSION_CODENAME", ""))
    return f"{version.replace('.dev', '~dev')}-{re.sub('[^a-z0-9.]', '', distribution)}"


def build(tools: Tools, wheel: Path, directory: Path) -> Path:
    """Build the package of a wheel in a new directory, and return its path."""
    tree, version = directory / "tree", wheel.name.split("-")[1]
    environment = tree / HOME / "package"
    timestamp = source_date()
    date = datetime.fromtimestamp(timestamp, UTC)
    python = interpreter.for_daemons()
    python_package = owning_package(python)
    site_packages = _create_environment(tools, wheel, environment, python)
    _compile(environment, site_packages, timestamp)
    build_name = f"{version}-{_digest(site_packages, python)}"
    _add_launchers(tree, environment, build_name)
    _add_files(tree, environment)
    fields = {
        "ARCHITECTURE": run("dpkg", "--print-architecture").strip(),
        "BUILD": build_name,
        "DATE": email.utils.format_datetime(date),
        "DEPENDS": ", ".join([python_package, *DEPENDS] if python_package else DEPENDS),
        "FUNCTIONS": (TEMPLATES / "functions.sh").read_text(encoding="utf-8"),
        "INTERPRETER": shlex.quote(str(python)),
        "MAINTAINER": MAINTAINER,
        "MINOR": MINOR,
        "VERSION": debian_version(version, platform.freedesktop_os_release()),
    }
    _add_documentation(tree, site_packages, fields)
    for name, source in man.pages(man.help_texts(environment / "bin"), version, date.date().isoformat()):
        _write(tree / "usr/share/man" / f"{name}.gz", _compress(source))
    # dpkg may run preinst before it has installed a dependency.
    scripts = SCRIPTS if python_package else ("preinst", *SCRIPTS)
    _add_control_files(tree, {**fields, "SIZE": str(_installed_size(tree))}, scripts)
    package = directory / f"coordd_{fields['VERSION']}_{fields['ARCHITECTURE']}.deb"
    run("chmod", "--recursive", "u+w,go=rX,a-s", tree)
    run("env", f"SOURCE_DATE_EPOCH={timestamp}", "dpkg-deb", "--root-owner-group", "-Zxz", "-z2", "-b", tree, package)
    return package


def _create_environment(tools: Tools, wheel: Path, environment: Path, python: Path) -> Path:
    """Create a relocatable virtual environment with coordd and its extras, and return its site-packages."""
    site_packages = environment / "lib" / PYTHON / "site-packages"
    extras = ",".join(extra for extra in PYPROJECT["project"]["optional-dependencies"] if extra != "dev")
    # A dependency that was compiled here could need libraries that the control file does not list.
    tools.install("--only-binary=:all:", "--target", site_packages, f"{wheel}[{extras}]")
    for unused in ("bin", "share"):
        shutil.rmtree(site_packages / unused)
    for origin in site_packages.glob("*.dist-info/direct_url.json"):
        origin.unlink()
    # The hashes of the deleted files depend on the build's temporary directory.
    for record in site_packages.glob("*.dist-info/RECORD"):
        rows = record.read_text(encoding="utf-8").splitlines(keepends=True)
        _write(record, "".join(row for row in rows if not re.match(r"\.\./|[^,]*/direct_url\.json,", row)))
    _write(environment / "pyvenv.cfg", f"home = {python.parent}\ninclude-system-site-packages = false\n")
    (environment / "bin").mkdir()
    (environment / "bin" / "python").symlink_to(python)
    return site_packages


def _compile(environment: Path, site_packages: Path, timestamp: int) -> None:
    """Give all modules the same mode and time, and compile them, because the daemons can't write compiled files."""
    for path in site_packages.rglob("*"):
        if path.is_file():
            path.chmod(0o644)
            os.utime(path, (timestamp, timestamp))
    # With SOURCE_DATE_EPOCH, the default would be to hash each source file at each import.
    options = ("-q", "-j", "0", "--invalidation-mode=timestamp")
    run(sys.executable, "-I", "-m", "compileall", *options, "-s", environment, site_packages)


def _digest(site_packages: Path, python: Path) -> str:
    """Return a hash that distinguishes builds of one version with different interpreters or dependencies."""
    names = sorted(path.name for path in site_packages.glob("*.dist-info"))
    return hashlib.sha256(" ".join([PYTHON, str(python), *names]).encode()).hexdigest()[:8]


def _add_launchers(tree: Path, environment: Path, build_name: str) -> None:
    (tree / "usr" / "bin").mkdir()
    for program, entry_point in PYPROJECT["project"]["scripts"].items():
        module, function = entry_point.split(":")
        code = f"import sys\n\nfrom {module} import {function}\n\nsys.exit({function}())\n"
        _write(environment / "bin" / program, f"#!/{HOME}/builds/{build_name}/bin/python\n{code}", 0o755)
        (tree / "usr" / "bin" / program).symlink_to(f"../lib/coordd/bin/{program}")


def _add_files(tree: Path, environment: Path) -> None:
    for source, target in FILES.items():
        text = (ROOT / source).read_text(encoding="utf-8")
        _write(tree / target, text, 0o755 if text.startswith("#!") else 0o644)
    for unit in (ROOT / "systemd").iterdir():
        if unit.suffix in (".service", ".timer"):
            text = unit.read_text(encoding="utf-8").replace("/usr/local/bin/", "/usr/bin/")
            text = re.sub(r"(?m)^Description=.*\n", rf"\g<0>Documentation={UNITS[unit.name]}\n", text)
            _write(tree / "usr/lib/systemd/system" / unit.name, text)
    for shell, target in COMPLETIONS.items():
        script = run(environment / "bin" / "python", "-I", "-B", environment / "bin" / "coordctl", "completion", shell)
        _write(tree / target, script)


def _add_documentation(tree: Path, site_packages: Path, fields: Mapping[str, str]) -> None:
    for path, content in manual.files(ROOT).items():
        _write(tree / DOC / path, content)
    _write(tree / DOC / "copyright", licences.copyright_file(tree, site_packages))
    _write(tree / DOC / "changelog.Debian.gz", _compress(_fill("changelog", fields)))
    _write(tree / DOC / "changelog.gz", _compress((ROOT / "CHANGELOG.md").read_text(encoding="utf-8")))


def _installed_size(tree: Path) -> int:
    """Return the size in KiB. Unlike the result of `du`, it does not depend on the file system."""
    return sum(1 if path.is_dir() else math.ceil(path.lstat().st_size / 1024) for path in tree.rglob("*"))


def _add_control_files(tree: Path, fields: Mapping[str, str], scripts: Sequence[str]) -> None:
    files = sorted(path for path in tree.rglob("*") if path.is_file() and not path.is_symlink())
    sums = [
        f"{hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest()}  {path.relative_to(tree)}\n"
        for path in files
    ]
    _write(tree / "DEBIAN" / "md5sums", "".join(sums))
    _write(tree / "DEBIAN" / "conffiles", f"/{NEEDRESTART}\n")
    for name in ("control", *scripts):
        _write(tree / "DEBIAN" / name, _fill(name, fields), 0o755 if name in scripts else 0o644)


def _fill(template: str, fields: Mapping[str, str]) -> str:
    return re.sub(r"@([A-Z]+)@", lambda match: fields[match[1]], (TEMPLATES / template).read_text(encoding="utf-8"))


def _compress(text: str) -> bytes:
    return gzip.compress(text.encode(), compresslevel=9, mtime=0)


def _write(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)
