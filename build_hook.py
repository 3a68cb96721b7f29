"""Generates `coordd.client._sync` from `coordd.client._async` whenever the package is installed or built.

The client API is written once, as coroutines. The transformation is plain text substitution, as in unasync, so the
blocking version reads like its source in a debugger. After changing `_async`, run `make dev` or `python build_hook.py`.
"""

import re
from pathlib import Path
from typing import Any

CLIENT = Path(__file__).parent / "coordd" / "coordd" / "client"
SOURCE, TWIN = CLIENT / "_async", CLIENT / "_sync"
WRITTEN_TWICE = {"__init__.py", "shell.py"}
"""Modules that are handwritten in both packages."""

WORDS = (
    (r"  # noqa: ASYNC\d+", ""),
    (r"Coroutine\[Any, Any, ([^\[\]]+)\]", r"\1"),
    (r"Awaitable\[(\w+)\]", r"\1"),
    (r"\basync (def|with|for) ", r"\1 "),
    (r"\bawait ", ""),
    (r"\b__a(enter|exit|iter|next)__\b", r"__\1__"),
    (r"\bfollow_async\b", "follow"),
    (r"\brun_once_async\b", "run_once"),
    (r"\baclosing\b", "closing"),
    (r"\banext\b", "next"),
    (r"\baclose\b", "close"),
    (r"\bhandle_async_request\b", "handle_request"),
    (r"\bAsyncByteStream\b", "SyncByteStream"),
    (r"\bAsync(?=[A-Z])", ""),
    (r"\b_async\b", "_sync"),
)


def blocking(path: Path) -> str:
    """Return the blocking form of a module of `_async`."""
    text = path.read_text(encoding="utf-8")
    for pattern, replacement in WORDS:
        text = re.sub(pattern, replacement, text)
    return f"# Made from _async/{path.name} by build_hook.py.\n{text}"


def make() -> None:
    for path in SOURCE.glob("*.py"):
        if path.name not in WRITTEN_TWICE:
            (TWIN / path.name).write_text(blocking(path), encoding="utf-8")


if __name__ == "__main__":
    make()
else:
    from hatchling.builders.hooks.plugin.interface import BuildHookInterface

    class Hook(BuildHookInterface[Any]):
        def initialize(self, version: str, build_data: dict[str, Any]) -> None:
            make()
            build_data["artifacts"].append("coordd/coordd/client/_sync/*.py")
