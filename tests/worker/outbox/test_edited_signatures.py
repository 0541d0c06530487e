"""What each edit of a signature does to stored calls, in both directions of a deployment.

The signatures and calls are drawn from a seed. Each parameter has a meaning, which an edit keeps
whatever becomes of its name and place. A call ends *right* if each meaning gets the value that was
passed for it, *loud* if it raises `StoredValueError` and does not run, and otherwise *wrong*.
"""

import itertools
import random
from dataclasses import dataclass, replace
from inspect import Parameter, Signature

import pytest

from saferetry._worker.outbox.calls.arguments import ArgumentCodec
from saferetry.errors import StoredValueError
from saferetry.testing import MockClient

SEED = 1
ROUNDS = 100
RIGHT, LOUD, WRONG = "right", "loud", "wrong"
CLIENT = MockClient()
ONLY_POSITION, EITHER, ARGS, ONLY_KEYWORD = (
    Parameter.POSITIONAL_ONLY,
    Parameter.POSITIONAL_OR_KEYWORD,
    Parameter.VAR_POSITIONAL,
    Parameter.KEYWORD_ONLY,
)

_numbers = itertools.count()


@dataclass(frozen=True)
class Meant:
    """A parameter, and what its author means by it."""

    meaning: int
    name: str
    kind: object
    default: object


def new(kind, *, has_default):
    number = next(_numbers)
    return Meant(number, f"p{number}", kind, "default" if has_default else Parameter.empty)


def signature_of(parameters):
    return Signature([Parameter(each.name, each.kind, default=each.default) for each in parameters])


def is_valid(parameters):
    try:
        signature_of(parameters)
    except ValueError:
        return False
    return True


def draw_parameters(rng):
    while True:
        kinds = rng.choices([ONLY_POSITION, EITHER, ONLY_KEYWORD], [1, 5, 2], k=rng.randint(2, 4))
        parameters = [new(kind, has_default=rng.random() < 0.5) for kind in kinds]
        if rng.random() < 0.2:
            parameters.append(new(ARGS, has_default=False))
        parameters.sort(key=lambda each: each.kind)
        if is_valid(parameters):
            return parameters


def draw_call(rng, parameters):
    """Return a call's arguments, and the value that it passes for each meaning."""
    while True:
        args, kwargs, passed = [], {}, {}
        is_by_position = True
        for each in parameters:
            value = f"for {each.meaning}"
            if each.kind is ARGS:
                if is_by_position and rng.random() < 0.7:
                    args.append(value)
                    passed[each.meaning] = (value,)
                continue
            if each.default is not Parameter.empty and rng.random() < 0.4:
                is_by_position = False
                continue
            passed[each.meaning] = value
            is_by_position &= each.kind is ONLY_POSITION or (
                each.kind is EITHER and rng.random() < 0.8
            )
            if is_by_position:
                args.append(value)
            else:
                kwargs[each.name] = value
        if not any(each.kind is ONLY_POSITION and each.name in kwargs for each in parameters):
            return args, kwargs, passed


def codec_of(parameters):
    def work(): ...

    work.__signature__ = signature_of(parameters)
    return ArgumentCodec(work, "work")


def outcome(rng, storing, running, *, has_names=True):
    args, kwargs, passed = draw_call(rng, storing)
    stored = codec_of(storing).encode(args, kwargs, CLIENT)
    if not has_names:
        del stored["parameters"]
    try:
        args, kwargs = codec_of(running).decode(stored, CLIENT)
    except StoredValueError:
        return LOUD
    bound = signature_of(running).bind(*args, **kwargs)
    bound.apply_defaults()
    got = {each.meaning: bound.arguments[each.name] for each in running}
    left_out = {each.meaning: () if each.kind is ARGS else each.default for each in running}
    left_out |= {
        each.meaning: each.default for each in storing if each.default is not Parameter.empty
    }
    expected = {meaning: left_out[meaning] for meaning in got} | passed
    return RIGHT if got == expected else WRONG


# Each edit changes a list of parameters at two places, neither of which holds `*args`.
def add_with_default(parameters, at, _):
    parameters.insert(at, new(parameters[at].kind, has_default=True))


def append_with_default(parameters, *_):
    kind = EITHER if parameters[-1].kind <= EITHER else ONLY_KEYWORD
    parameters.append(new(kind, has_default=True))


def add_without_default(parameters, at, _):
    parameters.insert(at, new(parameters[at].kind, has_default=False))


def remove(parameters, at, _):
    del parameters[at]


def reorder(parameters, at, other):
    first, second = parameters[at], parameters[other]
    parameters[at] = replace(second, kind=first.kind)
    parameters[other] = replace(first, kind=second.kind)


def make_keyword_only(parameters, at, _):
    parameters.append(replace(parameters.pop(at), kind=ONLY_KEYWORD))


def make_positional_only(parameters, at, _):
    for place, each in enumerate(parameters[: at + 1]):
        if each.kind is not ARGS:
            parameters[place] = replace(each, kind=ONLY_POSITION)


def rename(parameters, at, _):
    parameters[at] = replace(parameters[at], name=f"p{next(_numbers)}")


def replace_in_place(parameters, at, _):
    parameters[at] = new(parameters[at].kind, has_default=parameters[at].default == "default")


def rename_and_insert(parameters, at, other):
    rename(parameters, at, other)
    add_with_default(parameters, at, other)


def exchange_names(parameters, at, other):
    first, second = parameters[at], parameters[other]
    parameters[at] = replace(first, name=second.name)
    parameters[other] = replace(second, name=first.name)


def change_default(parameters, at, _):
    if parameters[at].default == "default":
        parameters[at] = replace(parameters[at], default="another")


def edited(rng, parameters, edit):
    """Return the parameters after an edit, or None if Python would refuse them."""
    places = [at for at, each in enumerate(parameters) if each.kind is not ARGS]
    if len(places) < 2:
        return None
    result = list(parameters)
    edit(result, *rng.sample(places, 2))
    return result if is_valid(result) else None


def outcomes(*edits, rounds=ROUNDS, **options):
    """Return the outcomes of old calls on a new worker, and those of new calls on an old one."""
    rng = random.Random(SEED)
    forward, backward = [], []
    while len(forward) < rounds:
        before = after = draw_parameters(rng)
        for edit in edits:
            after = after and edited(rng, after, edit)
        if after:
            forward.append(outcome(rng, before, after, **options))
            backward.append(outcome(rng, after, before, **options))
    return set(forward), set(backward)


# An old worker refuses a call that passes a new parameter, which a new worker then runs.
SAFE = {
    append_with_default: ({RIGHT}, {RIGHT, LOUD}),
    add_with_default: ({RIGHT}, {RIGHT, LOUD}),
    reorder: ({RIGHT}, {RIGHT}),
    make_keyword_only: ({RIGHT}, {RIGHT}),
    make_positional_only: ({RIGHT}, {RIGHT}),
}
NEVER_WRONG = {
    rename: ({RIGHT, LOUD}, {RIGHT, LOUD}),  # loud if its argument was passed by keyword
    remove: ({RIGHT, LOUD}, {RIGHT, LOUD}),
    add_without_default: ({LOUD}, {LOUD}),
}
# The manual warns of these. The first three look exactly like a safe edit.
UNSAFE = {
    replace_in_place: ({RIGHT, LOUD, WRONG}, {RIGHT, LOUD, WRONG}),
    rename_and_insert: ({RIGHT, LOUD, WRONG}, {RIGHT, LOUD, WRONG}),
    exchange_names: ({RIGHT, LOUD, WRONG}, {RIGHT, LOUD, WRONG}),
    change_default: ({RIGHT, WRONG}, {RIGHT, WRONG}),
}


@pytest.mark.parametrize(("edit", "expected"), (SAFE | NEVER_WRONG | UNSAFE).items())
def test_the_outcomes_of_an_edit(edit, expected):
    assert outcomes(edit) == expected


@pytest.mark.parametrize("first", SAFE)
def test_safe_edits_stay_safe_together(first):
    for second in SAFE:
        forward, backward = outcomes(first, second, rounds=20)
        assert (forward, WRONG in backward) == ({RIGHT}, False), second


def test_without_the_stored_parameters_only_appending_is_safe():
    """Release 0.18 neither stores nor reads them."""
    safe = [edit for edit in SAFE if outcomes(edit, has_names=False)[0] == {RIGHT}]
    assert safe == [append_with_default]
    assert outcomes(append_with_default, has_names=False)[1] == {RIGHT, LOUD}
    assert WRONG in outcomes(add_with_default, has_names=False)[0]
