"""The file in which a migration tells the agent where Consul's configuration was.

It is in the directory of the agent's configuration file. Each line is the absolute path of one of
Consul's `-config-dir` or `-config-file` arguments, or a comment that begins with `#`. The agent
reports Consul's files that were changed or deleted after this file.
"""

import os
from collections.abc import Iterable
from pathlib import Path

CONSUL_PATHS_FILE = "consul-paths"
MAX_PATHS = 100
"""The agent's event loop waits while the paths are examined."""


def consul_paths_text(paths: Iterable[Path]) -> str:
    """Return the file's content. Too many paths, as from a shell's wildcard, are replaced by their directories."""
    listed = [Path(name) for name in map(os.path.abspath, paths) if name.isprintable()]
    if len(listed) > MAX_PATHS:
        listed = [*dict.fromkeys(path.parent if path.suffix else path for path in listed)][:MAX_PATHS]
    comment = "# The agent does not read these paths, so a reload fails while they have a file newer than this one."
    return "".join(f"{line}\n" for line in (comment, *listed))
