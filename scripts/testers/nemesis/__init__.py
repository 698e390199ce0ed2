"""A Jepsen-style test: a workload, faults, and rules for the history."""
