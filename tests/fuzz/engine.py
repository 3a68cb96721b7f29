"""Runs one target under atheris, in a process of its own: `python -m tests.fuzz.engine TARGET SECONDS SEED DIRECTORY`.

A finding does not end the run. The shortest input for each place that raises is kept in the directory as `found-…`.
libFuzzer ends the process only if it crashes or hangs in C, and writes that input as `fatal-…`.
"""

import gc
import hashlib
import logging
import sys
import traceback
from pathlib import Path
from random import Random
from types import FrameType, FunctionType

from tests.fuzz.mutations import mutate
from tests.fuzz.target import Target, TooSlow, cpu_cap
from tests.fuzz.targets import TARGETS
from tests.support.costs import memory_cap

MAX_CPU_S = 5.0
"""For one input. Instrumented code is several times slower."""
MAX_MEMORY_BYTES = 512 << 20
_HANG_S = 120
_PACKAGES = ("coordd", "dnslib")


class Findings:
    """Checks inputs, and stores those that fail with their tracebacks."""

    def __init__(self, target: Target, directory: Path, max_cpu_s: float = MAX_CPU_S) -> None:
        self._target, self._directory, self._max_cpu_s = target, directory, max_cpu_s

    def check(self, data: bytes) -> None:
        try:
            with cpu_cap(self._max_cpu_s):
                self._target.check(data)
        except (Exception, TooSlow) as error:
            path = self._directory / f"found-{_place(error)}"
            if not path.exists() or len(data) < path.stat().st_size:
                path.write_bytes(data)
                path.with_suffix(".txt").write_text(
                    "".join(traceback.format_exception(error, limit=-5)), "utf-8", "replace"
                )


def _place(error: BaseException) -> str:
    """Return a name that is the same for errors with the same cause."""
    if isinstance(error, RecursionError | TooSlow):  # these arise anywhere
        return type(error).__name__
    frame, line = list(traceback.walk_tb(error.__traceback__))[-1]
    return f"{type(error).__name__}-{hashlib.sha256(f'{frame.f_code.co_filename}:{line}'.encode()).hexdigest()[:6]}"


def _reached_functions(findings: Findings, seeds: list[bytes]) -> list[FunctionType]:
    """Return the functions of each module that the seeds reach. Instrumenting all modules would take a minute."""
    modules: set[str] = set()

    def note(frame: FrameType, event: str, argument: object) -> None:
        modules.add(frame.f_globals.get("__name__", ""))

    for seed in seeds:  # imports what is loaded on demand
        findings.check(seed)
    sys.setprofile(note)
    for seed in seeds:
        findings.check(seed[:-1])
        findings.check(seed)
    sys.setprofile(None)
    reached = {name for name in modules if name.startswith(_PACKAGES)}
    functions = (item for item in gc.get_objects() if type(item) is FunctionType)
    return [function for function in functions if function.__globals__.get("__name__") in reached]


def main(name: str, seconds: str, seed: str, directory: Path) -> None:
    import atheris

    logging.disable()
    target = TARGETS[name]
    findings, seeds, corpus = Findings(target, directory), list(target.seeds()), directory / "corpus"
    corpus.mkdir(exist_ok=True)
    for number, data in enumerate(seeds):
        (corpus / f"seed-{number}").write_bytes(data)
    (directory / "dictionary").write_text(
        "".join('"\\x' + word.hex(" ").replace(" ", "\\x") + '"\n' for word in target.words)
    )
    for function in _reached_functions(findings, seeds):
        atheris.instrument_func(function)

    def mutator(data: bytes, max_size: int, seed: int) -> bytes:
        if seed % 4:
            return bytes(atheris.Mutate(data, min(max_size, len(data) + 64)))
        return mutate(Random(seed), data, target, seeds)[:max_size]

    options = {
        "max_total_time": seconds,
        "seed": seed,
        "max_len": target.max_bytes,
        "timeout": _HANG_S,
        "dict": directory / "dictionary",
        "artifact_prefix": directory / "fatal-",
        "report_slow_units": _HANG_S,
        "print_final_stats": 1,
    }
    arguments = [name, str(corpus), *(f"-{option}={value}" for option, value in options.items())]
    atheris.Setup(arguments, findings.check, custom_mutator=mutator)
    with memory_cap(MAX_MEMORY_BYTES):
        atheris.Fuzz()


if __name__ == "__main__":
    main(*sys.argv[1:4], Path(sys.argv[4]))
