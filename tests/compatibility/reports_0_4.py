"""What the commands of 0.4 print with `--json`, and which part of that a program may rely on."""

import json

from typer.testing import CliRunner

from tests.compatibility import command_line, consumer_0_4

# Their values are sentences, or depend on the time or the servers. Only their types are promised.
_VARYING = {"advice", "change", "command", "found", "notes", "oldest", "summary", "time"}
_IDENTIFYING = ("kind", "topic")  # of items in a list to which a release may add
# Since 0.19, `calls list --scheduled` also shows the timers that are due or being retried.
_GROWING = (".remedies", "calls list of scheduled timers.output")


def commands(uri, kafka):
    """Return each command's arguments, by a name for it."""
    consumer = (consumer_0_4.REFERENCE, "--kafka", kafka)
    outbox = "tests.compatibility.outbox_0_3:app"
    checkout = "tests.compatibility.handlers_0_3:app"
    return {
        "status of a consumer": ("status", *consumer),
        "status of an outbox": ("status", outbox),
        "dead-letters list": ("dead-letters", "list", *consumer),
        "dead-letters show": ("dead-letters", "show", *consumer, "--origin", "sales/0/1"),
        "records show": ("records", "show", checkout, "with_argument", "model", "never used"),
        "records show of a batch": ("records", "show", "tests.compatibility.handlers_0_4:app", "orders", "orders/1/2"),
        "calls list": ("calls", "list", outbox),
        "doctor": ("doctor", uri, "--kafka", kafka),
    }


def run(arguments):
    """Return a command's exit status, and the JSON values that it prints."""
    result = CliRunner().invoke(command_line._application(), [*arguments, "--json"], catch_exceptions=False)
    values, text = [], result.stdout.strip()
    while text:
        value, end = json.JSONDecoder().raw_decode(text)
        values.append(value)
        text = text[end:].strip()
    return {"status": int(result.exit_code), "output": values}


def differences(released, current, path=""):
    """Yield where a program that reads the released output would go wrong with the current one. Additions are allowed."""
    if path.rpartition(".")[2] in _VARYING:
        if released is not None and type(current) is not type(released):
            yield f"{path}: {current!r} is no {type(released).__name__}"
    elif isinstance(released, dict) and isinstance(current, dict):
        for name, value in released.items():
            yield from differences(value, current[name], f"{path}.{name}") if name in current else [f"{path}.{name} is missing"]
    elif isinstance(released, list) and isinstance(current, list) and _may_grow(released, path):
        for index, item in enumerate(released):
            if all(any(differences(item, candidate)) for candidate in current):
                yield f"{path}[{index}]: nothing is like {item!r} in {current!r}"
    elif isinstance(released, list) and isinstance(current, list) and len(released) == len(current):
        for index, pair in enumerate(zip(released, current, strict=True)):
            yield from differences(*pair, f"{path}[{index}]")
    elif (type(current), current) != (type(released), released):
        yield f"{path}: {current!r} instead of {released!r}"


def _may_grow(items, path):
    is_identified = bool(items) and all(isinstance(item, dict) and item.keys() & _IDENTIFYING for item in items)
    return is_identified or path.endswith(_GROWING)
