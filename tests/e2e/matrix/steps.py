"""What people type, and what happens around them, as lines of text. Things and events are made of them.

    coordctl …, PUT /v1/… BODY, POST /v3/… BODY    typed on the agent's host; may be refused
    NAME = LINE                                    notes the id or secret in its answer, for which $NAME stands later
    LINE &, NAME = LINE &                          a program that goes on; the latter has begun once it says something
    $NAME: LINE, servers: LINE, dc2: LINE          with that token; past the agent; at the other datacenter
    until WORD LINE                                again and again, until its answer has the word

Other lines begin with one of `Steps.words`. FOLDER is a folder of the site, b64:TEXT what etcd's API wants.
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
from collections.abc import Callable
from typing import Any

from coordd.client import EphemeralKey
from coordd.errors import CoorddError
from tests.e2e.cluster import wait_for
from tests.e2e.matrix.sites import PATIENCE, Process, Site, from_source
from tests.support import fork_server
from tests.support.small_disk import BALLAST, fill

NOTED = ("ID", "SecretID", "secret", "token", "key", "addresses")
VARIES = re.compile(r'"(\w*(?i:index|revision)|header|version|TTL|time)": ?("[^"]*"|\d+|{[^}]*}),?\s*')
"""Fields of answers that users don't compare."""
WAITS = re.compile("^waiting for lock .*\n", re.MULTILINE)
"""What `coordctl lock` says if the answer takes some seconds."""
OF_THIS_HOST = re.compile("POST /v3/|coordctl (maint|resolve)")
"""What can't be asked of another datacenter in the same words."""


class RefusedError(Exception):
    """What a user typed has failed. The text is what he was told."""


class Steps:
    def __init__(self, site: Site, ends: contextlib.ExitStack, known: dict[str, str], source: str = "") -> None:
        self.source = source
        """The PYTHONPATH of the version of `coordctl` that is typed, or "" for this one."""
        self.site, self.ends, self.known = site, ends, known
        self.number, self.first, self.told_in = 0, 0, site.directory / "output"
        self.other, self.where = self, self
        """The other datacenter, once there is one; where the user looks after the event."""
        self.door = site
        """The site whose agent the user asks. At another one he names this datacenter."""
        self.words: dict[str, Callable[..., Any]] = {
            "wait": lambda seconds: time.sleep(float(seconds)),
            "until": lambda word, line: wait_for(lambda: word in self.look(line), f"{word} in: {line}"),
            "now": lambda name: known.update({name: datetime.datetime.now(datetime.UTC).isoformat()}),
            "write": lambda name, text: (site.directory / name).write_text(text.replace(";", "\n")),
            "file": lambda name: (site.directory / name).read_text(),
            "export": lambda name: (site.directory / name).write_text(self.run("coordctl kv export seam/")),
            "process": self._keep_key,
            "end": lambda name: self._process(name).close(),
            "kill": lambda name: self._process(name).close(signal.SIGKILL),
            "start": lambda name: self._process(name).start(),
            "upgrade": lambda name: self._process(name).upgrade(),
            "anew": site.found_anew,
            "anew-with-clock": site.found_with_clock,
            "move": site.move,
            "readdress": site.readdress,
            "lose": site.lose,
            "fill": lambda name: fill(site.directory / name),
            "free": lambda name: (site.directory / name / BALLAST).unlink(),
            "rotate": self._rotate,
            "prefer": self._prefer,
            "snapshot": self._snapshot,
            "upload": lambda name: self._open(f"{site.http}/v1/snapshot", "PUT", (site.directory / name).read_bytes()),
            "as": lambda token: setattr(site, "token", known[token]),
            "dc2": self._join,
            "change": self._told_change,
            "follow": self._follow,
            "followed": self._followed,
            "arrives": self._arrives,
            "etcd-watch": self._etcd_watch,
            "elsewhere": lambda: setattr(self, "where", self.other),
            "from-dc2": lambda: setattr(self, "door", self.other.site),
        }

    def run(self, lines: str) -> str:
        """Raises: RefusedError."""
        return " | ".join(filter(None, [self._line(line.strip()) for line in lines.splitlines()]))

    def look(self, lines: str) -> str:
        """The same for a user who goes on when something is refused."""
        seen = []
        for line in lines.splitlines():
            try:
                seen.append(VARIES.sub("", self.run(line)))
            except (RefusedError, CoorddError, OSError) as error:
                seen.append(f"refused: {error}")
        return " | ".join(filter(None, seen))

    def type_literally(self, command: str) -> str:
        """Run a command without substitutions, which could alter a key in it. Raises: RefusedError."""
        return self._typed(command, self.site.token, straight=True)

    def _line(self, line: str) -> str:
        line = re.sub(r"\$([a-z]+)", lambda name: self.known.get(name[1], name[0]), line)
        line = re.sub(r"b64:([^\"]*)", lambda text: base64.b64encode(text[1].encode()).decode(), line)
        line = line.replace("FOLDER", str(self.site.directory)).replace("HTTP", self.site.http)
        if program := re.fullmatch(r"(?:([a-z]+) = )?(coordctl .*) &", line):
            return self._begin(program[1] or "", program[2])
        if noted := re.fullmatch(r"([a-z]+) = (.*)", line):
            found = json.loads(self._line(noted[2].replace("coordctl ", "coordctl -o json ")))
            found = found[0] if isinstance(found, list) else found
            value = next(found[one] for one in NOTED if one in found)
            self.known[noted[1]] = value[0] if isinstance(value, list) else value
            return ""
        word, _, rest = line.partition(" ")
        if word in self.words:
            answer = self.words[word](*filter(None, rest.split(" ", 1)))
            return answer if isinstance(answer, str) else ""
        if word == "dc2:":
            return self.other.run(rest)
        if word == "servers:":
            return self._typed(rest, self.site.token, straight=True)
        return self._typed(rest, word[:-1]) if word.endswith(":") else self._typed(line, self.site.token)

    def _typed(self, line: str, token: str, straight: bool = False) -> str:
        door = self.site if straight or OF_THIS_HOST.match(line) else self.door
        if line.startswith("coordctl "):
            environment = door.environment(token, straight)
            if door is not self.site:
                environment["COORD_DATACENTER"] = self.site.name
            words, first = shlex.split(line)[1:], ""
            if self.source:
                environment["PYTHONPATH"], first = self.source, from_source("coordctl", words)
            done = fork_server.run("coordctl", words, environment, timeout=4 * PATIENCE, first=first)
            if done.returncode:
                raise RefusedError(WAITS.sub("", done.stderr).strip() or f"exit code {done.returncode}, without a word")
            return str(done.stdout).strip()
        method, path, body = f"{line}  ".split(" ", 2)
        etcd = path.startswith("/v3/")
        if door is not self.site:
            path += f"{'&' if '?' in path else '?'}dc={self.site.name}"
        headers = {"Authorization" if etcd else "X-Consul-Token": token} if token else {}
        connection = http.client.HTTPConnection("127.0.0.1", door.first_port + 21 + etcd, timeout=15)
        connection.request(method, path, body.strip().encode() or None, headers)
        answer = connection.getresponse()
        text = answer.read().decode()
        connection.close()
        if answer.status >= 300:
            raise RefusedError(f"{answer.status} {text[:300]}")
        return text

    def _begin(self, name: str, line: str) -> str:
        output = self.site.directory / (name or "output")
        with output.open("ab") as file:
            words, environment = shlex.split(line)[1:], self.site.environment(self.site.token)
            program = fork_server.start("coordctl", words, environment, stdout=file.fileno(), stderr=file.fileno())
        self.ends.callback(program.kill)
        if name:
            self.words |= {
                f"kill-{name}": program.kill,
                f"{name}?": lambda: f"ended: {output.read_text()[-300:]}" if program.poll() is not None else "runs",
            }
            wait_for(lambda: output.stat().st_size, f"a word of: {line}")
        return ""

    def _keep_key(self, name: str, key: str) -> None:
        """A program with a key that lives as long as it does."""
        client = self.ends.enter_context(self.site.client())
        kept = EphemeralKey(client, key, name, ttl=3)
        kept.__enter__()
        self.words |= {f"kill-{name}": client.close, f"end-{name}": lambda: kept.__exit__(None, None, None)}

    def _process(self, name: str) -> Process:
        return self.site.agent if name == "agent" else self.site.servers[name]

    def _rotate(self, name: str) -> None:
        """docs/cluster.md, "Change a server's key pair"."""
        pair = self.site.directory / f"{name}.new"
        public = shlex.quote(self.run(f"coordctl keys generate --out {pair}").split()[-1])
        self.run(f"coordctl operator raft change-key {name} --public-key {public}")
        pair.rename(self.site.directory / name / "server.key")
        self.run(f"end {name} \n start {name}")

    def _prefer(self, name: str) -> None:
        config = self.site.servers[name].config
        config.write_text(config.read_text().replace("[raft]", "[raft]\npriority = 200"))

    def _snapshot(self, api: str) -> None:
        """Save all.snap through Consul's or etcd's API."""
        if api == "consul":
            content = self._open(f"{self.site.http}/v1/snapshot", "GET")
        else:
            lines = self._open(f"{self.site.etcd}/v3/maintenance/snapshot", "POST", b"{}").splitlines()
            content = b"".join(base64.b64decode(json.loads(line)["result"]["blob"]) for line in lines)
        (self.site.directory / "all.snap").write_bytes(content)

    def _open(self, url: str, method: str, body: bytes | None = None) -> bytes:
        headers = {"Authorization" if "/v3/" in url else "X-Consul-Token": self.site.token}
        with urllib.request.urlopen(
            urllib.request.Request(url, body, headers, method=method), timeout=PATIENCE
        ) as reply:
            return bytes(reply.read())

    def _join(self) -> None:
        other = self.ends.enter_context(Site(self.site.directory / "dc2", "dc2", source=self.source))
        self.other = Steps(other, self.ends, self.known, self.source)

    def _change(self) -> list[int]:
        self.number += 1
        self.run(f"servers: coordctl kv put seam/a n{self.number}n")
        return self._told()

    def _told_change(self) -> None:
        """What comes next may undo the change: who follows sees it before, unless the way is cut."""
        self._change()
        with contextlib.suppress(AssertionError):
            wait_for(lambda: self.number in self._told(), "the change", 5)

    def _follow(self, file: str) -> None:
        """A program begins to write into this file what it is told of seam/a, which gets one number after the other."""
        self.told_in = self.site.directory / file
        wait_for(self._change, "the first change to be told")
        self.first = self._told()[0]

    def _told(self) -> list[int]:
        return [int(one) for one in re.findall(r"n(\d+)n", self.told_in.read_text())] if self.told_in.exists() else []

    def _followed(self) -> str:
        self._told_change()
        told = self._told()
        lost = {*range(self.first, self.number + 1)} - {*told}
        if self.told_in.name == "made":  # a template shows the present alone
            lost &= {self.number}
        twice = [one for one, after in itertools.pairwise(told) if one == after]
        return (
            f"lost {sorted(lost)}, twice {twice}: {self.told_in.read_text()[-200:]}" if lost or twice else "each once"
        )

    def _arrives(self) -> str:
        """What is written here can soon be read in the other datacenter."""
        self.number += 1
        self.run(f"servers: coordctl kv put seam/a n{self.number}")
        with contextlib.suppress(AssertionError):
            wait_for(lambda: self.other.look("coordctl kv get seam/a") == f"n{self.number}", "the copy", PATIENCE)
            return "arrives"
        return self.other.look("coordctl kv get seam/a \n coordctl kv copies")

    def _etcd_watch(self) -> None:
        """As etcd's clients do, it goes on behind the last revision that it has seen when a connection ends."""
        ending, after = threading.Event(), 0

        def read() -> None:
            nonlocal after
            while not ending.wait(0.2):
                start = {"start_revision": after + 1} if after else {}
                body = json.dumps({"create_request": {"key": "c2VhbS9h"} | start}).encode()  # seam/a
                token = {"Authorization": self.site.token} if self.site.token else {}
                request = urllib.request.Request(f"{self.site.etcd}/v3/watch", body, token)
                with contextlib.suppress(OSError, ValueError), (self.site.directory / "etcd").open("a", 1) as output:
                    for line in urllib.request.urlopen(request, timeout=300):
                        result = json.loads(line).get("result", {})
                        output.write(f"{result}\n" if result.get("canceled") else "")
                        for event in result.get("events", ()):
                            after = int(event["kv"]["mod_revision"])
                            output.write(base64.b64decode(event["kv"].get("value", "")).decode() + "\n")

        self.ends.callback(ending.set)
        threading.Thread(target=read, daemon=True).start()
