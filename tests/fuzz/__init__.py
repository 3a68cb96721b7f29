"""Fuzz targets for the parsers that are written in this project.

`targets.py` is the table. `python -m tests.fuzz` runs it with atheris, and `test_targets.py` runs it on seeded
mutations and on the inputs in `findings.py`. Targets run in process, and open no network connection.
"""
