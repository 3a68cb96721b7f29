"""The programs of `test_runaway_team.py`. Each runs on a team's host, and prints its counts as JSON."""

import json
import os
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from coordd.client import connect
from coordd.errors import CoorddError, InvalidError

VALUE_BYTES = (400_000, 400_000, 400_000, 400_000, 20_000, 100)


def flood(worker: int, seconds: float) -> Counter[str]:
    """Write new keys, then overwrite them, then delete and write them again, each for a third of the time."""
    outcomes, written, value = Counter[str](), [], os.urandom(VALUE_BYTES[worker])
    with connect() as client:
        for phase in ("new", "overwrite", "delete"):
            deadline = time.monotonic() + seconds / 3
            for number in count():
                if time.monotonic() > deadline:
                    break
                is_new = phase == "new" or not written
                key = f"shop/{worker}/{number}" if is_new else written[number % len(written)]
                try:
                    if phase == "delete":
                        client.kv_delete(key)
                    client.kv_put(key, number.to_bytes(8) + value)
                    written += [key] * is_new
                    outcomes[phase] += 1
                except InvalidError as error:
                    outcomes[error.reason] += 1
                except CoorddError as error:
                    outcomes[type(error).__name__] += 1
    return outcomes


def work(seconds: float) -> dict[str, float]:
    """Write ten fenced keys per second under one lock, and take another lock every second. Any error ends the program."""
    deadline, written, slowest = time.monotonic() + seconds, 0, 0.0
    with connect() as client, client.lock("pay/leader") as lock:
        while (began := time.monotonic()) < deadline:
            client.kv_put(f"pay/{written}", str(written), fence=lock.fence)
            slowest = max(slowest, time.monotonic() - began)
            if (written := written + 1) % 10 == 0:
                with client.lock("pay/job"):
                    pass
            time.sleep(0.1)
        stored = sum(pair.key == f"pay/{pair.value.decode()}" for pair in client.kv_list("pay/"))
    return {"written": written, "stored": stored, "slowest_s": slowest}


if __name__ == "__main__":
    team, duration = sys.argv[1], float(sys.argv[2])
    if team == "pay":
        print(json.dumps(work(duration)))
    else:
        with ThreadPoolExecutor(len(VALUE_BYTES)) as pool:
            print(json.dumps(sum(pool.map(lambda worker: flood(worker, duration), range(len(VALUE_BYTES))), Counter())))
