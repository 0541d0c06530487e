"""The corrections by which the working tree may differ from the last release.

Each function here returns the one observation that a correction leads to; see `Intended.now`.
"""

from tests.compatibility.comparison.differences import UNCHANGED, Intended


def becomes(aspect, observation):
    return lambda difference, candidate: observation if difference.aspect == aspect else UNCHANGED


def as_tuples(difference, _candidate):
    return [each.replace("list('ada'", "tuple('ada'") for each in difference.released]


INTENDED = [
    Intended(
        "A tuple without a declared type comes back as a tuple, and not as a list",
        "values",
        "(result|after-commit argument) / named tuple",
        as_tuples,
    ),
]
