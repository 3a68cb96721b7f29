"""Measure the times that people wait for, beside etcd 3.5.16 and Consul 1.8.7, and print a Markdown table.

    python -m tests.bench.latency
    python -m tests.bench.latency commands --against ../older-checkout/.venv/bin --peers
    python -m tests.bench.latency reads reads-large --against ../older-checkout/.venv/bin

commands     `kv get`, `lock x -- true`, `--help` and Tab after the program's name, beside etcdctl and consul
handover     from the release of a lock until its waiter has it
watch        200 puts a second, and then 50, reach 64 watchers of etcd's API
list         the first page of 30,000 values of 4 kB at one server, in a first list and in a later one
reads        the CPU time of everyday reads and commands, with 300 nodes and 10,000 keys at one server
reads-large  the same with 3,000 nodes and 100,000 keys
reads-acl    the long lists of 3,000 nodes, with a token that may not read some nodes and services
demo         `coordctl demo`

The last four cases run only if they are named.

All stores of a case run at the same time, and take turns. Unless stated, each has three servers. Clients use an
agent of coordd or Consul, and etcd's leader. Times are medians in ms. A ratio is coordd's time over the other's in the
same round, so below 1 coordd is faster; the table has the median and the range of the rounds.
"""

import argparse
import math
import random
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from typing import get_args

from tests.bench.installation import Installation, add_installation_options
from tests.bench.latency import commands, handover, lists, reads, watches
from tests.bench.latency.rounds import Case, Peer, Round, Sample, Settings, Store, alternate, header, rows
from tests.support.packages import LeftOutError

CASES = {
    "commands": Case(commands.commands, ("etcd", "consul")),
    "handover": Case(handover.handover, ("etcd", "consul")),
    "watch": Case(watches.watch, ("etcd",)),
    "list": Case(lists.first_list),
    "reads": Case(partial(reads.reads, 300, 10_000), ("consul",), rounds=3, is_default=False),
    "reads-large": Case(partial(reads.reads, 3_000, 100_000), ("consul",), rounds=3, is_default=False),
    "reads-acl": Case(partial(reads.restricted_reads, 3_000), ("consul",), rounds=3, is_default=False),
    "demo": Case(commands.demo, is_default=False),
}


def _measure(case: Case, stores: Mapping[str, Store], settings: Settings) -> dict[str, list[Sample]]:
    with ExitStack() as stack:
        sides: dict[str, Round] = {}
        for label, store in stores.items():
            if isinstance(store, Installation) or store in case.peers:
                try:
                    sides[label] = stack.enter_context(case.start(store, settings))
                except LeftOutError as error:
                    print(f"{label}: skipped, {error}", file=sys.stderr)
        return alternate(sides, settings.rounds)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench.latency", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("cases", nargs="*", metavar="CASE")
    parser.add_argument("--peers", nargs="*", choices=get_args(Peer), default=get_args(Peer), help="default: both")
    parser.add_argument("--rounds", type=int, help="default: 3 for reads, otherwise 7")
    parser.add_argument("--seconds", type=float, default=2.0, help="minimum length of a round in the first three cases")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the numbers of keys and nodes")
    parser.add_argument(
        "--seed", type=int, default=random.randrange(10**6), help="of the data in reads (default: random)"
    )
    add_installation_options(parser, "also measure this installation of coordd, as `other`")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"unknown case {min(unknown)!r}: choose from {', '.join(CASES)}")
    stores: dict[str, Store] = {"coordd": options.installation}
    if options.against:
        stores["other"] = options.against
    stores |= {peer: peer for peer in options.peers}
    print(f"seed {options.seed}", file=sys.stderr)
    print(header(list(stores)))
    has_failed = False
    for name in options.cases or [name for name, case in CASES.items() if case.is_default]:
        settings = Settings(options.rounds or CASES[name].rounds, options.seconds, options.scale, options.seed)
        samples = _measure(CASES[name], stores, settings)
        print(*rows(list(stores), samples), sep="\n", flush=True)
        has_failed |= any(math.inf in sample.values() for sample in samples["coordd"])
    if has_failed:
        sys.exit("some of coordd's requests failed")


if __name__ == "__main__":
    main()
