"""The site's sidebar and Markdown, from small inputs. tests/e2e/site builds the real site."""

import pytest

from release import site, site_markdown
from release.tools import BuildError

README = """\
| Not | [the table](docs/b.md) |

## Documentation

| | |
|---|---|
| **Use it** | [b](docs/b.md) · [a](docs/a.md#top) |
| **Look it up** | [all](docs/reference/README.md) · [x](docs/reference/x.md) |
"""
PAGES = {
    "README.md": README,
    "docs/reference/README.md": "| Keys | [z](z.md) · [x](x.md) · [y](y.md) |\n| Listed | [x](x.md) |\n",
    **{f"docs/{name}.md": "" for name in ("a", "b", "reference/x", "reference/y", "reference/z")},
}


def test_sidebar_has_each_page_once_in_the_order_of_the_tables() -> None:
    reference = ["docs/reference/README.md", {"Keys": ["docs/reference/z.md", "docs/reference/y.md"]}]
    assert site.sidebar(PAGES) == [
        "README.md",
        {"Use it": ["docs/b.md", "docs/a.md"]},
        {"Look it up": [{"Reference": reference}, "docs/reference/x.md"]},
    ]


def test_page_that_no_table_lists_fails_the_build() -> None:
    with pytest.raises(BuildError, match=r"not in the sidebar: docs/new\.md;"):
        site.sidebar(PAGES | {"docs/new.md": ""})


def test_example_in_a_list_keeps_its_content() -> None:
    page = "1. Run:\n   ```sh h1\n   - a\n     | `\\|`\n   ```\n"
    assert site_markdown.convert(page) == '\n1. Run:\n    ```sh title="on h1"\n    - a\n      | `\\|`\n    ```\n'
