"""The gallery in the Compare tab: browse generated images and their settings."""

from __future__ import annotations

import gradio as gr

from raftdiff.app.comparison import ComparisonSettings
from raftdiff.app.gallery import Gallery
from raftdiff.app.workspace import Workspace
from raftdiff.core.errors import RaftdiffError

from . import pages
from .widgets import PRIVATE_EVENT, SELECT_JS, create_html, get_event_value

PAGE_SIZE = 60  # images to show at first, and to add each time


class GallerySection:
    """The stored images, and the details of the selected one."""

    def __init__(self, gallery: Gallery, workspace: Workspace):
        self.gallery = gallery
        self.workspace = workspace

    def build(self, accordion: gr.Accordion) -> None:
        """Add the components, which are refreshed when `accordion` opens."""
        favorites_only = gr.Checkbox(label="Favorites only", elem_id="rd-only-favorites")
        with gr.Row():
            with gr.Column(scale=2, min_width=300):
                images = create_html(id="rd-gallery", js_on_load=SELECT_JS)
                more = gr.Button("Show more", elem_id="rd-more-images")
            with gr.Column(scale=1, min_width=260):
                details = create_html(id="rd-gallery-image")
                with gr.Row():
                    favorite = gr.Button("★ Favorite", elem_id="rd-favorite", min_width=100)
                    delete = gr.Button("Delete", elem_id="rd-delete", min_width=100)
        selected_id = gr.State(None)
        limit = gr.State(PAGE_SIZE)
        inputs = [selected_id, favorites_only, limit]
        outputs = [images, details, selected_id]
        gr.on([accordion.expand, favorites_only.input], self._refresh, inputs, outputs, **PRIVATE_EVENT)
        for event in (
            images.select(_get_clicked_id, None, selected_id, **PRIVATE_EVENT),
            more.click(lambda limit: limit + PAGE_SIZE, limit, limit, **PRIVATE_EVENT),
            favorite.click(self.gallery.toggle_favorite, selected_id, None, **PRIVATE_EVENT),
            delete.click(self.gallery.delete, selected_id, selected_id, **PRIVATE_EVENT),
        ):
            event.then(self._refresh, inputs, outputs, **PRIVATE_EVENT)

    def _refresh(self, selected_id: str | None, favorites_only: bool, limit: int) -> tuple[str, str, str | None]:
        images = self.gallery.list_newest(limit, favorites_only=favorites_only)
        if not selected_id and images:
            selected_id = images[0].id
        try:
            details = self._render_details(selected_id) if selected_id else ""
        except RaftdiffError as error:
            selected_id = None
            details = pages.render_status(str(error), "error")
        return pages.render("gallery", images=images, selected_id=selected_id), details, selected_id

    def _render_details(self, selected_id: str) -> str:
        image, png = self.gallery.open(selected_id)
        try:
            if settings := ComparisonSettings.from_query(image.query):
                settings.check(self.workspace.load().models)
        except RaftdiffError as error:  # such as a LoRA that this app has not loaded
            return pages.render("gallery_image", image=image, png=png, problem=str(error))
        return pages.render("gallery_image", image=image, png=png, problem=None)


def _get_clicked_id(event: gr.EventData) -> str:
    return get_event_value(event, "id")
