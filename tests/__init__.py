"""The tests, grouped by kind; docs/dev/tests.md describes each group."""

import os

# Every agent that a test, a simulator or a benchmark starts inherits this variable, and so has no name servers for
# registered host names. A test that needs one starts it, and names it in `recursors` or in a file of its own.
os.environ["RESOLV_CONF"] = os.devnull
