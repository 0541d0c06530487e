"""Hiding the URLs in an error's text. tests/suites/logins has the commands that print it."""

import pytest

from saferetry._base.secrets import conceal_logins


@pytest.mark.parametrize("piece", ["?", "://", "?a", "://a/"])
def test_a_long_text_is_searched_only_once(piece):
    """A search that begins anew at each piece would take hours, and so meet the test's timeout."""
    text = piece * 2_000_000
    assert conceal_logins(text) == text
