"""coordctl: the command line for operators and scripts."""

import coordd  # noqa: F401  installs the import hook for former names
