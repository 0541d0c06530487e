"""A MkDocs hook that gives code blocks titled "Wrong" or "Right" a class, for `site.css`."""

import re

_TITLE = re.compile(r'<div class="highlight">(<span class="filename">(Wrong|Right)</span>)')


def on_page_content(html: str, **_: object) -> str:
    """Add the class `wrong` or `right`, because CSS cannot select a block by its title."""
    return _TITLE.sub(lambda match: f'<div class="highlight {match[2].lower()}">{match[1]}', html)
