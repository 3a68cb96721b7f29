"""The interpreter for the scripts of features and events. Each line has one of these forms:

    coordctl …, PUT /v1/… BODY, POST /v3/… BODY    a request on the agent's host, which may be refused
    NAME = LINE                                    stores the id or secret of the response as $NAME
    LINE &, NAME = LINE &                          runs in the background; with a name, waits for its first output
    $NAME: LINE, servers: LINE, dc2: LINE          runs with that token, without the agent, or in the other
    datacenter
    operator: LINE                                 runs with the management token, if there is one
    until WORD LINE                                repeats until the output contains the word

Any other line begins with one of `Steps.commands`. DIRECTORY is the datacenter's directory, $own is the name of the
feature, and b64:TEXT is TEXT in base64.
"""

import base64
import contextlib
import datetime
import http.client
import itertools
import json
import re
import shlex
import signal
import threading
import time
import urllib.request
from collections import ChainMap
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from coordd.client import EphemeralKey
from coordd.errors import CoorddError
from tests.e2e.matrix.datacenter import Datacenter, Process
from tests.support import fork_server
from tests.support.launchers import exec_statement, python_command
from tests.support.small_disk import BALLAST, fill
from tests.support.waiting import TIMEOUT_S, wait_for

ID_FIELDS = ("ID", "SecretID", "secret", "token", "key", "addresses")
VARIES = re.compile(r'"(\w*(?i:index|revision)|header|version|TTL|time)": ?("[^"]*"|\d+|{[^}]*}),?\s*')
"""Fields of responses that are not compared."""
CONSUL_VERSION = re.compile(r',"consul-version":"[\d.]+"|\s+\S+ +0 +TXT +"consul-version=[\d.]+"')
"""Node metadata that an upgrade adds, in JSON and in DNS."""
WAITS = re.compile("^(waiting for lock |coordctl: (acquiring|renewing the sessions of) lock).*\n", re.MULTILINE)
"""The lines that `coordctl lock` prints if a reply is slow, or a request is retried."""
LOCAL_ONLY = re.compile("POST /v3/|coordctl (maint|resolve)")
"""Requests that can't be forwarded to another datacenter."""


SETTLE_S = TIMEOUT_S / 2
"""How long an expected outcome may take. Each accepted difference uses up all of this time."""


class RefusedError(Exception):
    """A request has failed. The message is the error that the user sees."""


class CrashError(Exception):
    """A program has failed with a traceback, which is never a refusal."""


def check_no_crash(program: str, output: str) -> None:
    if "Traceback (most recent call last)" in output:
        raise CrashError(f"{program} crashed: {output[-600:]}")


@dataclass
class Scene:
    """The state that the scripts of an event and of its features share."""

    dc1: Datacenter
    stack: contextlib.ExitStack
    dc2: Datacenter | None = None
    source: str = ""
    """The PYTHONPATH of the version of `coordctl` to run, or "" for this one."""
    observes_in_dc2: bool = False
    enters_in_dc2: bool = False
    """Whether the requests for dc1 go to the agent of dc2, which forwards them."""
    outputs: list[Path] = field(default_factory=list)
    """The output files of the programs in the background."""

    def check_programs(self) -> None:
        """Raise CrashError if a server or an agent has exited by itself, or a background program has crashed."""
        for datacenter in filter(None, (self.dc1, self.dc2)):
            for process in (*datacenter.servers.values(), datacenter.agent):
                if process.should_run and not process.running:
                    raise CrashError(f"{process.name} has exited: {process.log[-600:]}")
        for output in self.outputs:
            check_no_crash(output.stem, output.read_text())


class Steps:
    def __init__(self, scene: Scene, datacenter: Datacenter, variables: MutableMapping[str, str]) -> None:
        self.scene, self.datacenter, self.variables = scene, datacenter, variables
        self.name = variables["own"]
        self.key = f"test/{self.name}/a"
        self.number, self.first, self.watcher_output = 0, 0, self._output("watch")
        self.commands: dict[str, Callable[..., Any]] = {
            "wait": lambda seconds: time.sleep(float(seconds)),
            "until": lambda word, line: wait_for(lambda: word in self.observe(line), f"{word} in: {line}"),
            "now": lambda name: variables.update({name: datetime.datetime.now(datetime.UTC).isoformat()}),
            "write": lambda name, text: (datacenter.directory / name).write_text(text.replace(";", "\n")),
            "file": lambda name: (datacenter.directory / name).read_text(),
            "export": lambda name: (datacenter.directory / name).write_text(self.run("coordctl kv export test/")),
            "process": self._keep_key,
            "stop": lambda name: self._process(name).close(),
            "can-stop": self._wait_until_stoppable,
            "kill": lambda name: self._process(name).close(signal.SIGKILL),
            "start": lambda name: self._process(name).start(),
            "upgrade": lambda name: self._process(name).upgrade(),
            "bootstrap": datacenter.bootstrap_again,
            "bootstrap-with-clock": datacenter.bootstrap_with_clock_offset,
            "move": datacenter.move,
            "readdress": datacenter.readdress,
            "lose": datacenter.lose,
            "fill": lambda name: fill(datacenter.directory / name),
            "free": lambda name: (datacenter.directory / name / BALLAST).unlink(),
            "rotate": self._rotate,
            "prefer": self._prefer,
            "snapshot": self._snapshot,
            "upload": lambda name: self._open(
                f"{datacenter.http}/v1/snapshot", "PUT", (datacenter.directory / name).read_bytes()
            ),
            "as": lambda token: setattr(datacenter, "token", variables[token]),
            "dc2": self._join,
            "lead": self._lead,
            "change": self._change_and_wait,
            "follow": self._follow,
            "followed": self._followed,
            "arrives": self._arrives,
            "etcd-watch": self._etcd_watch,
            "elsewhere": lambda: setattr(scene, "observes_in_dc2", True),
            "from-dc2": lambda: setattr(scene, "enters_in_dc2", True),
        }

    def for_feature(self, name: str) -> Steps:
        """Return an interpreter with its own programs and variables, which also sees these variables."""
        return Steps(self.scene, self.datacenter, ChainMap({"own": name}, self.variables))

    @cached_property
    def other(self) -> Steps:
        assert self.scene.dc2 is not None
        return Steps(self.scene, self.scene.dc2, self.variables)

    @property
    def where(self) -> Steps:
        """The interpreter for the datacenter in which the user observes."""
        return self.other if self.scene.observes_in_dc2 else self

    def run(self, lines: str) -> str:
        """Run a script, and return its output. Raises: RefusedError if a line fails, CrashError."""
        outputs = []
        for line in filter(None, map(str.strip, lines.splitlines())):
            try:
                outputs.append(self._line(line))
            except Exception as error:
                error.add_note(f"({self.name}: {line})")
                raise
        return " | ".join(filter(None, outputs))

    def observe(self, lines: str) -> str:
        """Run a script, and return its output including any errors, without the fields that vary."""
        seen = []
        for line in lines.splitlines():
            try:
                seen.append(CONSUL_VERSION.sub("", VARIES.sub("", self.run(line))))
            except (RefusedError, CoorddError, OSError) as error:
                seen.append(f"refused: {error}")
        return " | ".join(filter(None, seen))

    def type_literally(self, command: str) -> str:
        """Run a command without substitutions, which could alter a key in it. Raises: RefusedError."""
        return self._request(command, self.datacenter.token, direct=True)

    def _line(self, line: str) -> str:
        line = re.sub(r"\$([a-z]+)", lambda name: self.variables.get(name[1], name[0]), line)
        line = re.sub(r"b64:([^\"]*)", lambda text: base64.b64encode(text[1].encode()).decode(), line)
        line = line.replace("DIRECTORY", str(self.datacenter.directory)).replace("HTTP", self.datacenter.http)
        if program := re.fullmatch(r"(?:([a-z]+) = )?(coordctl .*) &", line):
            return self._start_background(program[1] or "", program[2])
        if assignment := re.fullmatch(r"([a-z]+) = (.*)", line):
            document = json.loads(self._line(assignment[2].replace("coordctl ", "coordctl -o json ")))
            document = document[0] if isinstance(document, list) else document
            value = next(document[field] for field in ID_FIELDS if field in document)
            self.variables[assignment[1]] = value[0] if isinstance(value, list) else value
            return ""
        word, _, rest = line.partition(" ")
        if word in self.commands:
            output = self.commands[word](*filter(None, rest.split(" ", 1)))
            return output if isinstance(output, str) else ""
        if word == "dc2:":
            return self.other.run(rest)
        if word == "operator:":
            return self._request(rest, self.variables.get("root", self.datacenter.token))
        if word == "servers:":
            return self._request(rest, self.datacenter.token, direct=True)
        return self._request(rest, word[:-1]) if word.endswith(":") else self._request(line, self.datacenter.token)

    def _request(self, line: str, token: str, direct: bool = False) -> str:
        is_forwarded = self.scene.enters_in_dc2 and not (direct or LOCAL_ONLY.match(line))
        entry_point = self.other.datacenter if is_forwarded else self.datacenter
        if line.startswith("coordctl "):
            environment = entry_point.environment(token, direct)
            if entry_point is not self.datacenter:
                environment["COORD_DATACENTER"] = self.datacenter.name
            words, first = shlex.split(line)[1:], ""
            if source := self.scene.source:
                environment["PYTHONPATH"], first = source, exec_statement(python_command("coordctl", words))
            done = fork_server.run("coordctl", words, environment, timeout=4 * TIMEOUT_S, first=first)
            check_no_crash(line, done.stderr)
            if done.returncode:
                raise RefusedError(WAITS.sub("", done.stderr).strip() or f"exit code {done.returncode}, without a word")
            return str(done.stdout).strip()
        method, path, body = f"{line}  ".split(" ", 2)
        etcd = path.startswith("/v3/")
        if entry_point is not self.datacenter:
            path += f"{'&' if '?' in path else '?'}dc={self.datacenter.name}"
        headers = {"Authorization" if etcd else "X-Consul-Token": token} if token else {}
        connection = http.client.HTTPConnection("127.0.0.1", entry_point.first_port + 21 + etcd, timeout=15)
        connection.request(method, path, body.strip().encode() or None, headers)
        response = connection.getresponse()
        text = response.read().decode()
        connection.close()
        if response.status >= 300:
            raise RefusedError(f"{response.status} {text[:300]}")
        return text

    def _output(self, program: str) -> Path:
        return self.datacenter.directory / f"{self.name}-{program}.out"

    def _start_background(self, name: str, line: str) -> str:
        output = self._output(name or line.split()[1])
        with output.open("ab") as file:
            words, environment = shlex.split(line)[1:], self.datacenter.environment(self.datacenter.token)
            program = fork_server.start("coordctl", words, environment, stdout=file.fileno(), stderr=file.fileno())
        self.scene.stack.callback(program.kill)
        self.scene.outputs.append(output)
        if name:
            self.commands |= {
                f"kill-{name}": program.kill,
                f"{name}?": lambda: f"ended: {output.read_text()[-300:]}" if program.poll() is not None else "runs",
            }
            wait_for(lambda: output.stat().st_size, f"the first output of: {line}")
        return ""

    def _keep_key(self, name: str, key: str) -> None:
        """Create an ephemeral key, and commands that end its holder."""
        client = self.scene.stack.enter_context(self.datacenter.client())
        kept = EphemeralKey(client, key, name, ttl=3)
        kept.__enter__()
        self.commands |= {f"kill-{name}": client.close, f"end-{name}": lambda: kept.__exit__(None, None, None)}

    def _process(self, name: str) -> Process:
        return self.datacenter.agent if name == "agent" else self.datacenter.servers[name]

    def _wait_until_stoppable(self, name: str) -> None:
        self.run(f"servers: coordctl operator raft can-stop {name} --wait {TIMEOUT_S:.0f}s")

    def _lead(self, name: str) -> None:
        """Make the server the leader, unless it is already."""

        def leads() -> bool:
            with contextlib.suppress(RefusedError):
                self.run(f"coordctl operator raft transfer-leader {name}")
            return self._peer(name).get("role") == "leader"

        wait_for(leads, f"{name} to be the leader")

    def _peer(self, name: str) -> dict[str, Any]:
        """Return the leader's row for a server, which is empty during an election."""
        with contextlib.suppress(RefusedError):
            peers = json.loads(self.run("coordctl -o json operator raft list-peers"))
            return next((peer for peer in peers if peer["name"] == name), {})
        return {}

    def _rotate(self, name: str) -> None:
        """docs/cluster.md, "Change a server's key pair"."""
        pair = self.datacenter.directory / f"{name}.new"
        public = self.run(f"coordctl keygen generate --out {pair}").split()[-1]
        command = f"coordctl operator raft change-key {name} --public-key {shlex.quote(public)}"
        self._request(command, self.datacenter.token)  # a substitution could alter the key
        pair.rename(self.datacenter.directory / name / "server.key")
        self.run(f"can-stop {name} \n stop {name} \n start {name}")
        wait_for(lambda: self._peer(name).get("public_key") == public, f"the new key of {name}")

    def _prefer(self, name: str) -> None:
        config = self.datacenter.servers[name].config
        config.write_text(config.read_text().replace("[raft]", "[raft]\npriority = 200"))

    def _snapshot(self, api: str) -> None:
        """Save all.snap through Consul's or etcd's API."""
        if api == "consul":
            content = self._open(f"{self.datacenter.http}/v1/snapshot", "GET")
        else:
            lines = self._open(f"{self.datacenter.etcd}/v3/maintenance/snapshot", "POST", b"{}").splitlines()
            content = b"".join(base64.b64decode(json.loads(line)["result"]["blob"]) for line in lines)
        (self.datacenter.directory / "all.snap").write_bytes(content)

    def _open(self, url: str, method: str, body: bytes | None = None) -> bytes:
        headers = {"Authorization" if "/v3/" in url else "X-Consul-Token": self.datacenter.token}
        with urllib.request.urlopen(
            urllib.request.Request(url, body, headers, method=method), timeout=TIMEOUT_S
        ) as reply:
            return bytes(reply.read())

    def _join(self) -> None:
        other = Datacenter(self.datacenter.directory / "dc2", "dc2", source=self.scene.source)
        self.scene.dc2 = self.scene.stack.enter_context(other)

    def _change(self) -> list[int]:
        self.number += 1
        self.run(f"servers: coordctl kv put {self.key} n{self.number}n")
        return self._reported()

    def _change_and_wait(self) -> None:
        """Change the key, and give the watcher time to see it before the next step can undo it."""
        self._change()
        with contextlib.suppress(AssertionError):
            wait_for(lambda: self.number in self._reported(), "the change", timeout_s=5)

    def _follow(self, file: str) -> None:
        """Change the feature's key until the watcher that writes to this file reports a change."""
        self.watcher_output = self.datacenter.directory / file
        wait_for(self._change, "the watcher's first event")
        self.first = self._reported()[0]

    def _reported(self) -> list[int]:
        return (
            [int(digits) for digits in re.findall(r"n(\d+)n", self.watcher_output.read_text())]
            if self.watcher_output.exists()
            else []
        )

    def _followed(self) -> str:
        self._change_and_wait()
        reported = self._reported()
        lost = {*range(self.first, self.number + 1)} - {*reported}
        if self.watcher_output.name == "made":  # a template shows only the latest value
            lost &= {self.number}
        twice = [number for number, after in itertools.pairwise(reported) if number == after]
        return (
            f"lost {sorted(lost)}, twice {twice}: {self.watcher_output.read_text()[-200:]}"
            if lost or twice
            else "each once"
        )

    def _arrives(self) -> str:
        """Write here, and report whether the value reaches the other datacenter."""
        self.number += 1
        self.run(f"servers: coordctl kv put {self.key} n{self.number}")
        with contextlib.suppress(AssertionError):
            wait_for(
                lambda: self.other.observe(f"coordctl kv get {self.key}") == f"n{self.number}",
                "the mirror",
                timeout_s=SETTLE_S,
            )
            return "arrives"
        return self.other.observe(f"coordctl kv get {self.key} \n coordctl kv mirrors")

    def _etcd_watch(self) -> None:
        """Watch in a thread, and resume after the last revision when the connection ends, as etcd's clients do."""
        ending, after, key = threading.Event(), 0, base64.b64encode(self.key.encode()).decode()

        def read() -> None:
            nonlocal after
            while not ending.wait(0.2):
                start = {"start_revision": after + 1} if after else {}
                body = json.dumps({"create_request": {"key": key} | start}).encode()
                token = {"Authorization": self.datacenter.token} if self.datacenter.token else {}
                request = urllib.request.Request(f"{self.datacenter.etcd}/v3/watch", body, token)
                with (
                    contextlib.suppress(OSError, ValueError),
                    self._output("etcd").open("a", 1) as output,
                ):
                    for line in urllib.request.urlopen(request, timeout=300):
                        result = json.loads(line).get("result", {})
                        output.write(f"{result}\n" if result.get("canceled") else "")
                        for event in result.get("events", ()):
                            after = int(event["kv"]["mod_revision"])
                            output.write(base64.b64decode(event["kv"].get("value", "")).decode() + "\n")

        self.scene.stack.callback(ending.set)
        threading.Thread(target=read, daemon=True).start()
