"""Releases of a user's program, which differ only in the parameters of one function."""

import enum
from dataclasses import dataclass
from decimal import Decimal

from saferetry import App
from saferetry.testing import drain
from tests.support.driving import done


@dataclass
class Account:
    number: int


Currency = enum.Enum("Currency", "EUR JPY")
NAMES = {"Account": Account, "Currency": Currency, "Decimal": Decimal}


class Release:
    """An app whose after-commit function or timer `work` has these parameters.

    Their annotations may use `NAMES` and the further `names`.

    Attributes:
        received: the value of each parameter, for each time that the function has run.
    """

    def __init__(
        self, client, parameters, kind="after_commit", *, is_async=False, app="shop", names=None
    ):
        self.app = App(app, client)
        self.received = []
        names = {**NAMES, **(names or {}), "received": self.received, "done": done}
        define, wait = ("async def", "await ") if is_async else ("def", "")
        exec(
            f"{define} work({parameters}): received.append(locals())\n"
            f"{define} handle(key): {wait}staged.pop()()",
            names,
        )
        self._names = names
        self._handle = self.app.once(key="key")(names["handle"])
        names["work"] = getattr(self.app, kind)(names["work"])
        self._start = "work.after(0, " if kind == "timer" else "work("

    def store(self, arguments, key=1, **values):
        """Commit a call with these arguments, which are given as source text over the values."""
        call = eval(f"lambda: {self._start}{arguments})", self._names | values)  # noqa: S307 - the test's own text
        self._names["staged"] = [call]
        return self._handle(key)

    def run(self):
        """Run the stored calls."""
        return drain(self.app, advance=1)
