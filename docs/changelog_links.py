"""A MkDocs hook that points links to the repository's changelog at the site's copy of it."""


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replace the file's name, to which a page links for those who read it in a clone."""
    return markdown.replace("../CHANGELOG.md", "changes.md")
