"""What programs in Go answer: recorded once for random input, and compared with ours at every run.

`recording.py` makes the records anew. That needs Go; the tests do not.
"""
