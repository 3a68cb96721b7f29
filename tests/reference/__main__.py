"""Write the reference pages, or only those named: `python -m tests.reference settings cli`."""

import sys

from tests.reference.pages import DIRECTORY, PAGES
from tests.support.runner.installed_copy import find_difference

if __name__ == "__main__":
    if difference := find_difference():
        sys.exit(difference)
    for name in sys.argv[1:] or PAGES:
        (DIRECTORY / f"{name}.md").write_text(PAGES[name](), encoding="utf-8")
