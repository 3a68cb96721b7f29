"""The methods of `Client`, and what is built on them. Generated from `_async`, except for
`shell.py`: make changes there."""
