"""`coordctl acl sync` and `acl export`."""
