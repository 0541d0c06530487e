"""What commands say about the effects outside MongoDB that running a handler sets off.

Which functions a handler calls, and whether it publishes, shows only when it runs. So the commands
name the kinds of effect that the app can have, but no function: this handler may never call it.
"""

from saferetry._worker.outbox.store import TIMER_PREFIX
from saferetry._worker.registry import Registry


def has_timers(registry: Registry) -> bool:
    """Return whether the app has a function with `@app.timer`."""
    return any(name.startswith(TIMER_PREFIX) for name in registry.functions)


def outgoing_effects(registry: Registry | None) -> str:
    """Name what the app's handlers can send out. Without a registry, its functions are unknown."""
    if registry is not None and not registry.functions:
        return "published messages"
    if registry is not None and has_timers(registry):
        return "after-commit calls, timers and published messages"
    return "after-commit calls and published messages"


def forgone_effects(registry: Registry) -> str:
    """Return the warning for a command that gives messages up."""
    calls = ", including any after-commit calls" if registry.functions else ""
    return f"They will never take effect, and whatever they would send will never go out{calls}."


def repeated_effects(registry: Registry | None) -> str:
    """Return the warning for a command that makes completed work run again."""
    return (
        f"Any {outgoing_effects(registry)} of that work will go out again. They get new IDs, so "
        "their receivers cannot recognize them as repeats. Whatever else it does outside MongoDB "
        "is repeated too."
    )
