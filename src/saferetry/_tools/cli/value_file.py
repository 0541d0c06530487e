"""Reads the corrected value of `redrive --value-file`, and refuses what an editor has added to it.

The handler gets the file's exact bytes, and only one value can ever take effect. A line break from
`echo` would therefore be stored for good. It is not removed either, because it may be meant.
"""

import codecs
import json
import re
from pathlib import Path
from typing import TYPE_CHECKING

from saferetry._base.validation import require
from saferetry._worker.kafka.origins import parse_origin

if TYPE_CHECKING:
    from saferetry._worker.consumer.admin.redrive import LetterFilter
    from saferetry._worker.consumer.decoding import Decoder

_BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_CONTROL_BYTE = re.compile(rb"[\x00-\x08\x0e-\x1f]")  # which a text does not contain


def read_value(path: Path, selection: LetterFilter) -> bytes:
    """Return the file's bytes.

    Raises:
        ConfigurationError: The file is empty, or the selection does not name one message.
    """
    require(
        len(selection.origins) == 1 and parse_origin(*selection.origins),
        "--value-file corrects one message: name it with --origin topic/partition/offset",
    )
    value = path.read_bytes()  # only once, so that what is confirmed is what the handler gets
    require(value, f"{path} is empty: write the message's corrected value to it")
    return value


def refuse_editors_additions(value: bytes, original: bytes, decoder: Decoder | None) -> None:
    """Check that a text has no byte order mark or final line break that the original lacks.

    Raises:
        ConfigurationError: It has one, and the handler may be affected by it.
    """
    if _has_binary_format(original, decoder):
        return
    mark = next(filter(value.startswith, _BYTE_ORDER_MARKS), b"")
    require(
        original.startswith(mark),
        "the value was not applied, because the file begins with a byte order mark that the "
        'original lacks: save it as plain UTF-8, not as UTF-16 or "UTF-8 with BOM"',
    )
    ending = _final_line_breaks(value)
    if ending in (b"", _final_line_breaks(original)) or (decoder and decoder.ignores_final_space):
        return
    require(
        not _is_text(value) or _is_delimited(value),
        f"the value was not applied, because the file ends with a line break, {ending.decode()!r}, "
        "which the handler would get although the original does not end so: save the file "
        "without it, for example with printf '%s' instead of echo",
    )


def _has_binary_format(original: bytes, decoder: Decoder | None) -> bool:
    """Return whether any byte may be data. The original decides only if the decoder does not."""
    if decoder and decoder.reads_protobuf:
        return True
    if decoder and (decoder.reads_text or decoder.reads_json):
        return False
    return bool(_CONTROL_BYTE.search(original))


def _final_line_breaks(data: bytes) -> bytes:
    """Return the white space at the end, from its first line break on."""
    space = data[len(data.rstrip()) :]
    return space.lstrip(b" \t") if b"\n" in space else b""


def _is_text(value: bytes) -> bool:
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return not _CONTROL_BYTE.search(value)


def _is_delimited(value: bytes) -> bool:
    """Return whether this is XML, or a JSON object or array, after which white space is ignored."""
    text = value.strip()
    if text.startswith(b"<"):
        return text.endswith(b">") and (b"</" in text or b"/>" in text)
    try:
        return isinstance(json.loads(text), dict | list)
    except ValueError, RecursionError:
        return False
