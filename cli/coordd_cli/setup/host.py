"""Reads and changes this host for a setup: its terminal, files, ports and units."""

import errno
import fcntl
import grp
import os
import pwd
import select
import socket
import subprocess
import sys
import tempfile
import termios
import tty
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from coordd import limits
from coordd.errors import ConfigError, CoorddError, TimedOutError
from coordd.limits.reader import has_content, read_stream
from coordd.processes.advice import command_line, shell_command
from coordd.processes.children import program
from coordd.processes.data_dir import identity_in
from coordd.processes.file_access import exists, is_directory
from coordd.processes.files import sync_directory, write_atomically
from coordd.resolver.host_address import find_host_address
from coordd.settings.config import EncodingError, decode_text, read_text, read_toml
from coordd.transport.security import read_cluster_secret
from coordd.types import make_server_id
from coordd_cli.core.layout import AGENT, DNS_PORT, ETC, USER, Daemon, Facts, File
from coordd_cli.core.settings import user_file
from coordd_cli.host.install import programs_directory
from coordd_cli.host.validate import validate_file
from coordd_cli.setup.plan import SetupPlan

_PASTE_GAP_S = 0.5
"""A line break ends a ticket at a terminal, unless more input follows within this time."""
_SYSTEMCTL_S = 900.0
_JOB = "coordd-setup.service"


def read_input(prompt: str) -> str:
    """Return a ticket from standard input. A terminal does not echo it. Raises: ConfigError, OSError."""
    if sys.stdin.isatty():
        content = _read_hidden(sys.stdin.fileno(), prompt)
    else:
        if not select.select([sys.stdin], [], [], 1.0)[0]:  # as under ssh without a terminal
            print("waiting for the ticket on standard input, which ends with Ctrl-D", file=sys.stderr, flush=True)
        content = read_stream(sys.stdin.buffer, limits.CREDENTIAL_FILE, "standard input")
    try:
        return decode_text(content)
    except EncodingError as error:
        raise ConfigError(f"invalid ticket: {error}") from None


def _read_hidden(terminal: int, prompt: str) -> bytes:
    before, content = termios.tcgetattr(terminal), b""
    try:
        tty.setcbreak(terminal, termios.TCSADRAIN)
        print(prompt, end="", file=sys.stderr, flush=True)
        while len(content) < limits.CREDENTIAL_FILE.size and (typed := os.read(terminal, 4096)):
            content += typed
            ends_line = typed.endswith((b"\n", b"\r", b"\x04"))
            if ends_line and not select.select([terminal], [], [], _PASTE_GAP_S)[0]:
                break
    finally:
        termios.tcsetattr(terminal, termios.TCSAFLUSH, before)  # the shell must not get the rest of a ticket
        print(file=sys.stderr)
    return content.rstrip(b"\x04")


def has_systemd() -> bool:
    return is_directory(Path("/run/systemd/system"))


def read_facts(daemon: Daemon) -> Facts:
    """Raises: ConfigError, OSError."""
    if os.geteuid() != 0:
        raise ConfigError(f"this command needs root, for the files in {ETC}: run it with sudo")
    home = pwd.getpwuid(0).pw_dir  # sudo may keep another user's HOME, and cloud-init has none
    is_roots = os.environ.get("HOME") == home and "SUDO_USER" not in os.environ
    root_token, root_settings = Path(home, "root.token"), user_file(os.environ if is_roots else {"HOME": home})
    paths = (daemon.config, *daemon.files, *(() if daemon is AGENT else (root_token, root_settings)))
    files = {path: read_text(path, "text") for path in paths if exists(path)}
    settings = {}
    if daemon.config in files:
        _validate(daemon.config, daemon.config)
        settings = read_toml(daemon.config)
    secret = settings.get("secret", "")
    if "secret_file" in settings and exists(path := ETC / settings["secret_file"]):
        read_cluster_secret(path)  # for its errors
        secret = read_text(path, "text").strip()
    data_dir = ETC / settings.get("data_dir", daemon.data_dir)
    facts = Facts(
        daemon=daemon,
        host_name=socket.gethostname().partition(".")[0],
        root_token=root_token,
        root_settings=root_settings,
        files=files,
        settings=settings,
        secret=secret,
        has_data=is_directory(data_dir) and any(path.name != "lost+found" for path in data_dir.iterdir()),
        address=find_host_address(),
    )
    return with_identity(facts)


def with_identity(facts: Facts) -> Facts:
    """Return the facts with the server's present identity, which its start and its bootstrap change."""
    identity = identity_in(ETC / facts.settings.get("data_dir", facts.daemon.data_dir))
    server_id = identity.get("name", "") and make_server_id(identity["name"], identity.get("incarnation", ""))
    return replace(facts, server_id=server_id, joined=identity.get("cluster_id", ""))


def check(daemon: Daemon, plan: SetupPlan) -> None:
    """Raise ConfigError unless the daemon could start after the plan. Nothing is changed."""
    if has_systemd() and (_owner(USER) != USER or "LoadState=loaded" not in _properties(daemon.name)):
        raise ConfigError(
            f"the unit {daemon.name} or the user {USER} is missing: install the Debian package, or run the steps of"
            " `Install with pip` in install.md"
        )
    if busy := busy_ports(plan.ports):
        listed = ", ".join(map(str, busy))
        raise ConfigError(f"{daemon.name} needs port {listed}, which another program uses: `ss -tulpn` shows which")
    for file in plan.files:
        if file.path == daemon.config:
            with tempfile.TemporaryDirectory() as directory:
                (copy := Path(directory, file.path.name)).write_text(file.text, encoding="utf-8")
                _validate(copy, file.path)


def _validate(file: Path, shown_as: Path) -> None:
    if errors := validate_file(file, with_files=False).errors:
        raise ConfigError(errors[0].replace(str(file), str(shown_as)))


def busy_ports(ports: Iterable[int]) -> list[int]:
    return [port for port in ports if _is_busy(port)]


def _is_busy(port: int) -> bool:
    host = "127.0.0.1" if port in AGENT.ports else ""  # as the daemons listen
    try:
        with socket.create_server((host, port)), socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            datagrams.bind((host, port if port == DNS_PORT else 0))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def create(file: File) -> bool:
    """Create a file atomically and durably. Return False if a concurrent run has just created it.
    Raises: ConfigError if that run wrote other content; OSError."""
    make_directory(file.path.parent, 0o755 if file.path.parent == ETC else 0o700)
    with ExitStack() as stack:
        directory = os.open(file.path.parent, os.O_RDONLY)
        stack.callback(os.close, directory)
        fcntl.flock(directory, fcntl.LOCK_EX)
        if exists(file.path):
            if not has_content(file.path, file.text.encode()):
                raise ConfigError(f"another program has just written {file.path}: run only one setup at a time")
            return False
        write(file)
    return True


def write(file: File) -> None:
    """Create or replace a file atomically and durably. Raises: CoorddError."""
    temporary = file.path.with_name(f".{file.path.name}.new")
    try:
        write_atomically(file.path, file.text.encode(), temporary=temporary, sync=partial(_finish_file, file))
        sync_directory(file.path.parent)
    except OSError as error:
        raise CoorddError(f"{file.path} can't be written: {error.strerror}") from error


def overwrite(file: File) -> bool:
    """Like `write`, but return False if the file has this content already."""
    if exists(file.path) and has_content(file.path, file.text.encode()):
        return False
    write(file)
    return True


def _finish_file(file: File, descriptor: int) -> None:
    os.fchown(descriptor, *_ids(file.owner, file.group))
    os.fchmod(descriptor, file.mode)
    os.fsync(descriptor)


def delete(path: Path) -> bool:
    """Delete a file durably, and return whether it existed."""
    with suppress(FileNotFoundError):
        path.unlink()
        sync_directory(path.parent)
        return True
    return False


def rename(path: Path, new: Path) -> None:
    os.replace(path, new)
    sync_directory(new.parent)


def make_directory(path: Path, mode: int, owner: str = "root", group: str = "root") -> None:
    if not exists(path):
        path.mkdir(mode, parents=True, exist_ok=True)
        os.chown(path, *_ids(owner, group))
        path.chmod(mode)  # whatever the umask


def adopt(path: Path, owner: str) -> bool:
    """Make a secret private to its user, or to root if there is no such user. Return whether that changed it."""
    ids, status = (0, 0), path.stat()
    with suppress(KeyError):
        ids = (user := pwd.getpwnam(owner)).pw_uid, user.pw_gid
    if path.parent == ETC:  # `cp -a` and tar also put back the directory's owner and mode
        os.chown(ETC, 0, ids[1])
        ETC.chmod(ETC.stat().st_mode & 0o755 | 0o750)
    if status.st_uid == ids[0] and status.st_mode & 0o477 == 0o400:
        return False
    path.chmod(0o600)
    os.chown(path, *ids)
    return True


def share_with_daemons(path: Path) -> bool:
    """Let the daemons' user read a secret file, and no other user. Return whether that changed the file."""
    status, (user, group) = path.stat(), _ids(USER, USER)
    is_readable = status.st_uid == user or (status.st_gid == group and status.st_mode & 0o040)
    if is_readable and not status.st_mode & 0o007:
        return False
    os.chown(path, -1, group)
    path.chmod(0o640)
    return True


def _owner(name: str) -> str:
    """Return the user, or root if there is none. That is accepted only without systemd."""
    with suppress(KeyError):
        return pwd.getpwnam(name).pw_name
    return "root"


def _ids(owner: str, group: str) -> tuple[int, int]:
    return pwd.getpwnam(_owner(owner)).pw_uid, pwd.getpwnam(_owner(group)).pw_gid


def start_command(daemon: Daemon) -> str:
    """Return the shell's line that runs a daemon without systemd."""
    user = _owner(USER)
    group = grp.getgrgid(pwd.getpwnam(user).pw_gid).gr_name
    directories = [daemon.data_dir, *(["/run/coordd"] if daemon is AGENT else [])]
    run = [str(programs_directory() / daemon.name), "--config", str(daemon.config)]
    prepare = shell_command("install -d -m 700 -o {} -g {} {}", user, group, directories)
    return f"{prepare} && {command_line(run if user == 'root' else ['runuser', '-u', user, '--', *run])}"


def is_enabled(unit: str) -> bool:
    """Return whether a unit runs, and starts at boot."""
    return {"ActiveState=active", "UnitFileState=enabled"} <= _properties(unit)


def is_installed(unit: str) -> bool:
    return "LoadState=loaded" in _properties(unit)


def has_failed(unit: str) -> bool:
    return "ActiveState=failed" in _properties(unit)


def unit_property(unit: str, name: str) -> list[str]:
    """Return the words of a unit's property."""
    return _run(unit, ["systemctl", "show", "--value", f"--property={name}", "--", unit]).split()


def service_settings(unit: str) -> list[tuple[str, str]]:
    """Return the assignments in a unit's [Service] sections, in order, with those of its drop-ins."""
    lines = (
        line.strip() for line in _execute(["systemctl", "cat", "--", unit], f"{unit} can't be read").stdout.split("\n")
    )
    text = "\n".join(line for line in lines if not line.startswith(("#", ";"))).replace("\\\n", " ")
    section, settings = "", []
    for line in text.split("\n"):
        key, is_assignment, value = line.partition("=")
        if line.startswith("["):
            section = line
        elif is_assignment and section == "[Service]":
            settings.append((key.strip(), value.strip()))
    return settings


def run_once(command: Sequence[str], properties: Iterable[str]) -> None:
    """Run a program to its end in a transient unit. Raises: CoorddError."""
    options = ["--quiet", "--collect", "--service-type=oneshot", *(f"--property={text}" for text in properties)]
    done = _execute(["systemd-run", *options, "--", *command], f"systemd-run did not finish within {_SYSTEMCTL_S:g} s")
    if done.returncode:
        raise CoorddError(f"systemd-run failed: {' '.join(done.stderr.split())}")


def systemctl(*arguments: str) -> None:
    """Raises: CoorddError."""
    command = ["systemctl", *arguments]
    done = _execute(command, f"`{command_line(command)}` did not finish within {_SYSTEMCTL_S:g} s")
    if done.returncode:
        raise CoorddError(f"`{command_line(command)}` failed: {' '.join(done.stderr.split())}")


def restart(unit: str) -> None:
    """Raises: CoorddError."""
    _run(unit, ["systemctl", "restart", unit])


def enable(unit: str) -> None:
    """Enable and start a unit. Raises: CoorddError."""
    _run(unit, ["systemctl", "enable", "--now", unit])


def start(unit: str) -> None:
    """Run a unit of the type `oneshot` to its end. Raises: CoorddError."""
    _run(unit, ["systemctl", "start", unit])


def finish_in_background() -> bool:
    """Let a transient unit wait for the bootstrap while the server runs. Return False if one does already."""
    if "LoadState=loaded" in _properties(_JOB):
        return False
    properties = [f"--property={text}" for text in ("PartOf=coordd.service", "Restart=on-failure", "RestartSec=10")]
    options = ["--quiet", "--collect", f"--unit={_JOB}", "--description=Finish the setup of coordd", *properties]
    _run(_JOB, ["systemd-run", *options, *program("coordctl"), "setup", "server", "--foreground"])
    return True


def _properties(unit: str) -> set[str]:
    return set(_run(unit, ["systemctl", "show", "--property=LoadState,ActiveState,UnitFileState", unit]).split())


def _run(unit: str, command: Sequence[str]) -> str:
    advice = f"`{shell_command('journalctl --unit {}', unit)}` has its log"
    done = _execute(command, f"{unit} did not start within {_SYSTEMCTL_S:g} s; {advice}")
    if done.returncode:
        errors = [line for line in done.stderr.splitlines() if not line.startswith(("Created symlink", "See "))]
        raise CoorddError(f"{unit} did not start ({' '.join(errors)}); {advice}")
    return done.stdout


def _execute(command: Sequence[str], timeout_message: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", timeout=_SYSTEMCTL_S, check=False
        )
    except subprocess.TimeoutExpired as error:
        raise TimedOutError(timeout_message) from error
