"""One run of a setup command: its changes, its waits and its result."""

import signal
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any

from coordd.errors import CoorddError, NoLeaderError, TimedOutError
from coordd_cli.core import layout
from coordd_cli.core.call import Call
from coordd_cli.core.layout import AGENT, Daemon, Facts, File
from coordd_cli.setup import host
from coordd_cli.setup.plan import SetupPlan

FOR_PEOPLE_S, FOR_DAEMONS_S = 1800.0, 60.0
"""How long a command waits for a step on another host, and for a daemon."""
_POLL_S = 0.5


class NotYetError(NoLeaderError):
    """A step on this or another host has yet to happen, so `Run.wait` tries again."""


class Run:
    """One run of a setup command, which collects its result."""

    def __init__(
        self, call: Call, *, dry_run: bool = False, accepted_losses: Collection[str] = (), skips_scripts: bool = False
    ) -> None:
        """`accepted_losses` and `skips_scripts` are for the preparation of a migration."""
        self.call, self.dry_run, self.say = call, dry_run, call.render.note
        self.accepted_losses, self.skips_scripts = accepted_losses, skips_scripts
        self.result: dict[str, Any] = {"changed": False, "finished": False, "files": []}

    def __enter__(self) -> Run:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None and self.call.render.json:
            self.call.render.record(self.result)

    def prepare(self, daemon: Daemon, host_plan: SetupPlan, later: Iterable[File] = ()) -> bool:
        """Check the host, write the files and start the daemon. Return whether the setup can continue."""
        return self.write(daemon, host_plan, later) and self.start(daemon)

    def write(self, daemon: Daemon, host_plan: SetupPlan, later: Iterable[File] = ()) -> bool:
        """Check the host and write the files. Return False in a dry run."""
        host.check(daemon, host_plan)
        self.warn(host_plan.warning)
        if self.dry_run:
            self._show([*host_plan.files, *later])
            if host.has_systemd() and not host.is_enabled(daemon.name):
                self.changed(f"{daemon.name} would be started.")
            return False
        for file in host_plan.files:
            self.create(file)
        if daemon is AGENT:
            host.make_directory(layout.SERVICES, 0o750, group=layout.USER)
        return True

    def start(self, daemon: Daemon) -> bool:
        """Start the daemon, or say how to. Return whether it runs."""
        if host.has_systemd():
            self.enable(daemon.name)
        elif not host.busy_ports(daemon.ports):
            self.result["start_command"] = line = host.start_command(daemon)
            self.say(f"This host has no systemd. Start {daemon.name} under a supervisor, and repeat this setup:", line)
            return False
        return True

    def _show(self, files: Sequence[File]) -> None:
        self.result["changed"] |= bool(files)
        for file in files:
            text = "(a secret)\n" if file.is_secret else file.text
            self.result["files"].append(
                {"path": file.path, "mode": f"{file.mode:o}", "owner": file.owner, "text": text}
            )
            if not self.call.render.json:
                print(f"==> {file.path} ({file.owner}, mode {file.mode:o})\n{text}")
        self.say(f"Dry run: {len(files)} files would be written, and nothing was changed.")

    def create(self, file: File) -> None:
        if host.create(file):
            self.wrote(file)

    def wrote(self, file: File) -> None:
        self.result["files"].append({"path": file.path, "mode": f"{file.mode:o}", "owner": file.owner})
        self.changed(f"wrote {file.path}")

    def update(self, file: File) -> None:
        """Write a file in which a setup records its progress. Operators don't edit these."""
        if host.overwrite(file):
            self.changed(f"wrote {file.path}")

    def adopt(self, facts: Facts) -> None:
        """Give the secrets that an operator has put back their owners and modes."""
        owners = {layout.SECRET: layout.USER, facts.root_token: "root"}
        for path, owner in owners.items():
            if path in facts.files and host.adopt(path, owner):
                self.changed(f"made {path} private to {owner}")

    def enable(self, unit: str) -> None:
        if not host.is_enabled(unit):
            host.enable(unit)
            self.changed(f"started {unit}")

    def changed(self, what: str) -> None:
        self.result["changed"] = True
        self.say(what)

    def output(self, key: str, line: str) -> None:
        self.result[key] = line
        if not self.call.render.json:
            print(line, flush=True)

    def wait[T](self, seconds: float, attempt: Callable[[], T]) -> T:
        """Repeat `attempt` while it raises an error that may pass, and show each new one. Raises: TimedOutError."""
        deadline, shown = time.monotonic() + seconds, ""
        while True:
            try:
                return attempt()
            except CoorddError as error:
                if not error.retryable:
                    raise
                if time.monotonic() >= deadline:
                    raise TimedOutError(f"{error}; repeat this command to continue") from error
                if str(error) != shown:
                    self.say(f"waiting: {(shown := str(error))}")
            time.sleep(_POLL_S)

    def survive_hangup(self) -> None:
        """Continue to the end even if the terminal or the SSH connection is lost."""

        def say(sentence: str, advice: str = "") -> None:
            with suppress(OSError):
                self.call.render.note(sentence, advice)

        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        self.say = say

    def warn(self, problem: str) -> None:
        self.say(problem and f"warning: {problem}")
