"""Where the parts of coordd meet: each thing that users keep goes through each event that happens to clusters.

The things are in `features.py`, the events in `events.py`, and outcomes that differ from what users saw before, but are
right, in `accepted.py`. All are lines of text, which `steps.py` carries out on real servers and agents.

A new thing or event lands with its row. What a user sees of a thing must not change by itself: indexes and times are
left out. If a program holds it, `meanwhile` says how that ends, and `free` what the next one types: that makes a second
row, in which the holder dies during the event.
"""
