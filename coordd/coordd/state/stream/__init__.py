"""The state's side of the change stream: which entries have changed, and how to read them."""
