"""Clients from their own registries, in `.venv/clients`: nothing of them is in this repository, and a second run finds them."""

import fcntl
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
    "debian_program",
    "environment",
    "libraries",
    "npm_packages",
    "source",
]

DEBIAN_PYTHON = Path("/usr/bin/python3")
"""Every user of the host may run it."""

DIRECTORY = Path(__file__).parents[3] / ".venv" / "clients"

MIRROR, KEYS = "http://deb.debian.org/debian", "/usr/share/keyrings/debian-archive-keyring.gpg"


class LeftOutError(Exception):
    """Here is not what this needs: programs, or a release that Debian's servers no longer have."""


LEFT_OUT = 3
"""Exit status of a program that could test nothing for that reason; 2 is wrong usage."""


def environment(name: str, *requirements: str) -> Path:
    """The interpreter of a virtual environment with these packages."""
    directory = DIRECTORY / name
    done = directory / "requirements.txt"
    if not done.exists() or done.read_text().split() != list(requirements):
        shutil.rmtree(directory, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", directory], check=True)
        subprocess.run([directory / "bin" / "pip", "install", "-q", *requirements], check=True)
        done.write_text("\n".join(requirements))
    return directory / "bin" / "python"


def libraries(name: str, *requirements: str) -> Path:
    """A folder for the PYTHONPATH of Debian's interpreter."""
    directory = DIRECTORY / name
    done = directory / "requirements.txt"
    if not done.exists() or done.read_text().split() != list(requirements):
        shutil.rmtree(directory, ignore_errors=True)
        pip = [sys.executable, "-m", "pip", "--python", DEBIAN_PYTHON, "install", "-q", "--target", directory]
        subprocess.run([*pip, *requirements], check=True)
        done.write_text("\n".join(requirements))
    return directory


def npm_packages(name: str, *packages: str) -> Path:
    """Their `node_modules`."""
    directory = DIRECTORY / name
    # Without --prefer-offline npm asks its registry about what is here already, and waits for more than a minute if there is none.
    options = ["--silent", "--no-audit", "--prefer-offline", "--prefix", directory]
    subprocess.run(["npm", "install", *options, *packages], check=True)
    return directory / "node_modules"


def source(python: Path, name: str, version: str) -> Path:
    """The unpacked source distribution, new in each run, since a run may change it."""
    archive = DIRECTORY / f"{name}-{version}.tar.gz"
    if not archive.exists():
        wanted = ["--no-deps", "--no-binary", ":all:", "--dest", str(DIRECTORY), f"{name}=={version}"]
        subprocess.run([python, "-m", "pip", "download", "-q", *wanted], check=True)
    directory = DIRECTORY / archive.name.removesuffix(".tar.gz")
    shutil.rmtree(directory, ignore_errors=True)
    with tarfile.open(archive) as opened:
        opened.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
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
    """The program of Debian's package of this name, unpacked only. `release`: of another Debian than the host's. `package`: where
    that has another name.

    Raises: LeftOutError.
    """
    directory = DIRECTORY / f"{name}-{release}".rstrip("-")
    found = directory / "usr" / "bin" / name
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests and clients may run beside each other, and both want Consul
        if not found.exists():
            options = _lists_of(release, directory / "apt") if release else []
            subprocess.run(["apt-get", *options, "download", "-q", package or name], cwd=directory, check=True)
            (archive,) = directory.glob("*.deb")
            subprocess.run(["dpkg-deb", "--extract", archive, directory], check=True)
    return found


def _lists_of(release: str, directory: Path) -> list[str]:
    """Options with which apt knows the packages of this release alone, and leaves the host's lists as they are."""
    for room in ("lists/partial", "archives/partial"):
        (directory / room).mkdir(parents=True, exist_ok=True)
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
    told = subprocess.run(["apt-get", *options, "update", "-q"], capture_output=True, text=True, check=False)
    if "does not have a Release file" in told.stderr:
        raise LeftOutError(f"Debian's servers no longer have {release}")
    told.check_returncode()
    return options
