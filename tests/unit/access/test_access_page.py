"""The policies in docs/access.md parse, and allow what the page says."""

import re
from pathlib import Path

from coordd.access.authorizer import Authorizer
from coordd.access.consul_rules import rules_of
from coordd.access.rules import parse_rules

PAGE = (Path(__file__).parents[3] / "docs" / "access.md").read_text(encoding="utf-8")


def test_every_documented_policy_parses() -> None:
    cells = re.findall(r"\| (?:and )?`(\w+ (?:=|\"[^`]*\{)[^`]*)` \|$", PAGE, re.MULTILINE)
    assert len(cells) == PAGE.partition("| Rules |")[2].partition("\n\n")[0].count("\n| ")
    for cell in cells:
        parse_rules(rules_of(cell))


def test_first_example_allows_what_the_docs_say() -> None:
    example = re.search(r"```hcl\n(.*?)```", PAGE, re.DOTALL)
    assert example
    token = Authorizer([parse_rules(rules_of(example[1]))])
    assert token.allows("key", "app/color", "read")
    assert not token.allows("key", "app/color", "write")
    assert token.allows("key", "app/limit", "write")
    assert not token.allows("key", "app/secret/x", "read")
