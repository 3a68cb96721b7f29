"""The table of limits on input. docs/reference/limits.md is generated from it."""

# ruff: noqa: F403
from coordd.limits._access import *
from coordd.limits._agent import *
from coordd.limits._expressions import *
from coordd.limits._files import *
from coordd.limits._server import *
