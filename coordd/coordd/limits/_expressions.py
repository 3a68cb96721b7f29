# ruff: noqa: F401
from coordd.limits.limit import BYTES, CHARACTERS, GIB, KIB, MIB, Limit

FILTER = Limit("a filter", 8192, CHARACTERS, depth=64)
FILTER_PATTERNS = Limit(
    "the compiled size of a filter's regular expressions",
    32_768,
    "units",
    note="This also holds for the selector of a binding rule.",
)
FILTER_TIME = Limit("the CPU time of a filter", 1000, "ms", note="For one response.")

PATTERN = Limit("a regular expression", 1024, CHARACTERS, depth=31)
PATTERN_REPEAT = Limit("a repeat count in a regular expression", 1000, "repetitions", note="As in Go.")
PATTERN_ATOMS = Limit("a regular expression with its repeat counts multiplied out", 4096, "atoms")
# Servers compile on their loop. A unit takes up to 5 microseconds and 200 bytes.
COMPILED_PATTERN = Limit(
    "the compiled size of a regular expression",
    16_384,
    "units",
    note="A letter takes 2 units, and a pattern for a UUID about 250.",
)
PATTERN_SEARCH_TIME = Limit("the CPU time of one search with a regular expression", 10, "ms")
EVENT_PATTERNS = Limit("the compiled size of an event's filters", COMPILED_PATTERN.size, "units")

# The replicated state applies the next four, so a change needs a feature level.
EVENT = Limit("an event's name with its payload", 512, note="As in Consul.")
EVENT_FILTER = Limit("an event's node, service or tag filter", 1024, CHARACTERS)
PREPARED_QUERY_LIST = Limit("a list in a prepared query", 128, "values")
PREPARED_QUERY_STRING = Limit("a string in a prepared query", 1024, CHARACTERS)

# Any caller may execute a template, and servers render it on their loop.
QUERY_TEMPLATE = Limit(
    "a query template", 1024, "terms", note="Variables, constants, calls and `$${` count, in all its strings."
)
QUERY_TEMPLATE_CALLS = Limit("a string in a query template", 100, "function calls")
QUERY_TEMPLATE_NAME = Limit("the name for a query template", 512, CHARACTERS, note="The name that is executed.")
QUERY_TEMPLATE_OUTPUT = Limit("the interpolated text of a query template", 65_536, CHARACTERS)
