"""coordctl's entry point. It sets up the process before the slow imports."""

import atexit
import gc

from coordd.processes.process import begin


def main() -> None:
    begin()
    atexit.register(gc.freeze)  # otherwise the interpreter's exit traverses every module several times
    from coordd_cli.program import run

    run()


if __name__ == "__main__":
    main()
