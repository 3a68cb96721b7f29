"""Which cluster the agent belongs to: its enrolment, its servers, and the guard against other clusters."""
