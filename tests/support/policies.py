"""Large policies: write access to one prefix for each of many applications."""

import json
from hashlib import sha256


def prefix(number: int, team: str = "payments") -> str:
    return f"teams/{team}/environments/production/apps/{sha256(b'%d' % number).hexdigest()[:20]}/"


def hcl_policy(count: int = 10_000, team: str = "payments") -> str:
    """Return rules of three lines each. 10,000 of them have 1 MB."""
    return "".join(f'key_prefix "{prefix(number, team)}" {{\n  policy = "write"\n}}\n' for number in range(count))


def native_policy(count: int = 10_000, team: str = "payments") -> str:
    return json.dumps({"key_prefix": {prefix(number, team): "write" for number in range(count)}})


def short_rules(count: int, team: str = "") -> str:
    return json.dumps({"key": {f"{team}{number}": "read" for number in range(count)}})
