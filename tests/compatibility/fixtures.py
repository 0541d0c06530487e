"""Reads and writes the fixtures as canonical Extended JSON, which preserves BSON types and field order."""

from pathlib import Path

from bson import json_util

_FOLDER = Path(__file__).with_name("data")


def exists(name):
    return (_FOLDER / f"{name}.json").exists()


def load(name):
    return json_util.loads((_FOLDER / f"{name}.json").read_text(encoding="utf-8"))


def save(name, sections):
    """Write a mapping of lists, one item to a line."""
    parts = []
    for title, items in sections.items():
        lines = ",\n".join(f"    {json_util.dumps(item, json_options=json_util.CANONICAL_JSON_OPTIONS)}" for item in items)
        parts.append(f'  "{title}": [\n{lines}\n  ]')
    (_FOLDER / f"{name}.json").write_text("{\n" + ",\n".join(parts) + "\n}\n", encoding="utf-8")
