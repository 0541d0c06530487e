"""What a `type` alias stands for."""

from typing import Annotated, Literal

import pytest
from pydantic import BaseModel

from saferetry._values.hints import meaning_of, members_behind_aliases, parts_of, without_aliases


class Page[T](BaseModel):
    items: list[T]


type Line = str
type Text = Line
type Nothing = None
type Same[T] = T
type Maybe[T] = T | None
type Swapped[K, V] = dict[V, K]
type Pair[A = int, B = list[A]] = tuple[A, B]
type Pages[T] = list[Page[T]]
type Noted[T] = Annotated[list[T], "note"]
type Kind[T] = tuple[Literal["a"], T]
type Quoted = list["Line"]
type Tree = int | list[Tree]
type Circular = Circular
type Endless = int | Endless
type Unresolved = Undefined  # noqa: F821
type Growing[T] = T | Growing[list[T]]
type Row[*Ts] = tuple[int, *Ts]


@pytest.mark.parametrize(
    ("alias", "meaning"),
    [
        (Text, str),
        (Nothing, type(None)),
        (Same[Line], str),
        (Maybe[int], int | None),
        (Swapped[int, str], dict[str, int]),
        (Pair, tuple[int, list[int]]),
        (Pair[str], tuple[str, list[str]]),
        (Pages[int], list[Page[int]]),
        (Noted[int], Annotated[list[int], "note"]),
        (Kind[int], tuple[Literal["a"], int]),
        (Row[str, bytes], tuple[int, str, bytes]),
        (Row[()], tuple[int]),
        (Quoted, list[Line]),
        (Tree, int | list[Tree]),
    ],
    ids=str,
)
def test_an_alias_stands_for_its_value(alias, meaning):
    assert meaning_of(alias) == meaning


@pytest.mark.parametrize("annotation", [list[Line], Circular, Unresolved], ids=str)
def test_what_is_no_alias_or_cannot_be_resolved_stands_for_itself(annotation):
    assert meaning_of(annotation) is annotation


def test_the_members_of_nested_aliases_are_members_of_the_union():
    members = members_behind_aliases(Maybe[Maybe[Text] | Unresolved] | Endless)
    assert set(members) == {str, type(None), Unresolved, int, Endless}


def test_the_parts_of_an_alias_that_never_ends_are_found():
    assert {str, list[Line]} <= set(parts_of(Growing[Line]))


def test_aliases_are_written_out_until_they_recur():
    assert without_aliases(dict[Text, Maybe[Tree]]) == dict[str, int | list[Tree] | None]
