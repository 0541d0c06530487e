"""The one spelling of a message's position."""

import pytest

from saferetry._worker.kafka.origins import Origin, parse_origin, parse_prefix


@pytest.mark.parametrize(
    "text", ["", "a/", "/0/1", "a/-1/1", "a/0/1/2", "a/٣/1", "a/0/1\n", "a/0/" + "9" * 19]
)
def test_malformed_text_is_neither_an_origin_nor_a_prefix(text):
    assert (parse_origin(text), parse_prefix(text)) == (None, None)


def test_a_prefix_covers_by_number_and_not_by_text():
    prefixes = ["a", "a/0", "a/00/12", "ab", "a/1", "a/0/1", "a/0/0"]
    covering = [each for each in prefixes if parse_prefix(each).covers(Origin("a", 0, 12))]
    assert covering == ["a", "a/0", "a/00/12"]
    assert (parse_origin("a/0"), parse_origin("a/0/12")) == (None, ("a", 0, 12))
