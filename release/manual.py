"""Selects the files of the user's manual. They keep the repository's layout, and so their relative links."""

import functools
import os
import re
from pathlib import Path

PAGES = ("README.md", "CHANGELOG.md", "SECURITY.md", "docs/*.md", "docs/reference/*.md")
ATTACHMENTS = ("configs", "docs/examples", "docs/images")
"""A file in these directories is included if a page links to it."""
_CODE_OR_LINK = re.compile(
    r"^ *```.*?^ *```|`[^`\n]*`|!?\[(?P<label>[^\[\]]*)\]\((?!\w+:)(?P<path>[^)#\s]+)[^)\s]*\)",
    re.MULTILINE | re.DOTALL,
)


def files(root: Path) -> dict[Path, bytes]:
    """Return the content of each file by its relative path. A link to anything else becomes plain text."""
    pages = sorted(page for pattern in PAGES for page in root.glob(pattern))
    included = {*pages, *(page.parent for page in pages)}
    contents: dict[Path, bytes] = {}

    def convert(page: Path, match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = Path(os.path.normpath(page.parent / match["path"]))
        if target.is_file() and any(target.is_relative_to(root / directory) for directory in ATTACHMENTS):
            contents[target.relative_to(root)] = target.read_bytes()
        elif target not in included:
            return match["label"]
        return match[0]

    for page in pages:
        text = _CODE_OR_LINK.sub(functools.partial(convert, page), page.read_text(encoding="utf-8"))
        contents[page.relative_to(root)] = text.encode()
    return contents
