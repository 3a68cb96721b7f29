"""`coordctl dev` and `coordctl demo`."""
