"""The paths into a call's arguments as a tree, so that their memory does not grow with depth."""

import hashlib
from collections.abc import Iterator
from json.encoder import encode_basestring_ascii as as_json

Path = tuple[str, ...]  # a parameter's name, followed by keys and indexes


class Place:
    """What has been found at one path. There may be millions, so each part is None until needed.

    Args:
        depth: the length of its path.

    Attributes:
        values: descriptions of the values there.
        microseconds: those of the times there.
        document_id: for a mapping its `_id`, which is empty unless it is an ObjectId.
    """

    __slots__ = ("_children", "_depth", "document_id", "microseconds", "values")

    def __init__(self, depth: int = 0) -> None:
        self.values: list[str] | None = None
        self.microseconds: list[str] | None = None
        self.document_id: str | None = None
        self._children: dict[str, Place] | None = None
        self._depth = depth

    def at(self, path: Path) -> Place:
        """Return the place of a path that begins with this one's, and create it if necessary."""
        place = self
        for key in path[self._depth :]:
            children = place._children
            if children is None:
                children = place._children = {}
            if key not in children:
                children[key] = Place(place._depth + 1)
            place = children[key]
        return place

    def descendants(self) -> Iterator[tuple[str, Place]]:
        """Yield the places below this one in the order of their paths.

        Each comes with its path as a JSON array, which lacks the closing bracket.
        """
        pending = [("[", _in_order(self._children or {}))]
        while pending:
            prefix, siblings = pending[-1]
            for key, place in siblings:
                path = prefix + as_json(key)
                yield path, place
                if place._children:
                    pending.append((f"{path}, ", _in_order(place._children)))
                    break
            else:
                pending.pop()


def _in_order(children: dict[str, Place]) -> Iterator[tuple[str, Place]]:
    try:
        return iter(sorted(children.items()))
    except Exception:  # noqa: BLE001 - an enum's own `__lt__` may accept only its members
        return iter(sorted(children.items(), key=lambda child: (type(child[0]).__name__, child)))


class PairHash:
    """The hash of `json.dumps` of a sorted list of paths with texts, which is never built.

    Attributes:
        is_empty: whether nothing has been added.
    """

    def __init__(self) -> None:
        self.is_empty = True
        self._hash = hashlib.sha256(b"[")

    def add(self, path: str, texts: list[str]) -> None:
        """Add the texts at the next path from `Place.descendants`."""
        for text in sorted(texts):
            separator = "" if self.is_empty else ", "
            self._hash.update(f"{separator}[{path}], {as_json(text)}]".encode())
            self.is_empty = False

    def finish(self) -> str:
        """Close the list, and return its hash."""
        self._hash.update(b"]")
        return self._hash.hexdigest()[:32]
