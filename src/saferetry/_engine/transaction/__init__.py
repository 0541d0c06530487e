"""A handler's transaction, which survives server-side aborts by replaying its statements."""
