"""Encode the images of a comparison for its zip download and for the API."""

from __future__ import annotations

import base64
import io
import json
import zipfile
from collections.abc import Iterator, Sequence

from .comparison import ComparisonRow
from .models import GeneratedImage
from .settings import ComparisonSettings


def create_archive(settings: ComparisonSettings, rows: Sequence[ComparisonRow], base: str) -> bytes:
    """Return a zip file with one PNG per image, and the base model, settings and scores in `settings.json`."""
    buffer = io.BytesIO()
    records = []
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_STORED) as archive:
        for index, (record, image) in enumerate(iter_image_metadata(rows)):
            file_name = f"{index:03d}.png"
            archive.writestr(file_name, image.png)
            records.append({"file_name": file_name, **record})
        metadata = {"base": base, **settings.model_dump(mode="json"), "pictures": records}
        archive.writestr("settings.json", json.dumps(metadata, indent=2, ensure_ascii=False))
    return buffer.getvalue()


def iter_image_metadata(rows: Sequence[ComparisonRow]) -> Iterator[tuple[dict[str, object], GeneratedImage]]:
    """Yield the JSON-serializable metadata of each image of a comparison, and the image."""
    for row in rows:
        for name, image in row.images.items():
            record: dict[str, object] = {
                "prompt": row.prompt,
                "seed": image.sample.seed,
                "model": name,
                "scores": dict(image.scores),
                "better_by": sorted(row.best[name]),
                "invalid_reason": image.sample.invalid_reason,
            }
            yield record, image


def to_data_url(data: bytes) -> str:
    """Encode PNG bytes as a data URL."""
    return f"data:image/png;base64,{base64.b64encode(data).decode()}"
