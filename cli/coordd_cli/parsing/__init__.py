"""What stands on a command line: nouns, options, values, and help with them."""
