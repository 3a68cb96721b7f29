"""Compares coordd's etcd API with etcd 3.4: `python -m tests.compat.differential.etcd [--seeds 1..20] [--steps 60]`

Both get the same random requests through the JSON gateway. The keys are binary, or only UTF-8 with `--text-keys`.
Revisions are compared by their order, since coordd's have gaps, and errors by their status. Each difference is printed
with a minimal sequence of requests, and makes the exit code 1.
"""

import argparse
import base64
import json
import random
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NamedTuple

from coordd.messages.key_bytes import text_of
from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment
from tests.compat.differential.shrinking import shorten
from tests.support.packages import debian_program
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

ALL = b"\0"
PARTS = [
    b"\0",
    b"\1",
    b"a",
    b"b",
    b"/",
    b"\x7f",
    b"\x80",
    b"\xc2",
    b"\xf4",
    b"\xf8",
    b"\xff",
    *(c.encode() for c in "\x80¿Àé"),
]
TEXT_PARTS = [part for part in PARTS if text_of(part).encode() == part]
OWN = ("cluster_id", "member_id", "raft_term")
REVISIONS = ("create_revision", "mod_revision", "revision")


class Ago(NamedTuple):
    """A revision, given as the number of changes before the newest one."""

    changes: int


class Step(NamedTuple):
    path: str
    body: dict[str, Any]


# --- random requests
# ----------------------------------------------------------------------------------------------------


def draw_steps(rng: random.Random, count: int, parts: list[bytes]) -> list[Step]:
    keys = [b"".join(rng.choices(parts, k=rng.randint(1, 3))) for _ in range(12)]
    kinds = ("range", "range", "range", "put", "put", "put", "deleterange", "txn", "watch", "compaction")
    return [_draw(rng, keys, rng.choice(kinds)) for _ in range(count)]


def _draw(rng: random.Random, keys: list[bytes], kind: str) -> Step:
    if kind == "txn":
        return Step("kv/txn", _txn(rng, keys, 0))
    if kind == "compaction":
        return Step("kv/compaction", {"revision": Ago(rng.randint(0, 20))})
    if kind == "watch":
        return Step(
            "watch",
            {**_keys(rng, keys), "start_revision": Ago(rng.randint(0, 9)), "prev_kv": rng.random() < 0.5},
        )
    return Step(f"kv/{kind}", _operation(rng, keys, kind))


def _operation(rng: random.Random, keys: list[bytes], kind: str) -> dict[str, Any]:
    def some(**fields: Any) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if rng.random() < 0.3}

    if kind == "put":
        value = {} if rng.random() < 0.1 else {"value": rng.choice([b"", b"1", b"2"])}
        return {"key": rng.choice(keys), **value, **some(prev_kv=True)} | ({"ignore_value": True} if not value else {})
    if kind in ("deleterange", "delete_range"):
        return _keys(rng, keys) | some(prev_kv=True)
    return _keys(rng, keys) | some(
        limit=rng.randint(-1, 5),
        sort_order=rng.randint(0, 2),
        sort_target=rng.randint(0, 4),
        keys_only=rng.random() < 0.3,
        count_only=rng.random() < 0.3,
        revision=Ago(rng.randint(-1, 12)),
        min_mod_revision=Ago(rng.randint(0, 9)),
        max_mod_revision=Ago(rng.randint(0, 9)),
        min_create_revision=Ago(rng.randint(0, 9)),
        max_create_revision=Ago(rng.randint(0, 9)),
    )


def _keys(rng: random.Random, keys: list[bytes]) -> dict[str, Any]:
    key = rng.choice([ALL, *keys])
    kept = key.rstrip(b"\xff")
    prefix_end = kept[:-1] + bytes((kept[-1] + 1,)) if kept else ALL
    end = rng.choice([b"", b"", ALL, prefix_end, key + b"\0", *rng.sample(keys, 3)])
    return {"key": key, "range_end": end} if end else {"key": key}


def _txn(rng: random.Random, keys: list[bytes], depth: int) -> dict[str, Any]:
    """Return a transaction without open-ended or nested deletions, which etcd does not check for overlap with puts."""
    txn: dict[str, Any] = {"compare": [_comparison(rng, keys) for _ in range(rng.randint(0, 2))]}
    for branch in ("success", "failure"):
        kinds = rng.choices(["range", "put", "delete_range", "txn"], [3, 3, depth < 1, depth < 2], k=rng.randint(0, 3))
        parts = [_txn(rng, keys, depth + 1) if kind == "txn" else _operation(rng, keys, kind) for kind in kinds]
        txn[branch] = [
            {f"request_{kind}": part}
            for kind, part in zip(kinds, parts, strict=True)
            if kind != "delete_range" or part.get("range_end") != ALL
        ]
    return txn


def _comparison(rng: random.Random, keys: list[bytes]) -> dict[str, Any]:
    target, against = rng.choice(
        [
            ("VERSION", {"version": rng.randint(0, 2)}),
            ("CREATE", {"create_revision": rng.choice([0, Ago(rng.randint(0, 9))])}),
            ("MOD", {"mod_revision": rng.choice([0, Ago(rng.randint(0, 9))])}),
            ("VALUE", {"value": rng.choice([b"", b"1", b"2"])}),
            ("LEASE", {"lease": 0}),
        ]
    )
    result = rng.choice(["EQUAL", "GREATER", "LESS", "NOT_EQUAL"])
    return {"target": target, "result": result, **against, **_keys(rng, keys)}


# --- both sides ---------------------------------------------------------------------------------------------------------


class Side:
    def __init__(self, address: str) -> None:
        self._address = address
        self._revisions: list[int] = []
        """The revision of each change since `empty`."""
        self.error = ""
        """The error text of the last response, if any."""
        self._compacted = 0

    def empty(self) -> None:
        """Delete all keys, and forget earlier revisions. Watches start at this deletion at the earliest."""
        everything = {"key": ALL, "range_end": ALL}
        self._ask("kv/deleterange", everything)
        self._ask("kv/put", {"key": b"last"})
        self._revisions = [int(self._ask("kv/deleterange", everything)[1]["header"]["revision"])]

    def ask(self, step: Step, quiet_s: float = 0.2) -> Any:
        """Send a step, and return its normalized response. A watch ends after `quiet_s` without an event."""
        if step.path == "watch":
            return self._watch(step.body, quiet_s)
        status, answer = self._ask(step.path, step.body)
        self.error = answer.get("message", "")
        if status != 200:
            return status
        if step.path == "kv/compaction":
            self._compacted = self._written(step.body["revision"])
        if (revision := int(answer["header"].get("revision", 0))) > self._revisions[-1]:
            self._revisions.append(revision)
        return self._shown(answer)

    def _ask(self, path: str, body: Any) -> tuple[int, Any]:
        try:
            with self._open(path, body) as reply:
                return reply.status, json.load(reply)
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error)

    def _open(self, path: str, body: Any, timeout: float = TIMEOUT_S) -> Any:
        document = json.dumps(self._written(body)).encode()
        request = urllib.request.Request(f"http://{self._address}/v3/{path}", document, method="POST")
        return urllib.request.urlopen(request, timeout=timeout)

    def _watch(self, body: dict[str, Any], quiet_s: float) -> Any:
        """Return a watch's events, or None if it starts before the compaction.

        In that case etcd omits deletions, and cancels watches that have missed nothing.
        """
        if self._written(body["start_revision"]) <= self._compacted:
            return None
        events: list[Any] = []
        with suppress(TimeoutError), self._open("watch", {"create_request": body}, quiet_s) as reply:
            for line in reply:
                result = json.loads(line)["result"]
                if result.get("canceled"):
                    return "canceled", "compact_revision" in result
                events += result.get("events", [])
        return self._shown(events)

    def _written(self, value: Any) -> Any:
        if isinstance(value, Ago):
            last = self._revisions[-1]
            return (
                last - value.changes
                if value.changes < 0
                else self._revisions[max(0, len(self._revisions) - 1 - value.changes)]
            )
        if isinstance(value, dict):
            return {name: self._written(part) for name, part in value.items()}
        if isinstance(value, list):
            return [self._written(part) for part in value]
        return base64.b64encode(value).decode() if isinstance(value, bytes) else value

    def _shown(self, value: Any, name: str = "") -> Any:
        if isinstance(value, dict):
            if name.startswith("response_"):  # etcd reports the revision before the first change there
                value = value | {"header": {}}
            return {
                each: self._shown(part, each)
                for each, part in value.items()
                if each not in ("cluster_id", "member_id", "raft_term")
            }
        if isinstance(value, list):
            return [self._shown(part) for part in value]
        if name in REVISIONS:
            return self._revisions.index(int(value)) if int(value) in self._revisions else f"unknown {name}"
        return base64.b64decode(value) if name in ("key", "value") else value


def first_difference(ours: Side, theirs: Side, steps: list[Step]) -> tuple[int, Any, Any] | None:
    """Return the position of the first step whose responses differ, and both responses."""
    ours.empty()
    theirs.empty()
    for position, step in enumerate(steps):
        mine, other = ours.ask(step), theirs.ask(step)
        if mine != other and step.path == "watch":  # one side may have been slow
            mine, other = ours.ask(step, 3), theirs.ask(step, 3)
        if mine != other:
            return position, mine, other
    return None


@contextmanager
def etcd() -> Iterator[str]:
    """Run etcd, and yield its address."""
    program = debian_program("etcd", package="etcd-server")
    with tempfile.TemporaryDirectory() as directory:
        client, peer = (f"127.0.0.1:{port}" for port in own_ports(2))
        urls = {
            "listen-client": client,
            "advertise-client": client,
            "listen-peer": peer,
            "initial-advertise-peer": peer,
        }
        options = [f"--{name}-urls=http://{address}" for name, address in urls.items()]
        command = [program, f"--data-dir={directory}", f"--initial-cluster=default=http://{peer}", *options]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        try:
            wait_until_healthy(client)
            yield client
        finally:
            process.terminate()
            process.wait()


def wait_until_healthy(address: str) -> None:
    def is_healthy() -> bool:
        with suppress(OSError), urllib.request.urlopen(f"http://{address}/health") as reply:
            return json.load(reply)["health"] == "true"
        return False

    wait_for(is_healthy, f"a leader at {address}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", default="1..5")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--text-keys", action="store_true", help="write no binary key")
    parser.add_argument("--running", nargs=2, metavar="ADDRESS", help="of coordd and of etcd: both lose all keys")
    options = parser.parse_args()
    first, _, last = options.seeds.partition("..")
    failures = 0
    with ExitStack() as stack:
        if options.running:
            addresses = options.running
        else:
            (port,) = own_ports(1)
            stack.enter_context(Dev("--etcd-port", str(port), environment=suite_environment()))
            wait_until_healthy(f"127.0.0.1:{port}")
            addresses = [f"127.0.0.1:{port}", stack.enter_context(etcd())]
        ours, theirs = map(Side, addresses)
        for seed in range(int(first), int(last or first) + 1):
            steps = draw_steps(random.Random(seed), options.steps, TEXT_PARTS if options.text_keys else PARTS)
            if (difference := first_difference(ours, theirs, steps)) is None:
                continue
            failures += 1
            fewest = shorten(
                steps[: difference[0] + 1], lambda fewer: first_difference(ours, theirs, fewer) is not None
            )
            _, mine, other = first_difference(ours, theirs, fewest) or difference
            print(
                f"--- seed {seed}",
                *fewest,
                f"coordd: {mine} {ours.error}",
                f"etcd:   {other} {theirs.error}",
                sep="\n  ",
                flush=True,
            )
    print(f"{failures} seeds differ")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
