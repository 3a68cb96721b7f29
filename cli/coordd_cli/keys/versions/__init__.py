"""Show the versions of keys, and undo their changes (`coordd.messages.key_versions`)."""
