"""`coordctl demo`: show a whole cluster on this host, step by step.

Everything is done as an operator would do it, by separate processes whose command lines are
printed. From coordd itself, the demo uses only what starts processes and asks DNS.

- `steps.py` says what is shown, and in which order, and runs it.
- `stage.py` has the directory and the daemons.
- `shell.py` prints and runs the commands.
- `report.py` prints what the steps show.
"""
