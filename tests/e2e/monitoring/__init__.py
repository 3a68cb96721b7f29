"""The shipped alerts and dashboard, with a real Prometheus that scrapes real clusters."""
