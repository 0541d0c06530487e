"""The `frozendict` of Python 3.15, for tests with the marker `python_3_15`."""

import builtins

# On 3.14 those tests are deselected, but their modules must still be importable.
frozendict = getattr(builtins, "frozendict", dict)
