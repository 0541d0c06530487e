"""What commands say about the effects outside MongoDB that running a handler sets off.

Which after-commit functions a handler calls, and whether it publishes, shows only when it runs. So
the commands name all the app's functions, and allow for published messages.
"""

from saferetry._registry import Registry


def outgoing_effects(registry: Registry | None) -> str:
    """Name what the app's handlers can send out. Without a registry, its functions are unknown."""
    if registry is None:
        return "after-commit calls and published messages"
    if not registry.functions:
        return "published messages"
    return f"{_calls_of(registry)} and published messages"


def forgone_effects(registry: Registry) -> str:
    """Return the warning for a command that gives messages up."""
    calls = f", including {_calls_of(registry)}" if registry.functions else ""
    return f"They will never take effect, and whatever they would send will never go out{calls}."


def repeated_effects(registry: Registry | None) -> str:
    """Return the warning for a command that makes completed work run again."""
    return (
        f"Any {outgoing_effects(registry)} of that work will go out again. They get new IDs, so "
        "their receivers cannot recognize them as repeats. Whatever else it does outside MongoDB "
        "is repeated too."
    )


def _calls_of(registry: Registry) -> str:
    return f"after-commit calls ({', '.join(sorted(registry.functions))})"
