"""A name resolves to the prepared query template with its longest prefix."""

from itertools import product

from coordd.messages.prepared_query import FindPreparedQuery, PreparedQueries, PreparedQuery, PutPreparedQuery
from tests.support.state.harness import StateHarness


def test_longest_prefix_wins_in_any_case(state: StateHarness) -> None:
    state.raise_level(4)
    templates = ("a", "aB", "ab_", "abBa", "B_", "_a")
    for number, name in enumerate(templates):
        state.done(PutPreparedQuery(f"t{number}", PreparedQuery("web", name, template=True)))
    for name in map("".join, product("Ab_", repeat=4)):
        prefixes = [template for template in templates if name.lower().startswith(template.lower())]
        expected = [f"t{templates.index(max(prefixes, key=len))}"] if prefixes else []
        assert [info.id for info in state.get(PreparedQueries, FindPreparedQuery(name)).queries] == expected, name
