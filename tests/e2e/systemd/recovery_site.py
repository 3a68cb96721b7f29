"""The hosts of docs/install.md with the Debian package, and what survives them: an S3 bucket and three secrets."""

import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.manual.pages import snippet
from tests.e2e.systemd.debian import apt
from tests.e2e.systemd.guide import blocks
from tests.e2e.systemd.hosts import Container, hosts, layer
from tests.support.waiting import wait_for

S3_SERVER = "/opt/rclone/bin/rclone"
"""`.ci/setup` installs it. The hosts have Debian's rclone, which can't serve S3."""
INSTALL = blocks()[0][1]
SECRETS = ("root/root.token", "etc/coordd/cluster.secret", "etc/coordd/rclone.conf")
_ENDPOINT, _MANUALS_ENDPOINT = "10.0.0.21:9000", "https://s3.example.com"
_KEYS = "ACCESS_KEY,SECRET_KEY"
"""The manual's placeholders serve as the keys."""


@dataclass
class Site:
    directory: Path
    debian: Path
    hosts: dict[str, Container]
    stack: ExitStack
    stored: dict[str, bytes] = field(default_factory=dict)

    @property
    def bucket(self) -> Path:
        return self.directory / "s3" / "coordd-backups"

    def serve_s3(self) -> None:
        """Start the S3 server in the network of h1, which is never destroyed."""
        self.bucket.mkdir(parents=True)
        h1, options = self.hosts["h1"], ["--config=", f"--addr={_ENDPOINT}", f"--auth-key={_KEYS}"]
        server = subprocess.Popen([*h1.network(), S3_SERVER, "serve", "s3", *options, self.bucket.parent])
        self.stack.enter_context(server)
        self.stack.callback(server.kill)
        wait_for(lambda: _ENDPOINT in h1.shell("ss -tln"), "the S3 server")

    def copy_commands(self) -> str:
        commands = snippet("backup.md", "Off-site copies")
        assert all(text in commands for text in (_MANUALS_ENDPOINT, *_KEYS.split(",")))
        return commands.replace(_MANUALS_ENDPOINT, f"http://{_ENDPOINT}")

    def enable_copies(self) -> None:
        alpha = self.hosts["alpha"]
        print(alpha.shell(f"(set -e\n{self.copy_commands()}) < /dev/null"))
        self.stored = {Path(path).name: (alpha.root / path).read_bytes() for path in SECRETS}

    def bring_secrets(self, host: Container, *names: str) -> None:
        """Put the stored secrets, by default all, into the directory `stored` of the host's shell."""
        host.shell("cd; mkdir -m 700 stored")
        for name in names or self.stored:
            (host.root / "root" / "stored" / name).write_bytes(self.stored[name])

    def replace(self, *names: str) -> None:
        """Kill hosts, and start new ones with their names and addresses, and with nothing but the package."""
        for name in names:
            self.hosts[name].close()
        for name in names:
            root = self.stack.enter_context(layer(self.directory / uuid.uuid4().hex, [str(self.debian)]))
            self.hosts[name] = self.hosts[name].replacement(root)
            self.stack.callback(self.hosts[name].close)
        for name in names:
            self.hosts[name].wait()
            apt(self.hosts[name], INSTALL)


@contextmanager
def new_site(directory: Path, debian: Path, numbers: dict[str, int], build: str) -> Iterator[Site]:
    with hosts(directory / "hosts", [str(debian)], numbers) as containers, ExitStack() as stack:
        for host in containers.values():
            apt(host, INSTALL, build)
        yield Site(directory, debian, containers, stack)
