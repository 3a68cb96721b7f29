"""coordctl's commands, with a module or package for each command group.

`--help` prints the docstring of a function under `@command`. These modules keep their top-level
imports cheap, because `coordctl --help` loads all of them.
"""
