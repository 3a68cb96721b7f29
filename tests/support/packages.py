"""Installs third-party clients from their registries into `.venv/clients`, where later runs reuse them."""

import fcntl
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

__all__ = [
    "DEBIAN_PYTHON",
    "DIRECTORY",
    "LEFT_OUT",
    "LeftOutError",
    "conda_programs",
    "copy_python",
    "debian_program",
    "environment",
    "libraries",
    "npm_packages",
    "python_first",
    "source",
]

DEBIAN_PYTHON = Path("/usr/bin/python3")
"""An interpreter that every user of the host may run. It is older than coordd's: 3.11 on Debian 12."""

_ROOT = Path(__file__).parents[2]
DIRECTORY = _ROOT / ".venv" / "clients"

MIRROR, KEYS = "http://deb.debian.org/debian", "/usr/share/keyrings/debian-archive-keyring.gpg"


class LeftOutError(Exception):
    """A required program is missing, or Debian's servers no longer have the required release."""


LEFT_OUT = 3
"""The exit code after a `LeftOutError`. 2 is a usage error."""


def python_first() -> str:
    """Return a PATH in which `python3` is this interpreter."""
    return f"{Path(sys.executable).parent}:{os.environ['PATH']}"


def copy_python(root: Path) -> None:
    """Install a copy of this Python in a root file system, at the same path and as its `python3`."""
    subprocess.run([_ROOT / ".ci" / "copy-python", root], env=os.environ | {"PATH": python_first()}, check=True)


def environment(name: str, *requirements: str) -> Path:
    """Create a virtual environment with these packages, and return its interpreter."""
    directory = DIRECTORY / name
    done = directory / "requirements.txt"
    if not done.exists() or done.read_text().split() != list(requirements):
        shutil.rmtree(directory, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", directory], check=True)
        subprocess.run([directory / "bin" / "pip", "install", "-q", *requirements], check=True)
        done.write_text("\n".join(requirements))
    return directory / "bin" / "python"


def libraries(name: str, *requirements: str) -> Path:
    """Install packages for Debian's interpreter, and return the directory for its PYTHONPATH."""
    directory = DIRECTORY / name
    done = directory / "requirements.txt"
    if not done.exists() or done.read_text().split() != list(requirements):
        shutil.rmtree(directory, ignore_errors=True)
        pip = [sys.executable, "-m", "pip", "--python", DEBIAN_PYTHON, "install", "-q", "--target", directory]
        subprocess.run([*pip, *requirements], check=True)
        done.write_text("\n".join(requirements))
    return directory


def npm_packages(name: str, *packages: str) -> Path:
    """Install npm packages, and return their `node_modules`."""
    directory = DIRECTORY / name
    # Without --prefer-offline, npm queries the registry for installed packages too, and waits a minute if it is down.
    options = ["--silent", "--no-audit", "--prefer-offline", "--prefix", directory]
    subprocess.run(["npm", "install", *options, *packages], check=True)
    return directory / "node_modules"


def source(python: Path, name: str, version: str) -> Path:
    """Unpack a source distribution, and return its directory. It is unpacked each time, since a run may modify it."""
    archive = DIRECTORY / f"{name}-{version}.tar.gz"
    if not archive.exists():
        wanted = ["--no-deps", "--no-binary", ":all:", "--dest", str(DIRECTORY), f"{name}=={version}"]
        subprocess.run([python, "-m", "pip", "download", "-q", *wanted], check=True)
    directory = DIRECTORY / archive.name.removesuffix(".tar.gz")
    shutil.rmtree(directory, ignore_errors=True)
    with tarfile.open(archive) as opened:
        opened.extractall(DIRECTORY)
    return directory


def conda_programs(name: str, *packages: str) -> Path:
    """Install packages from conda-forge, and return the directory of their programs.

    Raises: LeftOutError without micromamba.
    """
    prefix = DIRECTORY / f"conda-{name}"
    marker = prefix / "packages.txt"
    DIRECTORY.mkdir(parents=True, exist_ok=True)
    with (DIRECTORY / f"conda-{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # clients that share a package run in parallel
        if not marker.exists() or marker.read_text().split() != list(packages):
            if shutil.which("micromamba") is None:
                raise LeftOutError(f"{name} needs micromamba")
            shutil.rmtree(prefix, ignore_errors=True)
            create = ["micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
            subprocess.run([*create, "--prefix", prefix.resolve(), *packages], check=True)
            marker.write_text("\n".join(packages))
    return prefix / "bin"


def debian_program(name: str, release: str = "", package: str = "") -> Path:
    """Unpack a Debian package without installing it, and return its program `name`.

    `release` defaults to the host's, and `package` to `name`. Raises: LeftOutError.
    """
    directory = DIRECTORY / f"{name}-{release}".rstrip("-")
    program = directory / "usr" / "bin" / name
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # parallel tests and clients may both need Consul
        if not program.exists():
            options = _lists_of(release, directory / "apt") if release else []
            subprocess.run(["apt-get", *options, "download", "-q", package or name], cwd=directory, check=True)
            (archive,) = directory.glob("*.deb")
            subprocess.run(["dpkg-deb", "--extract", archive, directory], check=True)
    return program


def _lists_of(release: str, directory: Path) -> list[str]:
    """Return options that give apt separate package lists for this release."""
    for part in ("lists/partial", "archives/partial"):
        (directory / part).mkdir(parents=True, exist_ok=True)
    (directory / "sources.list").write_text(f"deb [signed-by={KEYS}] {MIRROR} {release} main\n")
    settings = {
        "Dir::State": directory,
        "Dir::State::status": "/dev/null",
        "Dir::Cache": directory,
        "Dir::Etc::sourcelist": directory / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "APT::Update::Error-Mode": "any",
    }
    options = [f"--option={name}={value}" for name, value in settings.items()]
    update = subprocess.run(["apt-get", *options, "update", "-q"], capture_output=True, text=True, check=False)
    if "does not have a Release file" in update.stderr:
        raise LeftOutError(f"Debian's servers no longer have {release}")
    update.check_returncode()
    return options
