"""CPU time of a range of one key among many, for text and binary keys: `python -m tests.bench.ranges [--keys 50000]`.

The replicated state answers each range, without the network. The command fails if a binary key costs
more than twice as much as a text key, unless `--no-thresholds` is given.
"""

import argparse
import random
import sys
import time
from collections.abc import Callable

from coordd.messages.keyspace import ReadRange
from coordd_agent.etcd.keys import range_of
from tests.support.state.ranges import LAYOUTS, put_all, read, with_history

MAX_RATIO = 2.0
READS = 2_000


def seconds_per_range(key_at: Callable[[int], bytes], keys: int) -> float:
    world, rng = with_history(), random.Random(1)
    put_all(world, [key_at(number) for number in range(keys)], bytes(64))
    numbers = [rng.randrange(keys) for _ in range(READS)]
    ranges = [ReadRange(*range_of(key_at(number), key_at(number + 1))) for number in numbers]
    started = time.process_time()
    for query in ranges:
        assert len(read(world, query).pairs) == 1
    spent = time.process_time() - started
    world.close()
    return spent / READS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=50_000)
    parser.add_argument("--no-thresholds", action="store_true", help="only report the times")
    options = parser.parse_args()
    seconds = {layout: seconds_per_range(key_at, options.keys) for layout, key_at in LAYOUTS.items()}
    for layout, spent in seconds.items():
        print(f"{layout:10} {spent * 1e6:6.0f} µs  {spent / seconds['text']:.2f} times a text key")
    if not options.no_thresholds and max(seconds.values()) > MAX_RATIO * seconds["text"]:
        sys.exit(f"a binary key costs more than {MAX_RATIO:g} times a text key")


if __name__ == "__main__":
    main()
