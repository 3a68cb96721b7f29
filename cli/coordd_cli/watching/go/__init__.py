"""Templates of consul-template, in Go's template language.

`go_template.py` parses the language, `go_evaluation.py` renders, and `template_functions.py` has the functions.
"""
