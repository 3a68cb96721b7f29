"""`coordctl install-units`: write the systemd units for the server and the agent."""

import os
import stat
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Annotated

import typer

from coordd.errors import ConfigError
from coordd.processes.file_access import is_directory, is_file
from coordd.processes.files import replacing
from coordd_cli.core.call import Call, command

_PLACES = {
    "coordd.service": "etc/systemd/system/coordd.service",
    "coordd-agent.service": "etc/systemd/system/coordd-agent.service",
    "coordd-backup.service": "etc/systemd/system/coordd-backup.service",
    "coordd-backup-log.service": "etc/systemd/system/coordd-backup-log.service",
    "coordd-backup.timer": "etc/systemd/system/coordd-backup.timer",
    "coordd-backup-copy.service": "etc/systemd/system/coordd-backup-copy.service",
    "coordd-backup-copy.timer": "etc/systemd/system/coordd-backup-copy.timer",
    "coordd.sysusers": "etc/sysusers.d/coordd.conf",
    "coordd.tmpfiles": "etc/tmpfiles.d/coordd.conf",
}
_DIRECTORY = "etc/coordd"
_IN_PACKAGE = Path(__file__).parents[1] / "systemd"
_IN_SOURCE_TREE = Path(__file__).parents[3] / "systemd"
_BIN = "/usr/local/bin/"
"""The binary directory in the units, which is replaced with this installation's."""
_PRESET = "etc/systemd/system-preset/zz-coordd.preset"
"""The first matching preset applies, so this name lets the administrator's and the distribution's take precedence."""
_IGNORE_SINCE = 254
"""The first version of systemd whose presets have the directive `ignore`."""


@command
def install_units(
    call: Call,
    root: Annotated[Path, typer.Option(metavar="DIR", help="Write under this directory, as if it were /.")] = Path("/"),
) -> None:
    """They replace the units of an earlier version, so make your own changes with `systemctl edit`. Nothing is
    started.

    Files in /etc/coordd that were protected only by the directory's mode get a restrictive mode of their own.
    """
    source = _IN_PACKAGE if is_directory(_IN_PACKAGE) else _IN_SOURCE_TREE
    programs = programs_directory()
    texts = {
        place: (source / name).read_text(encoding="utf-8").replace(_BIN, f"{programs}/")
        for name, place in _PLACES.items()
    }
    texts[_PRESET] = preset()
    for place, text in texts.items():
        path = root / place
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with replacing(path, path.with_name(f".{path.name}.new")) as temporary:
                temporary.write_text(text, encoding="utf-8")
                temporary.chmod(0o644)
        except OSError as error:
            raise ConfigError(f"{path} can't be written: {os.strerror(error.errno or 0).lower()}") from error
        call.render.done(f"{path}", file=str(path))
    for closed in close_files(root / _DIRECTORY):
        call.render.note(f"{closed} remains inaccessible to other users, although its directory becomes accessible")


def preset() -> str:
    """Return a systemd.preset(5) file with which the first boot of an image neither enables nor disables a unit.

    Newer versions of systemd may apply `disable` at the first boot, and older ones warn of `ignore` in unrelated
    commands. The Debian package's postinst script calls this too.
    """
    try:
        done = subprocess.run(["systemctl", "--version"], capture_output=True, timeout=60, check=True)
        has_ignore = int(done.stdout.split()[1]) >= _IGNORE_SINCE
    except OSError, subprocess.SubprocessError, ValueError, IndexError:
        has_ignore = True  # `ignore` disables no unit in any version
    units = (
        "coordd.service",
        "coordd-agent.service",
        "coordd-backup-log.service",
        "coordd-backup-copy.timer",
        "coordd-backup.timer",
    )
    rules = "".join(f"{'ignore' if has_ignore else 'disable'} {unit}\n" for unit in units)
    return f"# Without a preset, systemd enables every unit at the first boot of an image.\n{rules}"


def programs_directory() -> Path:
    """Return the directory with this installation's `coordd` and `coordd-agent`."""
    beside = Path(sys.argv[0]).resolve().parent
    return beside if is_file(beside / "coordd") else Path(sysconfig.get_path("scripts"))


def close_files(directory: Path) -> list[Path]:
    """Remove other users' permissions from files in a directory that those users can't enter.
    Return the changed paths.

    `systemd-tmpfiles` is about to make the directory accessible, after which only its own mode
    protects each file. The set of users who can read a file does not change. The Debian package's
    postinst script calls this too.
    """
    changed = []
    try:
        directory_stat = directory.stat()
        if directory_stat.st_mode & 0o001:
            return []
        for path in sorted(directory.iterdir()):
            file_stat = path.lstat()
            if stat.S_ISLNK(file_stat.st_mode) or not file_stat.st_mode & 0o007:
                continue
            for_group = (file_stat.st_mode & 0o007) << 3  # the directory's group had the permissions of "other"
            if file_stat.st_gid == directory_stat.st_gid:
                for_group = file_stat.st_mode & 0o070
            os.chown(path, -1, directory_stat.st_gid)
            path.chmod(file_stat.st_mode & 0o7700 | for_group)
            changed.append(path)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise ConfigError(f"{directory} can't be protected: {os.strerror(error.errno or 0).lower()}") from error
    return changed
