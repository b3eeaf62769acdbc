"""Render Jinja templates. Prompts, settings and names are untrusted, so all values are HTML-escaped."""

from __future__ import annotations

import math
from functools import cache
from pathlib import Path

import jinja2

from raftdiff.core.types import Interval

from .formatting import MISSING_VALUE, format_bytes, format_duration, format_number
from .glossary import EXPLANATIONS

TEMPLATES = Path(__file__).parent / "templates"


def render_page(template: str, **values: object) -> str:
    """Render an HTML page."""
    return create_environment(TEMPLATES).get_template(template).render(**values)


@cache
def create_environment(folder: Path) -> jinja2.Environment:
    """Create a Jinja environment with autoescaping and the formatting filters of reports."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader([folder, TEMPLATES]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.globals["explanations"] = EXPLANATIONS
    environment.filters["duration"] = format_duration
    environment.filters["bytes"] = format_bytes
    environment.filters["forest"] = _scale_interval
    environment.filters["correlation"] = lambda value: format_number(value, 2)
    environment.filters["percent"] = lambda value: MISSING_VALUE if math.isnan(value) else f"{value:.0%}"
    environment.filters["score"] = lambda value: MISSING_VALUE if value is None else format_number(value, 3)
    return environment


def _scale_interval(interval: Interval) -> dict[str, float]:
    """Return the x-coordinates of an interval in a forest plot that is 120 wide and centered on zero."""
    limit = max(abs(interval.low), abs(interval.high), abs(interval.mean)) or 1.0
    values = {"low": interval.low, "high": interval.high, "mean": interval.mean}
    return {name: round(60 + 55 * value / limit, 1) for name, value in values.items()}
