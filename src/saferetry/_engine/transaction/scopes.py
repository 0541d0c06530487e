"""The calls, savepoints and inner transactions that the running code is nested in.

Child tasks inherit these variables, and so stay in their scopes even if they outlive the handler.
"""

from contextvars import ContextVar

# The scopes that enclose the running code: the digest of each idempotent call, and a unique object
# for each savepoint. Statements are attributed to them.
active_scopes: ContextVar[frozenset[object]] = ContextVar("saferetry_scopes", default=frozenset())

# The savepoints of the inner transactions that the running code has started, even if they have
# ended. They are not in `active_scopes`, because only statements with their session belong to them.
started_here: ContextVar[frozenset[object]] = ContextVar("saferetry_inner", default=frozenset())
