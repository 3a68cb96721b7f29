"""`coordctl template` with a proxy's configuration, and the checks of its file and its command.

A file has two sections, each with its own reader. All keys must be from one state, and so must the
backends, but the two sections may be from different states.
"""

import math
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tests.correctness.sim.agents.applications.processes import Process
from tests.correctness.sim.agents.applications.subscribers import WARN_S, ProcessReader
from tests.correctness.sim.agents.applications.workload import BACKENDS, PROXY, PROXY_KEYS
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.operator.coordctl import command_tree
from tests.correctness.sim.agents.views import ViewOracle
from tests.correctness.sim.randomness import SeededRandom

_COMMAND = "reload-proxy"
_COMMAND_S = (0.001, 0.02, 0.2)
COMMAND_TIMEOUT_S = 3
_LATE_S = 0.5
"""How late a command may start after its file has changed, or be stopped after its timeout."""


class Syntax(NamedTuple):
    name: str
    options: tuple[str, ...]
    text: str


JINJA = Syntax(
    "Jinja2 template",
    (),
    """\
key lb/user {{ key("lb/user") }}
key lb/password {{ key("lb/password") }}
{% for pair in keys("lb/allow") %}
key {{ pair.key }} {{ pair.value }}
{% endfor %}
{% for instance in service("web") %}
backend {{ instance.node }} {{ instance.port }}
{% endfor %}
""",
)
GO = Syntax(
    "Go template",
    ("--consul",),
    """\
key lb/user {{ key "lb/user" }}
key lb/password {{ key "lb/password" }}
{{ range ls "lb/allow" }}key lb/allow/{{ .Key }} {{ .Value }}
{{ end }}{{ range service "web" }}backend {{ .Node }} {{ .Port }}
{{ end }}""",
)


class Template:
    """One `coordctl template` process. Its command reads the file, as a proxy does at a reload."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        host: SimulatedHost,
        syntax: Syntax,
        oracle: ViewOracle,
        rng: SeededRandom,
        fail: Callable[[object, str], None],
    ) -> None:
        self.process = Process(cluster, host, syntax.name)
        self.process.on_command = self._on_command
        self.has_timeout = rng.happens(0.4)
        self.hangs_next = False
        """Whether the next command never exits by itself."""
        self.hangs = 0
        self.sections = [
            _Section(cluster, self.process, oracle.view(subject, PROXY), rng, fail)
            for subject in (PROXY_KEYS, BACKENDS)
        ]
        for section, word in zip(self.sections, ("key", "backend"), strict=True):
            section.kind, section.word = syntax.name, word
        self.backends = self.sections[1]
        self._rng = rng
        self._fail = fail
        directory = cluster.directory / f"{host.name}-{syntax.name.split()[0]}"
        directory.mkdir()
        source, token_file, self._file = directory / "in", directory / "token", directory / "out"
        source.write_text(syntax.text)
        token_file.touch(mode=0o600)
        token_file.write_text(PROXY)
        self.process.environ = {"COORD_HTTP": self.process.url, "COORD_TOKEN_FILE": str(token_file)}
        timeout = ("--command-timeout", f"{COMMAND_TIMEOUT_S}s") if self.has_timeout else ()
        self._arguments = ["template", *syntax.options, *timeout, f"{source}:{self._file}", "--", _COMMAND]
        self.content = self._loaded = ""
        """The file as last seen, and as the last command has read it."""
        self._loaded_at = math.inf
        """The last time at which the file was loaded, or a running command kept the next one from starting."""

    def __str__(self) -> str:
        return f"{self.process.name} at {self.process.host.name}"

    async def run(self) -> None:
        for section in self.sections:
            section.started_at = time.monotonic()
        self._loaded_at = time.monotonic()
        await self.process.run_threads(lambda: command_tree().main(self._arguments, "coordctl", standalone_mode=False))
        self._fail(self, f"has exited: {self.process.output[-1].text if self.process.output else 'no message'}")

    def end_hang(self) -> None:
        self.hangs_next = False
        if self.process.command is not None:
            self.process.command.exit(0)

    def check(self) -> None:
        """Read the file, and check the command."""
        self._read_file()
        now, command = time.monotonic(), self.process.command
        if self.content == self._loaded or (command is not None and command.returncode != 0):
            self._loaded_at = now
        elif now - self._loaded_at > _LATE_S:
            self._fail(self, "has changed its file without running the command")
        running_s = now - command.started_at if command is not None and command.returncode is None else 0.0
        if self.has_timeout and running_s > COMMAND_TIMEOUT_S + _LATE_S:
            self._fail(self, f"has not stopped its command after {running_s:.1f} s")
        has_warned = any(line.at > now - running_s and _COMMAND in line.text for line in self.process.output)
        if running_s > WARN_S and not has_warned:
            self._fail(self, f"has not warned about a command that has run for {running_s:.1f} s")
        if running_s > _LATE_S:
            for section in self.sections:
                section.held_up_until = now

    def _on_command(self, arguments: Sequence[str]) -> float:
        assert list(arguments) == [_COMMAND]
        self._read_file()
        self._loaded = self.content
        if self.hangs_next:
            self.hangs_next, self.hangs = False, self.hangs + 1
            return math.inf
        return self._rng.choice(_COMMAND_S)

    def _read_file(self) -> None:
        content = self._file.read_text() if self._file.exists() else ""
        if content != self.content:
            self.content = content
            for section in self.sections:
                section.observe_file(content)


class _Section(ProcessReader):
    """The lines of a template's file that begin with `word`."""

    word: str
    delay_s = max(_COMMAND_S)
    held_up_until = 0.0
    """The last time at which a command hung. `Template.check` requires the warning for that."""
    lost_name = ""
    """The name of a row that the token may no longer read. The file keeps it beside newer rows."""

    @property
    def true_age_s(self) -> float:
        return min(super().true_age_s, time.monotonic() - self.held_up_until)

    def excuse(self, seconds: float) -> None:
        """Count the section as current for this long."""
        self._excused_until = time.monotonic() + seconds

    def observe_file(self, content: str) -> None:
        rows = self._rows(content)
        self._observe(self.readable_rows(content) if self.view.current_until(rows) is None else rows)

    def readable_rows(self, content: str) -> frozenset[tuple[str, ...]]:
        return frozenset(row for row in self._rows(content) if row[0] != self.lost_name)

    def _rows(self, content: str) -> frozenset[tuple[str, ...]]:
        lines = (line.split() for line in content.splitlines())
        return frozenset(tuple(words[1:]) for words in lines if words[:1] == [self.word])

    async def _read(self) -> None:
        raise NotImplementedError("`Template.run` runs the process")
