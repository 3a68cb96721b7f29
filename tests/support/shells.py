"""Pastes a printed command into a real shell."""

import os
import subprocess
from pathlib import Path

ODD_NAMES = (
    "s;touch X;",
    "$(touch X)",
    "a`touch X`b",
    "it's';touch X;'",
    'two  "words" *',
    "line\ntouch X\n",
    "\\';touch X;\x1b[2J'",
    "!! ~ {a,b} #",
    "grüß\u202e\u00a07",
    "--server=elsewhere",
    "-x;touch X",
)


def pasted(line: str, directory: Path, shell: str = "bash") -> list[str]:
    """Return the arguments that the line gives its program, which is a stand-in. Assert that nothing else ran."""
    empty = directory / "shell"
    empty.mkdir(exist_ok=True)
    script = f"{line.split()[0]}() {{ printf '%s\\0' \"$@\"; }}\n{line}\n"
    done = subprocess.run([shell], input=os.fsencode(script), cwd=empty, capture_output=True, timeout=60, check=False)
    assert (done.stderr, list(empty.iterdir())) == (b"", []), line
    return os.fsdecode(done.stdout).split("\0")[:-1]


def operands(arguments: list[str]) -> list[str]:
    """Return the arguments that a program does not read as options."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    return [word for word in arguments[:end] if not word.startswith("-")] + arguments[end + 1 :]
