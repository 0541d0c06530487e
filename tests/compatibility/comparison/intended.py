"""The corrections by which the working tree may differ from the last release.

Each function here returns the one observation that a correction leads to; see `Intended.now`.
"""

from tests.compatibility.comparison.differences import UNCHANGED, Intended


def becomes(aspect, observation):
    return lambda difference, candidate: observation if difference.aspect == aspect else UNCHANGED


INTENDED: list[Intended] = []
