"""Benchmarks. Each module is a program: `python -m tests.bench.NAME`.

Each first prints the Python build to standard error, since an unoptimised build writes 5 to 10 % slower.
"""

import os
import platform
import sys
import sysconfig

_ANNOUNCED = "COORDD_BENCH_ANNOUNCED"


def build() -> str:
    """Describe the version and the optimisation of this Python."""
    if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        how = "optimised"
    elif sys.base_prefix == "/usr":
        how = "as the distribution has built it"
    else:
        how = "not optimised: most users have a faster one"
    return f"Python {platform.python_version()}, {how}"


if sys.argv[0] == "-m" and _ANNOUNCED not in os.environ:  # only once, and not again in child processes
    os.environ[_ANNOUNCED] = "1"
    print(build(), file=sys.stderr)
