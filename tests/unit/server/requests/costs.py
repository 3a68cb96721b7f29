"""Measures what one request costs a leader that denies by default."""

import json
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, get_args

import pytest

from coordd.access.rules import RESOURCES, WHOLES
from coordd.messages import client as wire
from coordd.messages import command as c
from coordd.messages.codec import encode_request
from coordd.messages.query import Query, Transacted
from coordd.server.requests.audit import Audit
from coordd.state.access.permissions import Permission
from tests.support.costs import Cost, measured, memory_cap
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness
from tests.unit.server.acl_setup import ROOT, hashed, secured
from tests.unit.server.requests.largest import STEM
from tests.unit.server.work import WorkPerTurn

_GIVE_UP_STEPS = 12_000_000
_READS_SOME = {f"{resource}_prefix": dict.fromkeys((STEM, "n", "o", "w"), "read") for resource in RESOURCES}


class Outcome(NamedTuple):
    steps: int
    """Of the longest loop iteration: lines of Python, and the work that the state's meter counts."""
    peak: int
    retained: int
    cpu_ms: int
    """Of the longest loop iteration, with the overhead of measuring. It is only printed."""
    size: int
    code: str
    """The first reply's error code or type, or "" without a reply."""
    text: str


def answer_of(body: wire.ReplyBody) -> tuple[str, str]:
    """Return the code and the text of a reply's error, or the reply's type and ""."""
    result = body.result if isinstance(body, wire.Written) else getattr(body, "value", body)
    if isinstance(result, Transacted) and result.errors:
        return result.errors[0].code, result.errors[0].text
    return (result.code, result.text) if isinstance(result, wire.Error | c.Failure) else (type(body).__name__, "")


def body_of(message: Any) -> wire.Body:
    """Return the request for a command or a query. A request is returned as it is."""
    if isinstance(message, get_args(c.Command)):
        return write(message)
    return wire.Read(message) if isinstance(message, get_args(Query)) else message


def frame_of(body: wire.Body, token: str) -> bytes:
    return encode_request(wire.Request(wire.PROTOCOL_VERSION, 1, token, 10_000, body))


@contextmanager
def counting_lines() -> Iterator[Cost]:
    """Count executed lines as steps, because a loop over a string or a frame may call nothing."""
    cost, before = Cost(), (sys.gettrace(), threading.gettrace())

    def count(frame: object, event: str, argument: object) -> Any:
        cost.steps += 1
        if cost.steps == _GIVE_UP_STEPS:
            pytest.fail(f"the request has not ended after {cost.steps} steps")
        return count

    sys.settrace(count)
    threading.settrace(count)
    try:
        yield cost
    finally:
        sys.settrace(before[0])
        threading.settrace(before[1])


class MeasuredServer:
    """A leader with ACLs and an audit log."""

    def __init__(self, directory: Path) -> None:
        self.server = RequestHarness(directory, 3)
        self.server.become_leader()
        secured(lambda: self.server)
        self._patches = pytest.MonkeyPatch()
        self.server.clients.api._audit = Audit(lambda line: None, reads=True)
        self._work = WorkPerTurn(self.server, self._patches)
        self._run_once = self.server.run_once
        self._tokens: dict[str, str] = {}

    def close(self) -> None:
        self._patches.undo()
        self.server.close()

    def token_with(self, rules: dict[str, Any]) -> str:
        text = json.dumps(rules, sort_keys=True)
        if text not in self._tokens:
            name = self._tokens[text] = f"weak{len(self._tokens)}"
            self.server.write_all(c.AclPutPolicy(name, text), c.AclPutToken(name, hashed(name), (name,)), token=ROOT)
        return self._tokens[text]

    def weakest_token(self, item: Any) -> str:
        """Return a token that has the permissions for a request only on the first letter of each name, and
        may read a few names. No token may send the leader's own commands, so those get the management token."""
        rules: dict[str, Any] = {part: dict(levels) for part, levels in _READS_SOME.items()}
        for needed in self.server.node.machine.required(item):
            if needed.resource == "anything":
                needed = Permission("event", STEM, needed.access)
            if needed.resource in WHOLES:
                rules[needed.resource] = needed.access
            elif needed.resource not in RESOURCES:
                return ROOT
            elif (levels := rules[f"{needed.resource}_prefix"]).get(needed.name[:1]) != "write":
                levels[needed.name[:1]] = needed.access
        return self.token_with(rules)

    def send(self, frame: bytes) -> None:
        """Handle a frame, whose bytes are allocated now as if they came from a socket."""
        self.server.inbox.frames.append((b"costly", bytes(memoryview(frame))))
        self.server.run()

    def finish(self) -> tuple[str, str]:
        """Disconnect, drop what only the harness keeps, and return the first reply as `answer_of` does."""
        server = self.server
        answer = answer_of(server.replies.bodies[0][1]) if server.replies.bodies else ("", "")
        server.clients.watches.gone(b"costly")
        for recorded in (server.replies.bodies, server.disk.seen, server.batches):
            recorded.clear()
        return answer

    def measure(self, frame: bytes, send: Callable[[bytes], None] | None = None, *, memory: bool = False) -> Outcome:
        """Measure either steps or `memory`. Both at once would take ten times as long."""
        steps, cpu = [0], [0.0]

        def run_once() -> None:
            before, began = cost.steps + self._work.total, time.process_time()
            self._run_once()
            steps.append(0 if memory else cost.steps + self._work.total - before)
            cpu.append(0 if memory else time.process_time() - began)

        self.finish()
        self.server.run_once = run_once
        try:
            with memory_cap(), measured() if memory else counting_lines() as cost:
                if memory:
                    sys.setprofile(None)
                (send or self.send)(frame)
                answer = self.finish()
        finally:
            self.server.run_once = self._run_once
        return Outcome(max(steps), cost.peak, cost.retained, int(max(cpu) * 1000), len(frame), *answer)
