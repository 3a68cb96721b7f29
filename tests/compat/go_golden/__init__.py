"""Golden files: the output of Go programs for random input, compared with coordd's in every run.

`recording.py` regenerates them. That needs Go; the tests do not.
"""
