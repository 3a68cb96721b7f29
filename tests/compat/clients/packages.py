"""Clients from their own registries, in `.venv/clients`: nothing of them is in this repository, and a second run finds them."""

import fcntl
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

__all__ = [
    "DEBIAN_PYTHON",
    "FOLDER",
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

FOLDER = Path(__file__).parents[3] / ".venv" / "clients"

MIRROR, KEYS = "http://deb.debian.org/debian", "/usr/share/keyrings/debian-archive-keyring.gpg"


class LeftOutError(Exception):
    """Here is not what this needs: programs, or a release that Debian's servers no longer have."""


LEFT_OUT = 3
"""Exit status of a program that could test nothing for that reason; 2 is wrong usage."""


def environment(name: str, *requirements: str) -> Path:
    """The interpreter of a virtual environment with these packages."""
    folder = FOLDER / name
    done = folder / "requirements.txt"
    if not done.exists() or done.read_text().split() != list(requirements):
        shutil.rmtree(folder, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", folder], check=True)
        subprocess.run([folder / "bin" / "pip", "install", "-q", *requirements], check=True)
        done.write_text("\n".join(requirements))
    return folder / "bin" / "python"


def libraries(name: str, *requirements: str) -> Path:
    """A folder for the PYTHONPATH of Debian's interpreter."""
    folder = FOLDER / name
    done = folder / "requirements.txt"
    if not done.exists() or done.read_text().split() != list(requirements):
        shutil.rmtree(folder, ignore_errors=True)
        pip = [sys.executable, "-m", "pip", "--python", DEBIAN_PYTHON, "install", "-q", "--target", folder]
        subprocess.run([*pip, *requirements], check=True)
        done.write_text("\n".join(requirements))
    return folder


def npm_packages(name: str, *packages: str) -> Path:
    """Their `node_modules`."""
    folder = FOLDER / name
    # Without --prefer-offline npm asks its registry about what is here already, and waits for more than a minute if there is none.
    options = ["--silent", "--no-audit", "--prefer-offline", "--prefix", folder]
    subprocess.run(["npm", "install", *options, *packages], check=True)
    return folder / "node_modules"


def source(python: Path, name: str, version: str) -> Path:
    """The unpacked source distribution, new in each run, since a run may change it."""
    archive = FOLDER / f"{name}-{version}.tar.gz"
    if not archive.exists():
        wanted = ["--no-deps", "--no-binary", ":all:", "--dest", str(FOLDER), f"{name}=={version}"]
        subprocess.run([python, "-m", "pip", "download", "-q", *wanted], check=True)
    folder = FOLDER / archive.name.removesuffix(".tar.gz")
    shutil.rmtree(folder, ignore_errors=True)
    with tarfile.open(archive) as opened:
        opened.extractall(FOLDER, filter="data")
    return folder


def conda_programs(name: str, *packages: str) -> Path:
    """Install packages from conda-forge, and return the directory of their programs.

    Raises: LeftOutError without micromamba.
    """
    prefix = FOLDER / f"conda-{name}"
    marker = prefix / "packages.txt"
    FOLDER.mkdir(parents=True, exist_ok=True)
    with (FOLDER / f"conda-{name}.lock").open("w") as lock:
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
    folder = FOLDER / f"{name}-{release}".rstrip("-")
    found = folder / "usr" / "bin" / name
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests and clients may run beside each other, and both want Consul
        if not found.exists():
            options = _lists_of(release, folder / "apt") if release else []
            subprocess.run(["apt-get", *options, "download", "-q", package or name], cwd=folder, check=True)
            (archive,) = folder.glob("*.deb")
            subprocess.run(["dpkg-deb", "--extract", archive, folder], check=True)
    return found


def _lists_of(release: str, folder: Path) -> list[str]:
    """Options with which apt knows the packages of this release alone, and leaves the host's lists as they are."""
    for room in ("lists/partial", "archives/partial"):
        (folder / room).mkdir(parents=True, exist_ok=True)
    (folder / "sources.list").write_text(f"deb [signed-by={KEYS}] {MIRROR} {release} main\n")
    settings = {
        "Dir::State": folder,
        "Dir::State::status": "/dev/null",
        "Dir::Cache": folder,
        "Dir::Etc::sourcelist": folder / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "APT::Update::Error-Mode": "any",
    }
    options = [f"--option={name}={value}" for name, value in settings.items()]
    told = subprocess.run(["apt-get", *options, "update", "-q"], capture_output=True, text=True, check=False)
    if "does not have a Release file" in told.stderr:
        raise LeftOutError(f"Debian's servers no longer have {release}")
    told.check_returncode()
    return options
