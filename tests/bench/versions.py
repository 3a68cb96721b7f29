"""Measure what key versions cost, as ratios in one run: `python -m tests.bench.versions`.

Each case has its own cluster of three real servers, with the load of `tests.bench.writes`: a restricted token, random
keys and values of 256 bytes. The cases take turns, and a ratio is the median of the rounds' ratios to the cluster
without versions. Disk space is measured on a state file in this process.
"""

import argparse
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from coordd.client import transactions
from coordd.client.request_types import expect
from coordd.messages.command import AclPutToken, Command, Done, KvPut, RaiseFeatureLevel, encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.key_versions import EnableVersions, ListVersionedPrefixes, VersionedPrefixes
from coordd.messages.levels import SUPPORTED
from coordd.state.machine import Machine
from tests.bench.load import KEYS, VALUE_BYTES, Load, key_name
from tests.bench.writes import tokens
from tests.support.cluster import ServerCluster

_PREFIX, _TREE = "bench/", "bench/tree/"
_BATCH = 64
_MIN_SIZE_LIMIT = 4 << 20
_SIZE_LIMIT_PER_KEY = 1_600
"""Room for about three versions."""
_ACCESSOR = "5c1d0c52-7d3e-4b8a-9f60-2a4e8b1c7d90"


class _Case:
    """A cluster whose keys exist, and have reached any limit that `setting` gives."""

    def __init__(
        self, name: str, setting: EnableVersions | None, options: argparse.Namespace, stack: ExitStack
    ) -> None:
        self.name = name
        self._rng = random.Random(1)
        directory = stack.enter_context(tempfile.TemporaryDirectory(dir=options.folder))
        self._cluster = stack.enter_context(ServerCluster(Path(directory)))
        self._cluster.bootstrap()
        self._management, self._token = tokens(self._cluster)
        self._client = stack.enter_context(self._cluster.client(token=self._token))
        self._options = options
        if setting is not None:
            with self._cluster.client(token=self._management) as operator:
                operator.write(setting)
        keys = [key_name(number) for number in range(options.keys)]
        self._put_all(keys)
        self._put_all(keys)
        while setting is not None and setting.max_bytes and self._version_bytes() < 0.99 * setting.max_bytes:
            self._put_all(keys)

    def put_rate(self) -> float:
        leader, options, seed = self._cluster.leader(self._management), self._options, self._rng.getrandbits(32)
        load = Load(leader.client_address, leader.keys.public, self._token, options.clients, seed, keys=options.keys)
        with closing(load):
            load.run_briefly(options.seconds / 10)
            return load.run_briefly(options.seconds)

    def deletion_ms(self) -> float:
        self._put_all([f"{_TREE}{self._rng.getrandbits(64):x}" for _ in range(self._options.deleted)])
        self.wait_until_idle()
        started = time.perf_counter()
        self._client.kv_delete_prefix(_TREE)
        return 1000 * (time.perf_counter() - started)

    def wait_until_idle(self) -> None:
        self._cluster.converged(self._management)

    def _put_all(self, keys: Sequence[str]) -> None:
        for start in range(0, len(keys), _BATCH):
            steps = (transactions.put(key, self._rng.randbytes(VALUE_BYTES)) for key in keys[start : start + _BATCH])
            result = self._client.transact(tuple(steps))
            assert result.ok, result

    def _version_bytes(self) -> int:
        [prefix] = expect(self._client.read(ListVersionedPrefixes()).value, VersionedPrefixes).prefixes
        return prefix.bytes


def _compare(cases: Sequence[_Case], measure: Callable[[_Case], float], unit: str, rounds: int) -> None:
    """Print each case's median, and its ratio to the first case with the range over the rounds."""
    samples: dict[_Case, list[float]] = {case: [] for case in cases}
    for number in range(rounds):
        for case in reversed(cases) if number % 2 else cases:
            samples[case].append(measure(case))
            case.wait_until_idle()
    for case, values in samples.items():
        ratios = [value / base for value, base in zip(values, samples[cases[0]], strict=True)]
        print(
            f"  {case.name:<28} {statistics.median(values):8,.0f} {unit:<7}"
            f" {statistics.median(ratios):5.2f}x ({min(ratios):.2f} to {max(ratios):.2f})",
            flush=True,
        )


def _bytes_per_version(path: Path, keys: int) -> float:
    """Return how much a state file grows with each version, if each put is a change of its own."""
    rng = random.Random(1)
    with closing(Machine.open(str(path))) as machine:

        def used_after(commands: Iterable[Command], author: str = "") -> int:
            for command in commands:
                entry = encode_command(CommandHeader(time.time_ns(), 0, 0, 0, author), encode(command))
                [applied] = machine.apply(machine.applied + 1, [(1, entry)], held=True)
                assert isinstance(applied.result, Done), applied
            machine.checkpoint()
            return machine.file_usage().used

        def put(number: int) -> KvPut:
            return KvPut(key_name(number), rng.randbytes(VALUE_BYTES))

        token = AclPutToken(_ACCESSOR, bytes(32), description="deploy-bot")
        used_after([RaiseFeatureLevel(1, SUPPORTED), token, EnableVersions(_PREFIX)])
        before = used_after(map(put, range(keys)), _ACCESSOR)
        after = used_after((put(rng.randrange(keys)) for _ in range(3 * keys)), _ACCESSOR)
        return (after - before) / (machine.row_counts["key_versions"] - keys)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.versions", description=__doc__)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--keys", type=int, default=KEYS)
    parser.add_argument("--deleted", type=int, default=5_000, help="the number of keys in the recursive deletion")
    parser.add_argument("--seconds", type=float, default=2.0, help="for each case and round")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--folder", default=None, help="the directory for the servers' data")
    options = parser.parse_args()
    if options.keys < 500:
        parser.error("--keys must be at least 500, or their versions can't reach the size limit")
    max_bytes = max(_MIN_SIZE_LIMIT, _SIZE_LIMIT_PER_KEY * options.keys)
    with ExitStack() as stack:
        plain = _Case("without versions", None, options, stack)
        outside = _Case("outside the prefix", EnableVersions("config/"), options, stack)
        inside = _Case("inside the prefix", EnableVersions(_PREFIX), options, stack)
        at_count = _Case("inside, at the count limit", EnableVersions(_PREFIX, keep=2), options, stack)
        at_size = _Case("inside, at the size limit", EnableVersions(_PREFIX, max_bytes=max_bytes), options, stack)
        print(f"puts of {options.clients} clients to {options.keys:,} keys:")
        _compare([plain, outside, inside, at_count, at_size], _Case.put_rate, "puts/s", options.rounds)
        print(f"recursive deletion of {options.deleted:,} keys:")
        _compare([plain, inside], _Case.deletion_ms, "ms", options.rounds)
    with tempfile.TemporaryDirectory(dir=options.folder) as directory:
        size = _bytes_per_version(Path(directory) / "state.db", options.keys)
    print(f"disk space: {size:,.0f} bytes per version, {size / VALUE_BYTES:.2f}x its value of {VALUE_BYTES} bytes")


if __name__ == "__main__":
    main()
