"""Matches a stored call's arguments to the parameters that its function has now.

One release of a program stores a call, and an older or newer one may run it. So a call stores its
function's parameters, and each argument goes to the parameter with its name. If that name is gone,
an argument that was passed by position goes to the newly named parameter in its place, as after a
renaming. Any other argument is refused, because a guess could swap two accounts or two amounts.
"""

from collections.abc import Collection
from inspect import Parameter, Signature

# Where a call has an argument: its position or its keyword.
type Slot = int | str


class UnmatchedArgumentError(Exception):
    """A stored argument has no parameter of its own. The message is a clause that says why."""


class Parameters:
    """The names and kinds of a function's parameters, without their defaults and annotations.

    Attributes:
        text: their stored form, in Python's syntax, such as `order, /, cents, *lines, note`.
        positional: the names that take one argument by position, in their order.
        keywords: the names that take an argument by keyword.
        names: all names but that of `**kwargs`. That of `*args` has its star.
        variadic: the name of `*args`, if there is one.
        has_kwargs: whether there is a `**kwargs`.
    """

    def __init__(self, text: str) -> None:
        self.text = text
        words = text.split(", ") if text else []
        first_star = next((at for at, word in enumerate(words) if word[0] == "*"), len(words))
        after_slash = words.index("/") + 1 if "/" in words else 0
        self.positional = [word for word in words[:first_star] if word != "/"]
        self.keywords = {word for word in words[after_slash:] if word[0] != "*"}
        self.names = {word for word in words if word.removeprefix("*").isidentifier()}
        self.variadic = next((name for name in self.names if name[0] == "*"), None)
        self.has_kwargs = "**" in text

    @classmethod
    def of(cls, signature: Signature) -> Parameters:
        """Return the parameters of a signature."""
        bare = [Parameter(each.name, each.kind) for each in signature.parameters.values()]
        return cls(str(Signature(bare))[1:-1])

    def at(self, position: int) -> str | None:
        """Return the name of the parameter that takes the argument at a position, if any does."""
        return self.positional[position] if position < len(self.positional) else self.variadic


def rearrange(
    former: Parameters, present: Parameters, count: int, keywords: Collection[str]
) -> tuple[list[Slot | None], dict[str, Slot]]:
    """Return the stored slots to pass by position, and those to pass by keyword.

    An argument is passed as it was if it can be, because a decorator may look for it there. Among
    the positions, None stands for a parameter that has no argument, but cannot be skipped.

    Args:
        former: the parameters with which the call was stored.
        present: those that the function has now.
        count: how many arguments the call has by position.
        keywords: the names of its other arguments.

    Raises:
        UnmatchedArgumentError: an argument has no parameter, or shares one with another.
    """
    named: dict[str, Slot] = {}
    for_args: list[Slot] = []
    for_kwargs: dict[str, Slot] = {}
    slots: list[Slot] = [*range(count), *keywords]
    for slot in slots:
        name = _parameter_for(slot, former, present)
        if name is None:
            for_kwargs[str(slot)] = slot
        elif name == present.variadic:
            for_args.append(slot)
        elif named.setdefault(name, slot) != slot:
            raise UnmatchedArgumentError(f"two of its arguments would go to {name!r}")
    leading = present.positional if for_args else _passed_by_position(present, named)
    args = [named.pop(name, None) for name in leading]
    return [*args, *for_args], named | for_kwargs


def _parameter_for(slot: Slot, former: Parameters, present: Parameters) -> str | None:
    """Return the name of the parameter that gets an argument, or None for `**kwargs`."""
    if isinstance(slot, str):
        if slot in (present.names if slot in former.keywords else present.keywords):
            return slot
        if present.has_kwargs:
            return None
        raise UnmatchedArgumentError(f"no parameter takes its argument {slot!r}")
    name = former.at(slot)
    if name in present.names:
        return name
    successor = present.at(slot)
    if successor is None or successor in former.names:
        raise UnmatchedArgumentError(f"no parameter takes its argument {name!r}")
    return successor


def _passed_by_position(present: Parameters, named: dict[str, Slot]) -> list[str]:
    """Return the leading parameters: the positional-only ones, and those that came by position."""
    end = 0
    for position, name in enumerate(present.positional):
        if name not in named:
            continue
        if name not in present.keywords or (position == end and isinstance(named[name], int)):
            end = position + 1
    return present.positional[:end]
