"""The tokens of a run, and a model of their permissions."""

from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN

KEY_RULES = {
    MANAGEMENT_TOKEN: {"": "write"},
    "deploy": {"": "write"},
    "app": {"": "write", "cfg/db/": "read", "cfg/secret/": "deny", "tree/1": "deny", "tmp/b": "deny"},
    "dba": {"cfg/db/": "write", "cfg/secret/": "write", "tmp/": "write", "tree/25": "read"},
}
"""The `key_prefix` rules, by the token's secret."""
TOKENS = tuple(KEY_RULES)


def access(token: str, key: str) -> str:
    rules = KEY_RULES[token]
    return rules.get(max(filter(key.startswith, rules), key=len, default=""), "deny")


def may_read(token: str, key: str) -> bool:
    return access(token, key) != "deny"


def may_read_all(token: str, prefix: str) -> bool:
    return all(may_read(token, key) for key in (prefix, *KEY_RULES[token]) if key.startswith(prefix))
