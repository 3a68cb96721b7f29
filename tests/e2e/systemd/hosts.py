"""Hosts for tests: systemd-nspawn containers on one private network, each on an overlay of this machine's files.

The containers have their own network namespace, so they can't reach this machine's network. They need root.
"""

import contextlib
import os
import subprocess
import time
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.support.mounts import OWN_MOUNTS
from tests.support.waiting import TIMEOUT_S

BOOT_S = 300.0
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""The PATH of a root login, without a developer's additions."""


def run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_S)


@contextlib.contextmanager
def layer(directory: Path, below: Sequence[str] = ("/",)) -> Iterator[Path]:
    """Mount an overlay of the directories in `below`, uppermost first, that keeps its changes in memory."""
    directory.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "tmpfs", str(directory))
    try:
        for name in ("upper", "work", "root"):
            (directory / name).mkdir()
        options = f"lowerdir={':'.join(below)},upperdir={directory / 'upper'},workdir={directory / 'work'}"
        run("mount", "-t", "overlay", "overlay", "-o", options, str(directory / "root"))
        try:
            yield directory / "root"
        finally:
            run("umount", "--lazy", str(directory / "root"))
    finally:
        run("umount", "--lazy", str(directory))


def chrooted(root: Path, script: str, **environment: str) -> None:
    """Run a shell script in a chroot, on this machine's network."""
    kept = {name: value for name, value in os.environ.items() if name.startswith(("PIP_", "http", "no_proxy", "SSL_"))}
    done = subprocess.run(
        [*OWN_MOUNTS, "--pid", "--fork", "--kill-child", "chroot", str(root), "/bin/bash", "-euc", script],
        env=kept | {"PATH": PATH, "HOME": "/root"} | environment,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, f"{script}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}"


class Container:
    """A container with systemd, and a persistent shell in it."""

    def __init__(self, name: str, root: Path, namespace: str, number: int) -> None:
        self.name = name
        self.root = root
        self.address = f"10.0.0.{number}"
        for file, text in {"machine-id": "", "hostname": f"{name}\n", "hosts": "127.0.0.1 localhost\n"}.items():
            (root / "etc" / file).unlink(missing_ok=True)
            (root / "etc" / file).write_text(text)
        self._log = root.parent / "console"
        self._namespace = namespace
        self.boot()

    def boot(self) -> None:
        """Start the container, at first or after `close`. `wait` must follow."""
        name, root, namespace = self.name, self.root, self._namespace
        options = [
            "--quiet",
            "--register=no",
            "--keep-unit",
            "--console=pipe",
            "--boot",
            f"--machine=c{uuid.uuid4().hex[:8]}",  # the link of an earlier boot may still exist
        ]
        options += [f"--hostname={name}", f"--network-bridge={namespace}", f"--directory={root}"]
        with self._log.open("wb") as log:
            self._container = subprocess.Popen(
                ["nsenter", f"--net=/run/netns/{namespace}", "systemd-nspawn", *options, "systemd.unit=basic.target"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._shell: subprocess.Popen[str] | None = None

    def replacement(self, root: Path) -> Container:
        """Start a container with this one's name and address, after `close`. Its `wait` must follow."""
        return Container(self.name, root, self._namespace, int(self.address.rpartition(".")[2]))

    def wait(self) -> None:
        """Wait until systemd has started, then open the shell and configure the network."""
        deadline = time.monotonic() + BOOT_S
        while (init := self._init()) is None or not self._has_booted(init):
            assert self._container.poll() is None, self._log.read_text(errors="replace")[-4000:]
            assert time.monotonic() < deadline, self._log.read_text(errors="replace")[-4000:]
            time.sleep(0.1)
        enter = ["nsenter", "--target", str(init), "--all", "--root", "--wd"]
        self._shell = subprocess.Popen(
            [*enter, "/usr/bin/env", "-i", f"PATH={PATH}", "HOME=/root", "COORD_TIMEOUT_S=60", "/bin/bash"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.shell(f"ip address add {self.address}/24 dev host0; ip link set host0 up; ip link set lo up")

    def network(self) -> list[str]:
        """Return a prefix that runs a command of this machine in the container's network."""
        return ["nsenter", "--target", str(self._init()), "--net"]

    def _init(self) -> int | None:
        """Return the pid of the container's init process."""
        children = Path(f"/proc/{self._container.pid}/task/{self._container.pid}/children")
        with contextlib.suppress(OSError):
            for child in children.read_text().split():
                if Path(f"/proc/{child}/comm").read_text().strip() == "systemd":
                    return int(child)
        return None

    def _has_booted(self, init: int) -> bool:
        command = ["nsenter", "--target", str(init), "--all", "--root", "systemctl", "is-active", "basic.target"]
        return subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=False).returncode == 0

    def shell(self, lines: str, status: int = 0) -> str:
        """Run lines in the shell, check their exit status, and return their output."""
        assert self._shell is not None
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        end = uuid.uuid4().hex
        # A subshell would lose exported variables, and `set -e` would exit this shell, so a trap records a failure.
        self._shell.stdin.write(f"failed=0; trap 'failed=$?' ERR\n{lines}\ntrap - ERR; echo; echo {end} $failed\n")
        self._shell.stdin.flush()
        printed: list[str] = []
        for line in self._shell.stdout:
            if line.startswith(end):
                text = "".join(printed)
                assert int(line.split()[1]) == status, f"on {self.name}:\n{lines}\n{text}\n{self.journal()}"
                return text
            printed.append(line)
        raise AssertionError(f"the shell of {self.name} has ended:\n{''.join(printed)}")

    def journal(self) -> str:
        init = self._init()
        command = [
            "nsenter",
            "--target",
            str(init),
            "--all",
            "--root",
            "journalctl",
            "--no-pager",
            "-n",
            "60",
            "-u",
            "coordd*",
        ]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False).stdout

    def close(self) -> None:
        if self._shell is not None:
            self._shell.kill()
            self._shell.communicate()
            self._shell = None
        if self._container.poll() is None and (init := self._init()) is not None:
            os.kill(init, 9)
        self._container.kill()
        self._container.wait()


@contextlib.contextmanager
def hosts(directory: Path, below: Sequence[str], numbers: dict[str, int]) -> Iterator[dict[str, Container]]:
    """Start the containers. `numbers` has the last byte of each host's address in 10.0.0.0/24."""
    namespace = f"c{uuid.uuid4().hex[:8]}"
    run("ip", "netns", "add", namespace)
    with contextlib.ExitStack() as stack:
        stack.callback(run, "ip", "netns", "delete", namespace)
        run("ip", "-n", namespace, "link", "add", namespace, "type", "bridge")
        run("ip", "-n", namespace, "link", "set", namespace, "up")
        containers = {}
        for name, number in numbers.items():
            root = stack.enter_context(layer(directory / name, below))
            containers[name] = Container(name, root, namespace, number)
            stack.callback(containers[name].close)
        for host in containers.values():
            host.wait()
        yield containers
