"""The guard, which refuses an application's retry of a write that would take effect twice."""
