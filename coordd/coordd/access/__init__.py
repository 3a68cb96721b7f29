"""Access control: policy rules, and the authorizer that servers and agents share."""
