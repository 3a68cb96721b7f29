"""`python -m tests.bench.sites`: does a cut line between joined clusters slow anything local, and is all the same after it?

Three clusters in network namespaces have 80 ms between them. dc2 and dc3 follow a prefix of dc1, and dc1 follows one of dc2. A
program in each writes, deletes and reads there while the lines are cut for `--minutes`, and one server of each is killed. Then
dc1 gets a backup back that was made before. Needs root, and Debian's vde-switch and vde-wirefilter.
"""

import argparse
import contextlib
import json
import random
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from coordd.client import Client
from coordd.errors import CoorddError
from coordd.messages.command import KvPut, Step, Transaction
from coordd.processes.children import clean_environment, program
from coordd.testing.programs import LocalServer
from tests.e2e.cluster import wait_for

KEYS_AT_ONCE = 60
DELAY_MS = 20
"""Of each site's line, in each direction. A round trip crosses four."""
AROUND = 45.0
"""Seconds of the measurements before and after the cut."""
CURRENT = 5.0
"""Seconds within which a copy is as good as the original. It says so that often."""
PATIENCE = 240.0
OWN = {"dc1": "app/", "dc2": "two/", "dc3": "three/"}
"""What the program of each site writes."""
FOLLOWED = {"dc1": "two/", "dc2": "app/", "dc3": "app/"}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.sites", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0, help="of the cut")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--servers", type=int, default=3, help="of dc1; the others have one")
    parser.add_argument("--rate", type=float, default=50.0, help="writes a second in each site, and as many reads")
    parser.add_argument("--child", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        print(json.dumps(CHILDREN[options.child](json.loads(sys.stdin.readline()))))
        return
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        lines = stack.enter_context(network(Path(directory)))
        sites = [
            stack.enter_context(Site(Path(directory), name, number, lines, options.servers if number == 1 else 1))
            for number, name in enumerate(OWN, 1)
        ]
        _trial(options, Path(directory), lines, *sites)


# --- the network ------------------------------------------------------------------------------------------------------


class Lines:
    """A namespace for each site, and one between them with a bridge."""

    def __init__(self, name: str) -> None:
        self.name = name

    def site(self, number: int) -> str:
        return f"{self.name}-{number}"

    def cut(self) -> None:
        for number in range(1, 4):
            run("ip", "-n", self.name, "link", "set", f"far{number}", "nomaster")

    def reconnect(self) -> None:
        for number in range(1, 4):
            run("ip", "-n", self.name, "link", "set", f"far{number}", "master", "between")


def run(*command: str) -> None:
    subprocess.run(command, check=True, timeout=60)


@contextlib.contextmanager
def network(directory: Path) -> Iterator[Lines]:
    lines = Lines(f"c{uuid.uuid4().hex[:8]}")
    with contextlib.ExitStack() as stack:
        for namespace in (lines.name, *map(lines.site, range(1, 4))):
            run("ip", "netns", "add", namespace)
            stack.callback(run, "ip", "netns", "delete", namespace)
            run("ip", "-n", namespace, "link", "set", "lo", "up")
        inside = ["ip", "-n", lines.name]
        run(*inside, "link", "add", "between", "type", "bridge")
        run(*inside, "link", "set", "between", "up")
        for number in range(1, 4):
            near, far, bridge, there = f"near{number}", f"far{number}", f"site{number}", lines.site(number)
            for tap in (near, far):
                run(*inside, "tuntap", "add", tap, "mode", "tap")
            run(*inside, "link", "add", bridge, "type", "bridge")
            run(*inside, "link", "add", f"to{number}", "type", "veth", "peer", "name", "wan", "netns", there)
            for link, master in ((f"to{number}", bridge), (near, bridge), (far, "between")):
                run(*inside, "link", "set", link, "master", master)
            for link in (f"to{number}", near, far, bridge):
                run(*inside, "link", "set", link, "up")
            for server in range(1, 10):
                run("ip", "-n", there, "address", "add", f"10.0.0.{10 * number + server}/24", "dev", "wan")
            run("ip", "-n", there, "link", "set", "wan", "up")
            switch = directory / f"switch{number}"
            stack.enter_context(_running(lines.name, "vde_switch", "--hub", "--tap", near, "--sock", str(switch)))
            wait_for(lambda switch=switch: (switch / "ctl").exists(), "the switch")  # type: ignore[misc]
            delay = ["wirefilter", "-v", f"{switch}:tap://{far}", "-d", str(DELAY_MS)]
            stack.enter_context(_running(lines.name, *delay))
        yield lines


@contextlib.contextmanager
def _running(namespace: str, *command: str) -> Iterator[None]:
    """Both programs end with their standard input."""
    started = subprocess.Popen(
        ["ip", "netns", "exec", namespace, *command], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
    )
    try:
        yield
    finally:
        started.kill()
        started.communicate()


# --- the clusters -----------------------------------------------------------------------------------------------------


class Site:
    """One cluster, and programs beside it."""

    def __init__(self, directory: Path, name: str, number: int, lines: Lines, count: int) -> None:
        self.name, self.directory, self.namespace = name, directory, lines.site(number)
        self.servers = [
            LocalServer(directory / f"{name}-{one}", f"{name}-{one}", (8310, 8311), f"10.0.0.{10 * number + one}")
            for one in range(1, count + 1)
        ]

    def __enter__(self) -> "Site":
        listed = [server.entry for server in self.servers]
        for server in self.servers:
            server.configure(self.name, {"bootstrap": server is self.servers[0], "servers": listed})
            server.wrapper = ["ip", "netns", "exec", self.namespace]
            server.start()
        return self

    def __exit__(self, *exception: object) -> None:
        for server in self.servers:
            server.kill()

    def coordctl(self, *words: str, check: bool = True) -> str:
        servers = ",".join(server.address for server in self.servers)
        environment = clean_environment(self.directory, COORD_SERVERS=servers, COORD_TIMEOUT_S="60")
        command = ["ip", "netns", "exec", self.namespace, *program("coordctl"), *words]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE, check=False)
        if check and done.returncode:
            raise SystemExit(f"{self.name}: coordctl {' '.join(words)}: {done.stdout}{done.stderr}")
        return done.stdout

    def start(self, child: str, **details: Any) -> "subprocess.Popen[str]":
        command = ["ip", "netns", "exec", self.namespace, sys.executable, "-m", "tests.bench.sites", "--child", child]
        started = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert started.stdin is not None
        started.stdin.write(json.dumps(details | {"servers": [server.address for server in self.servers]}) + "\n")
        started.stdin.flush()
        return started

    def ask(self, child: str, **details: Any) -> Any:
        return outcome(self.start(child, **details))

    def copy(self, prefix: str) -> dict[str, Any]:
        rows = json.loads(self.coordctl("kv", "copies", "--output", "json", check=False) or "[]")
        return next((row for row in rows if row["prefix"] == prefix), {})

    def kill_one(self) -> None:
        """The leader, as far as that is known."""
        told = {server: self.coordctl("info", server.client_address, check=False) for server in self.servers}
        killed = next((server for server, info in told.items() if "leader" in info.split()), self.servers[0])
        killed.kill()
        time.sleep(2)
        killed.start()


def outcome(child: "subprocess.Popen[str]") -> Any:
    told, _ = child.communicate()
    if child.returncode:
        raise SystemExit("a program has failed")
    return json.loads(told)


# --- programs in the sites --------------------------------------------------------------------------------------------


def _fill(details: dict[str, Any]) -> int:
    rng, numbers = random.Random(1), range(details["keys"])
    with Client(details["servers"], timeout=60) as client:
        for first in range(0, len(numbers), KEYS_AT_ONCE):
            names = [f"{details['prefix']}{number}" for number in numbers[first : first + KEYS_AT_ONCE]]
            puts = [KvPut(name, rng.randbytes(50).hex().encode()) for name in names]
            client.write(Transaction(tuple(Step(change=put) for put in puts)))
    return len(numbers)


def _content(details: dict[str, Any]) -> dict[str, str]:
    with Client(details["servers"], timeout=60) as client:
        return {pair.key: pair.value.decode() for pair in client.kv_list(details["prefix"])}


def _work(details: dict[str, Any]) -> dict[str, Any]:
    """Until standard input ends: one write or deletion and one read, then a pause."""
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    rng = random.Random(details["prefix"])
    calls: list[tuple[float, str, float, str]] = []
    possible: dict[str, list[str | None]] = {}
    with Client(details["servers"], timeout=10) as client:

        def timed(kind: str, call: Callable[[], object]) -> bool:
            at, began, error = time.time(), time.perf_counter(), ""
            try:
                call()
            except CoorddError as problem:
                error = type(problem).__name__
            calls.append((at, kind, 1000 * (time.perf_counter() - began), error))
            return not error

        number = 0
        while not ended.wait(1 / details["rate"]):
            number += 1
            key = f"{details['prefix']}{rng.randrange(details['keys'] + 1000)}"
            value = None if rng.random() < 0.3 else f"{number}"
            if timed("write", lambda: client.kv_delete(key) if value is None else client.kv_put(key, value)):  # noqa: B023
                possible[key] = [value]
            else:  # it may have been done
                possible.setdefault(key, []).append(value)
            read = f"{details['read']}{rng.randrange(details['keys'])}"
            timed("read", lambda: client.kv_get(read))  # noqa: B023
    return {"calls": calls, "possible": possible}


CHILDREN: dict[str, Callable[[dict[str, Any]], Any]] = {"fill": _fill, "content": _content, "work": _work}


# --- the trial --------------------------------------------------------------------------------------------------------


def _trial(options: argparse.Namespace, directory: Path, lines: Lines, *sites: Site) -> None:
    one, two, three = sites
    for site in sites:
        wait_for(lambda site=site: site.coordctl("operator", "history", "on", check=False), site.name)  # type: ignore[misc]
    for site in (two, three):
        one.coordctl("datacenter", "invite", "--out", str(directory / f"for-{site.name}"))
        site.coordctl("datacenter", "join", str(directory / f"for-{site.name}"))
    one.ask("fill", prefix="app/", keys=options.keys)
    two.ask("fill", prefix="two/", keys=options.keys // 100)
    began = time.monotonic()
    for site, source in ((one, "dc2"), (two, "dc1"), (three, "dc1")):
        site.coordctl("kv", "follow", FOLLOWED[site.name], "--from", source)
    _await_same(sites)
    _say(f"{options.keys:,} keys copied to two sites after {time.monotonic() - began:.1f} s")
    _say(one.coordctl("datacenter", "list"))
    one.coordctl("backup", "save", str(directory / "backup"))
    saved = one.ask("content", prefix="app/")

    programs = [
        site.start("work", prefix=OWN[site.name], read=FOLLOWED[site.name], keys=options.keys, rate=options.rate)
        for site in sites
    ]
    time.sleep(AROUND)
    lines.cut()
    cut = time.time()
    _say(f"cut at {time.strftime('%H:%M:%S')}")
    for number, site in enumerate(sites, 1):
        time.sleep(max(0.0, cut + 60 * options.minutes * number / 4 - time.time()))
        site.kill_one()
        _say(f"{site.name}: a server was killed and started; copy: {site.copy(FOLLOWED[site.name])}")
    time.sleep(max(0.0, cut + 60 * options.minutes - time.time()))
    lines.reconnect()
    mended = time.time()
    _say(f"mended at {time.strftime('%H:%M:%S')}")
    for site in sites:
        wait_for(lambda site=site: _is_near(site), f"{site.name} to come near", PATIENCE)  # type: ignore[misc]
        _say(f"{site.name} has caught up {time.time() - mended:.1f} s after the cut")
    time.sleep(max(0.0, mended + AROUND - time.time()))
    told = [outcome(each) for each in programs]
    stopped = time.monotonic()
    found = _await_same(sites)
    _say(f"all the same {time.monotonic() - stopped:.1f} s after the last write")
    for site, result in zip(sites, told, strict=True):
        _print_calls(site.name, result["calls"], cut, mended)
        if OWN[site.name] in found:
            _print_truth(site.name, found[OWN[site.name]], result["possible"])

    began = time.monotonic()
    one.coordctl("backup", "restore", str(directory / "backup"))
    wait_for(lambda: one.ask("content", prefix="app/") == saved, "the backup", PATIENCE)
    _await_same(sites)
    _say(f"dc1 restored, all the same after {time.monotonic() - began:.1f} s")
    for site in sites:
        aside = json.loads(site.coordctl("kv", "aside", FOLLOWED[site.name], "--output", "json"))
        _say(f"{site.name}: {len(aside)} aside; copy: {site.copy(FOLLOWED[site.name])}")


def _is_near(site: Site) -> bool:
    copy = site.copy(FOLLOWED[site.name])
    return bool(copy.get("whole")) and (copy["behind_s"] or 0) < CURRENT


def _await_same(sites: tuple[Site, ...]) -> dict[str, dict[str, str]]:
    """Wait until each copy is as its original, which nobody writes now."""
    one, two, three = sites
    found = {"app/": one.ask("content", prefix="app/"), "two/": two.ask("content", prefix="two/")}
    for site in (one, two, three):
        prefix = FOLLOWED[site.name]
        wait_for(lambda: _is_same(site, prefix, found[prefix]), f"{prefix} in {site.name}", PATIENCE)  # noqa: B023
    return found


def _is_same(site: Site, prefix: str, wanted: dict[str, str]) -> bool:
    if question := site.copy(prefix).get("stopped"):
        _say(f"{site.name} asks: {question}")
        site.coordctl("kv", "follow", prefix, "--from", "dc2" if prefix == "two/" else "dc1", "--delete-missing")
    return bool(site.ask("content", prefix=prefix) == wanted)


def _print_calls(name: str, calls: list[tuple[float, str, float, str]], cut: float, mended: float) -> None:
    for kind in ("write", "read"):
        shown = []
        for when, first, last in (("before", 0.0, cut), ("cut", cut, mended), ("after", mended, 1e12)):
            taken = sorted(ms for at, which, ms, _ in calls if which == kind and first <= at < last)
            p50, p99 = taken[len(taken) // 2], taken[len(taken) * 99 // 100]
            shown.append(f"{when} {p50:.1f} ms, p99 {p99:.1f}, most {taken[-1]:.0f} ({len(taken)})")
        _say(f"{name} {kind}s: " + "; ".join(shown))
    _say(f"{name} errors: {[(round(at - cut, 1), kind, error) for at, kind, _, error in calls if error]}")


def _print_truth(name: str, found: dict[str, str], possible: dict[str, list[Any]]) -> None:
    wrong = {key: (found.get(key), values) for key, values in possible.items() if found.get(key) not in values}
    gone = sum(values == [None] for values in possible.values())
    _say(f"{name}: {len(possible):,} keys written or deleted, {gone:,} gone in the end, {len(wrong)} wrong")
    _say("\n".join(f"  {key} is {value!r}, not {values}" for key, (value, values) in list(wrong.items())[:5]))


def _say(text: str) -> None:
    print(text, flush=True)


if __name__ == "__main__":
    main()
