"""`coordctl group`, and how it moves keys between clusters."""
