"""Key versions (`messages/key_versions.py`).

`prefixes` enables them, `recording` adds them, `retention` drops them and `history` lists them. All
changes of their rows go through `store`, which keeps the counts.
"""
