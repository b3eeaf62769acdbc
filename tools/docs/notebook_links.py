"""A hook of MkDocs: let the links in notebooks lead to the site's pages, which mkdocs-jupyter does not do."""

from __future__ import annotations

import re

from mkdocs.structure.pages import Page

RELATIVE_PAGE_LINK = re.compile(r'(href="[^":#]+)\.md(?=["#])')


def on_page_content(html: str, *, page: Page, **_: object) -> str:
    """Replace `.md` with `.html` in the relative links of a notebook."""
    if not page.file.src_uri.endswith(".ipynb"):
        return html
    return RELATIVE_PAGE_LINK.sub(r"\1.html", html)
