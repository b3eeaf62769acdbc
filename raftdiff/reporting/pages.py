"""The templates of pages and cards. Prompts, settings and names can come from anyone, so pages escape everything."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import jinja2

from raftdiff.core.types import Interval

from .tables import MISSING_VALUE, format_bytes, format_duration, format_number

TEMPLATES = Path(__file__).parent / "templates"


def render_page(template: str, **values: object) -> str:
    """Render one of the templates here. All values are escaped."""
    return create_environment(TEMPLATES).get_template(template).render(**values)


@cache
def create_environment(folder: Path) -> jinja2.Environment:
    """Load the templates of a folder, which can import from those here. All values are escaped."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader([folder, TEMPLATES]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["duration"] = format_duration
    environment.filters["bytes"] = format_bytes
    environment.filters["forest"] = _place_interval
    environment.filters["correlation"] = lambda value: format_number(value, 2)
    environment.filters["score"] = lambda value: MISSING_VALUE if value is None else format_number(value, 3)
    return environment


def _place_interval(interval: Interval) -> dict[str, float]:
    """Place the ends and the mean of an interval on a strip that is 120 wide and has zero in the middle."""
    reach = max(abs(interval.low), abs(interval.high), abs(interval.mean)) or 1.0
    places = {"low": interval.low, "high": interval.high, "mean": interval.mean}
    return {name: round(60 + 55 * value / reach, 1) for name, value in places.items()}
