"""coordctl's commands, with a module or package for each command group.

`index.py` lists the top-level commands, with the first paragraph of their help. `--help` also prints the
docstring of a function under `@command`. All verbs of a noun are imported together, so what only one of
them needs is imported inside its function.
"""
