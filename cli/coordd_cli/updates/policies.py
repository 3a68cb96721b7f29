"""Warnings for policies that grant more than they seem to."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress

from coordd.access.policy import with_acl_read
from coordd.errors import CoorddError
from coordd.messages.query import ListPolicies, Policies, PolicyInfo
from coordd.processes.advice import shell_command
from coordd_cli.call import Call
from coordd_cli.updates.losses import OptionalReader

_DERIVED_ID = re.compile(r"\w{8}-\w{4}-5\w{3}-\w{4}-\w{12}")
"""A policy of feature level 1 has a UUID of version 5, derived from its name. Later policies get random ones."""


def rule_warnings(text: str, native: str) -> Iterator[str]:
    """Yield a warning for each kind of likely mistake. `native` is the valid JSON form of `text`."""
    if not text.strip():
        yield "warning: the rules are empty, so the policy grants and denies nothing; to confirm that, write {}"
    for resource, levels in json.loads(native.strip() or "{}").items():
        names = levels if isinstance(levels, dict) and resource != "key_range" else {}
        if name := next((name for name in names if name.endswith("*")), ""):
            prefix_rule = f'{resource.removesuffix("_prefix")}_prefix "{name.rstrip("*")}"'
            yield f'warning: the * in {resource} "{name}" is not a wildcard; to match a prefix, write {prefix_rule}'
        restricted = (name for name, level in names.items() if level != "write" and resource in ("key", "key_prefix"))
        if name := next((name for name in restricted if name.startswith("/") and name[1:] not in names), ""):
            yield (
                f'warning: {resource} "{name}" applies only to keys with a leading slash, not to "{name[1:]}"; '
                "Consul's clients drop that slash, so their keys need a rule without it"
            )


def warn_of_similar_name(call: Call, name: str) -> None:
    """Warn if the name of a new policy differs from another's only in case. Errors are ignored."""
    with suppress(CoorddError):
        for info in OptionalReader(call).read(ListPolicies(matching=(name,), brief=True), Policies).policies:
            if info.name != name and info.name.lower() == name.lower():
                call.render.note(f"warning: policy {info.name} is a different policy, and its rules stay in force")


def warn_of_implied_acl_read(call: Call, policy: PolicyInfo, rules: str) -> None:
    """Warn if the policy has the form of feature level 1, in which an `operator` rule includes acl:read."""
    # A policy keeps its id when `policy write` converts it, and a later `policy put` erases the text.
    has_old_id = not policy.id or _DERIVED_ID.fullmatch(policy.id)
    if has_old_id and not policy.text and with_acl_read(rules) != rules:
        write = shell_command("coordctl acl policy write {}", policy.name)
        call.render.note(
            f"warning: policy {policy.name} was created in the form of feature level 1, so its operator rule "
            f"also grants acl:read, unless `{write}` has replaced it since"
        )
