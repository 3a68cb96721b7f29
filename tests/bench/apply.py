"""Measure how many deduplicated puts per second the state machine applies: `python -m tests.bench.apply`.

Values have 256 bytes, and keys are random. Each command of a batch comes from another registered client. The state
file is on disk and is committed as a server does it, with a checkpoint every 200 batches. With `--etcd` the
puts are those of etcd's API, and the history of keys is on.
"""

import argparse
import random
import tempfile
import time
from pathlib import Path

from coordd.messages.command import KvPut, RaiseFeatureLevel, RegisterClient, encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.keyspace import KvChange, Put, SetHistory
from coordd.messages.levels import SUPPORTED
from coordd.state.machine import Machine

BATCHES_PER_CHECKPOINT = 200


def apply_rate(
    path: str, batch: int, seconds: float, keys: int, rng: random.Random, *, etcd: bool = False
) -> tuple[float, float]:
    """Return the puts per second and the CPU seconds per put, not counting the encoding of entries."""
    machine = Machine.open(path)
    clients = [
        applied.index
        for applied in machine.apply(
            1, [(1, encode_command(CommandHeader(1, 0, 0, 0), encode(RegisterClient())))] * batch
        )
    ]
    for setup in (RaiseFeatureLevel(1, SUPPORTED), *([SetHistory()] if etcd else [])):
        machine.apply(machine.applied + 1, [(1, encode_command(CommandHeader(1, 0, 0, 0), encode(setup)))])
    for start in range(0, keys, 500):
        commands = [encode_put(key, rng, etcd) for key in range(start, min(start + 500, keys))]
        machine.apply(
            machine.applied + 1, [(1, encode_command(CommandHeader(2, 0, 0, 0), command)) for command in commands]
        )
    machine.checkpoint()
    spent = cpu = 0.0
    number = 0
    while spent < seconds:
        rounds = []
        for _ in range(BATCHES_PER_CHECKPOINT):
            number += 1
            rounds.append(
                [
                    (
                        1,
                        encode_command(
                            CommandHeader(number, client, number, number), encode_put(rng.randrange(keys), rng, etcd)
                        ),
                    )
                    for client in clients
                ]
            )
        started, started_cpu = time.perf_counter(), time.process_time()
        for entries in rounds:
            first = machine.applied + 1
            machine.apply(first, machine.read_ahead(first, entries), held=True)
        machine.checkpoint()
        spent += time.perf_counter() - started
        cpu += time.process_time() - started_cpu
    machine.close()
    return number * batch / spent, cpu / (number * batch)


def encode_put(key: int, rng: random.Random, etcd: bool) -> bytes:
    name, value = f"bench/{key:07}", rng.randbytes(256)
    return encode(KvChange(Put(name, value)) if etcd else KvPut(name, value))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--batches", type=int, nargs="*", default=[1, 64, 256])
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--etcd", action="store_true")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        for batch in options.batches:
            path = str(Path(directory) / f"state-{batch}.db")
            rate, cpu = apply_rate(path, batch, options.seconds, options.keys, random.Random(1), etcd=options.etcd)
            print(f"batch {batch:4}: {rate:9,.0f} puts/s, {1e6 / rate:6.1f} us a put, of these {1e6 * cpu:6.1f} us CPU")


if __name__ == "__main__":
    main()
