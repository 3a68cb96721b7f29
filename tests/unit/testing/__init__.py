"""What users' own tests are offered."""
