"""The corrections by which the working tree may differ from the last release.

Each function here returns the one observation that a correction leads to; see `Intended.now`.
"""

from tests.compatibility.comparison.differences import UNCHANGED, Intended


def becomes(aspect, observation):
    return lambda difference, candidate: observation if difference.aspect == aspect else UNCHANGED


INTENDED: list[Intended] = [
    Intended(
        "A value whose __getattr__ fails is refused like any class that BSON lacks",
        "values",
        "(result|after-commit argument) / dict with attributes",
        becomes("outcomes", ["raises ConfigurationError"] * 2),
    ),
    Intended(
        "Such a value is refused in that way under a declared type too",
        "values",
        "declared (result|after-commit argument) / dict with attributes",
        becomes("outcomes", ["raises UnusableValueError"] * 2),
    ),
]
