"""Former names of commands and flags. They keep working, but `--help` and completion omit them.

Each table maps the words that precede the name on the command line to {former name: current name}.
"""

from collections.abc import Mapping

COMMANDS: Mapping[str, Mapping[str, str]] = {
    "": {"keys": "keygen"},
    "kv": {"aside": "conflicts", "copies": "mirrors"},
}

FLAGS: Mapping[str, Mapping[str, str]] = {
    "lock": {"--places": "--limit"},
}
