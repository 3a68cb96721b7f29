"""Compares logins with Consul: `python -m tests.compat.differential.logins [--seeds 1..5] [--methods 40] [--record]`

Both get the same random claim mappings, binding rules and JWTs. The exit code is 1 if they grant different
permissions for a reason that `login_cases.py` does not accept, and 3 if Consul is no longer available. `--record` saves
Consul's answers, which a unit test replays.
"""

import argparse
import asyncio
import http.client
import json
import random
import sys
from collections import Counter
from contextlib import ExitStack, closing
from typing import Any

from tests.compat.differential.login_cases import RECORDED, UNEXPLAINED, Ask, answers, compare, create_roles, draw_case
from tests.compat.differential.programs import MANAGEMENT, consul, coordd
from tests.support.packages import LEFT_OUT, LeftOutError
from tests.support.waiting import TIMEOUT_S


def _client(stack: ExitStack, port: int) -> Ask:
    connection = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)))

    async def ask(method: str, path: str, body: Any) -> Any:
        headers = {} if path == "login" else {"X-Consul-Token": MANAGEMENT}
        connection.request(method, f"/v1/acl/{path}", json.dumps(body).encode(), headers)
        reply = connection.getresponse()
        content = reply.read()
        return json.loads(content) if reply.status == http.client.OK else None

    return ask


async def _run(theirs: Ask, ours: Ask, options: argparse.Namespace) -> int:
    first, _, last = options.seeds.partition("..")
    counts, lines = Counter[str](), []
    for side in (theirs, ours):
        await create_roles(side)
    for seed in range(int(first), int(last or first) + 1):
        rng = random.Random(seed)
        for _ in range(options.methods):
            case = draw_case(rng)
            expected = await answers(theirs, case)
            lines.append(json.dumps({"case": case, "consul": expected}, separators=(",", ":")) + "\n")
            for verdict, details in compare(case, expected, await answers(ours, case)):
                counts[verdict] += 1
                if verdict == UNEXPLAINED:
                    print(f"--- seed {seed}: {details}", flush=True)
    print(*(f"{count:6} {verdict}" for verdict, count in counts.most_common()), sep="\n")
    if options.record:
        RECORDED.write_text("".join(lines))
    return 1 if counts[UNEXPLAINED] else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", default="1..5")
    parser.add_argument("--methods", type=int, default=40)
    parser.add_argument("--port", type=int, default=27500, help="the first of Consul's ports")
    parser.add_argument("--record", action="store_true")
    options = parser.parse_args()
    try:
        with ExitStack() as stack:
            theirs, _ = stack.enter_context(consul(options.port, access=True))
            ours, _ = stack.enter_context(coordd(access=True))
            return asyncio.run(_run(_client(stack, theirs), _client(stack, ours), options))
    except LeftOutError as gone:
        print(gone)
        return LEFT_OUT


if __name__ == "__main__":
    sys.exit(main())
