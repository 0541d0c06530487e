"""Finds the differences between two sets of observations, and sorts out the intended ones."""

import re
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

_ABSENT = "(not observed)"
UNCHANGED = object()


@dataclass(frozen=True)
class Difference:
    """One observation of one case, on which the release and the candidate disagree."""

    case: str
    aspect: str
    released: object
    candidate: object


@dataclass(frozen=True)
class Intended:
    """A correction of what the last release does.

    Attributes:
        reason: Why the behaviour has changed.
        section: The section of the corpus in which it shows.
        cases: A regular expression for the rest of the name of each case that it changes.
        now: Takes a difference and all observations of the candidate, and returns the new
            observation, or `UNCHANGED` if the correction does not affect it. No other is excused.
    """

    reason: str
    section: str
    cases: str
    now: Callable[[Difference, dict], object]

    def explains(self, difference, candidate):
        is_covered = re.fullmatch(f"{self.section} / (?:{self.cases})", difference.case)
        return bool(is_covered) and difference.candidate == self.now(difference, candidate)


def differences(released, candidate):
    """Compare two dicts of each case's observations."""
    found = []
    for case in released | candidate:
        before, after = released.get(case, {}), candidate.get(case, {})
        for aspect in before | after:
            old, new = before.get(aspect, _ABSENT), after.get(aspect, _ABSENT)
            if _is_cost(old) and _is_cost(new):
                if new["cost"] > old["factor"] * old["cost"] + old["slack"]:
                    found.append(Difference(case, aspect, old["cost"], new["cost"]))
            elif old != new:
                found.append(Difference(case, aspect, old, new))
    return found


def _is_cost(observation):
    return isinstance(observation, dict) and "cost" in observation


def unexplained(found, intended, candidate):
    return [each for each in found if not any(x.explains(each, candidate) for x in intended)]


def stale(found, intended, candidate):
    return [x for x in intended if not any(x.explains(each, candidate) for each in found)]


def report(found):
    """Return the differences as text. Cases that have changed in the same way are listed together."""
    groups = defaultdict(list)
    for each in found:
        change = f"{each.aspect}\n  release:   {each.released}\n  candidate: {each.candidate}"
        groups[change].append(f"    {each.case}")
    return "\n\n".join("\n".join([change, *cases]) for change, cases in groups.items())
