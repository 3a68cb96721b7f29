"""Compares users and roles with etcd 3.4: `python -m tests.compat.differential.etcd_users [--seeds 1..20] [--steps
80]`

Both get the same random changes of users and roles. Then authentication is enabled, and each user requests random
ranges. The exit code is 1 if one side allows a request that the other refuses.
"""

import argparse
import base64
import json
import random
import sys
import urllib.error
import urllib.request
from contextlib import ExitStack
from typing import Any

from tests.compat.clients.plugins.coordctl_dev import Dev
from tests.compat.clients.suites import suite_environment
from tests.compat.differential.etcd import etcd, wait_until_healthy
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

USERS, ROLES = ("ann", "x/y", "bob"), ("web", "a/b c", "é")
KEYS = [b"", b"a", b"ab", b"b", b"b\xff", b"c", b"\xff"]
Step = tuple[str, dict[str, Any]]


def draw_change(rng: random.Random) -> Step:
    """Return a random change. Empty ranges and changes of the role `root` are avoided: only etcd accepts them."""
    user, role = rng.choice(USERS), rng.choice(ROLES)
    span = draw_range(rng)
    perm = {"permType": rng.choice(["READ", "WRITE", "READWRITE"]), **span}
    return rng.choice(
        [
            ("user/add", {"name": user, "password": "p"}),
            ("user/add", {"name": user, "password": "p"}),
            ("user/get", {"name": user}),
            ("user/list", {}),
            ("user/delete", {"name": user}),
            ("user/changepw", {"name": user, "password": "p"}),
            ("user/grant", {"user": user, "role": role}),
            ("user/grant", {"user": user, "role": role}),
            ("user/revoke", {"name": user, "role": role}),
            ("role/add", {"name": role}),
            ("role/add", {"name": role}),
            ("role/get", {"role": role}),
            ("role/list", {}),
            ("role/delete", {"role": role}),
            ("role/grant", {"name": role, "perm": perm}),
            ("role/grant", {"name": role, "perm": perm}),
            ("role/revoke", {"role": role, **span}),
        ]
    )


def draw_range(rng: random.Random) -> dict[str, str]:
    first, last = sorted(rng.sample(KEYS, 2))
    end = rng.choice([b"", b"\0", last])
    fields = {"key": first or b"\0"} | ({"range_end": end} if end else {})
    return {name: base64.b64encode(value).decode() for name, value in fields.items()}


def draw_request(rng: random.Random) -> Step:
    span = draw_range(rng)
    return rng.choice(
        [
            ("kv/range", span),
            ("kv/deleterange", span),
            ("kv/put", {"key": span["key"], "prev_kv": rng.random() < 0.3}),
        ]
    )


def ask(address: str, path: str, body: Any, token: str = "") -> tuple[int, Any]:
    headers = {"Authorization": token} if token else {}
    request = urllib.request.Request(f"http://{address}/v3/{path}", json.dumps(body).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
            return reply.status, {name: value for name, value in json.load(reply).items() if name != "header"}
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


def differences(sides: tuple[str, str], rng: random.Random, steps: int) -> list[str]:
    mismatches = []

    def compare(path: str, body: Any, tokens: tuple[str, str] = ("", ""), *, status: bool = False) -> tuple[Any, Any]:
        ours, theirs = (ask(side, path, body, token) for side, token in zip(sides, tokens, strict=True))
        if (ours[0], theirs[0]) != (200, 200) or not status:
            shown = (ours[0], theirs[0]) if status else (ours, theirs)
            if shown[0] != shown[1]:
                mismatches.append(f"{path} {body}\n    coordd: {ours}\n    etcd:   {theirs}")
        return ours[1], theirs[1]

    for _ in range(steps):
        path, body = draw_change(rng)
        compare(f"auth/{path}", body)
    for path, body in (
        *(("user/add", {"name": user, "password": "p"}) for user in (*USERS, "root")),
        ("role/add", {"name": "root"}),
        ("user/grant", {"user": "root", "role": "root"}),
        ("enable", {}),
    ):
        compare(f"auth/{path}", body)
    tokens = {}
    for user in (*USERS, "root"):
        ours, theirs = (ask(side, "auth/authenticate", {"name": user, "password": "p"})[1] for side in sides)
        tokens[user] = ours["token"], theirs["token"]
    for _ in range(steps):
        path, body = draw_request(rng)
        compare(path, body, tokens[rng.choice(USERS)], status=True)
    compare("auth/disable", {}, tokens["root"])
    for user in (*USERS, "root"):
        compare("auth/user/delete", {"name": user})
    for role in (*ROLES, "root"):
        compare("auth/role/delete", {"role": role})
    return mismatches


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", default="1..5")
    parser.add_argument("--steps", type=int, default=80)
    options = parser.parse_args()
    first, _, last = options.seeds.partition("..")
    count = 0
    with ExitStack() as stack:
        (port,) = own_ports(1)
        stack.enter_context(Dev("--etcd-port", str(port), environment=suite_environment()))
        wait_until_healthy(f"127.0.0.1:{port}")
        sides = f"127.0.0.1:{port}", stack.enter_context(etcd())
        for seed in range(int(first), int(last or first) + 1):
            mismatches = differences(sides, random.Random(seed), options.steps)
            count += len(mismatches)
            print(f"--- seed {seed}: {len(mismatches)} answers differ", *mismatches, sep="\n  ", flush=True)
    return 1 if count else 0


if __name__ == "__main__":
    sys.exit(main())
