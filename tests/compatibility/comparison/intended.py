"""The corrections by which the working tree may differ from the last release.

Each function here returns the one observation that a correction leads to; see `Intended.now`.
"""

from tests.compatibility.comparison.differences import UNCHANGED, Intended


def becomes(aspect, observation):
    return lambda difference, candidate: observation if difference.aspect == aspect else UNCHANGED


def as_if_uncompared(difference, candidate):
    case = difference.case.replace("argument / async", "uncompared argument / sync")
    return candidate[case].get(difference.aspect, UNCHANGED)


INTENDED: list[Intended] = [
    Intended(
        "A Protobuf message is compared, and no longer refused as an argument",
        "calls",
        "argument / async / Protobuf( in a dict| in a model)? / .*",
        as_if_uncompared,
    ),
]
