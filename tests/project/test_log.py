"""Comments and pages cite benchmarks/log.md by heading. `make docs-check` checks the links to it."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("raftdiff", "pipelines", "reward_models", "app", "tools", "benchmarks", "docs", "examples", "tests")

# The file's name, then quoted headings. A comment can continue on the next line before each of them.
CITATION = re.compile(r'\blog\.md`?((?:[,(\s#]+"[^"]+")+)')


def find_cited_headings(text: str) -> list[str]:
    headings = re.findall(r'"([^"]+)"', " ".join(CITATION.findall(text)))
    return [re.sub(r"\s*\n[\s#]*", " ", heading) for heading in headings]


def test_cited_headings_of_log_exist():
    log = (ROOT / "benchmarks" / "log.md").read_text(encoding="utf-8")
    headings = re.findall(r"^#+ (.+)$", log, re.MULTILINE)
    files = [*ROOT.glob("*.md"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))]
    citations = [
        (path.relative_to(ROOT).as_posix(), heading)
        for path in files
        if path.suffix in (".py", ".md", ".yaml")
        for heading in find_cited_headings(path.read_text(encoding="utf-8"))
    ]
    assert citations
    assert [(path, heading) for path, heading in citations if heading not in headings] == []
