# ruff: noqa: F401
from coordd.limits.limit import BYTES, CHARACTERS, GIB, KIB, MIB, Limit
