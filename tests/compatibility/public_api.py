"""Describes the installed saferetry's public API as plain data, and compares such descriptions."""

import dataclasses
import importlib.metadata
import inspect
import pkgutil
import sys

import typer.main

_POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")


def describe(name):
    """Describe what a name such as "saferetry:App.once" refers to."""
    value = pkgutil.resolve_name(name)
    description = {"name": name, "parameters": [], "bases": [], "attributes": []}
    if inspect.isclass(value):
        description["bases"] = [base.__name__ for base in value.__mro__[1:] if _is_public_base(base)]
        if dataclasses.is_dataclass(value):
            description["attributes"] = [field.name for field in dataclasses.fields(value)]
        value = value.__init__
    if inspect.isfunction(value):
        description["parameters"] = parameters_of(value)
    return description


def _is_public_base(base):
    return issubclass(base, BaseException) or base.__name__.endswith("MongoClient")


def parameters_of(function):
    described = []
    for parameter in inspect.signature(function).parameters.values():
        default = None if parameter.default is parameter.empty else repr(parameter.default)
        described.append({"name": parameter.name, "kind": parameter.kind.name, "default": default})
    return described


def broken_parameters(released, current):
    """Return the parameters because of which a call that fitted the released signature now fails or means something else."""
    broken = []
    by_name = {parameter["name"]: parameter for parameter in current}
    for position, old in enumerate(released):
        if old["kind"].startswith("VAR_"):
            is_kept = any(parameter["kind"] == old["kind"] for parameter in current)
        else:
            new = by_name.pop(old["name"], None)
            is_kept = (
                new is not None
                and new["kind"] in (old["kind"], "POSITIONAL_OR_KEYWORD")
                and old["default"] in (None, new["default"])
                and (old["kind"] not in _POSITIONAL or current.index(new) == position)
            )
        if not is_kept:
            broken.append(old["name"])
    now_required = [name for name, new in by_name.items() if new["default"] is None and not new["kind"].startswith("VAR_")]
    return broken + now_required


def commands():
    """Describe each command of the console script."""
    (script,) = importlib.metadata.entry_points(group="console_scripts", name="saferetry")
    group = typer.main.get_command(sys.modules[script.load().__module__].app)
    described = []
    for name, command in group.commands.items():
        options = [parameter for parameter in command.params if parameter.param_type_name == "option"]
        described.append(
            {
                "name": name,
                "arguments": [parameter.name for parameter in command.params if parameter not in options],
                "options": [flag if option.is_flag else f"{flag} VALUE" for option in options for flag in option.opts],
                "required": [parameter.opts[0] for parameter in command.params if parameter.required],
                "environment": [parameter.envvar for parameter in command.params if parameter.envvar],
            }
        )
    return described
