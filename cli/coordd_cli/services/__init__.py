"""Services and checks: registration, drains and rolling restarts."""
