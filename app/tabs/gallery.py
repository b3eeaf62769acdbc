"""The Gallery tab: what was generated, with its settings."""

from __future__ import annotations

import gradio as gr

from raftdiff.app.comparison import ComparisonSettings
from raftdiff.app.gallery import Gallery
from raftdiff.app.models import ModelManager
from raftdiff.core.errors import RaftdiffError

from . import pages
from .widgets import PRIVATE_EVENT, create_html

PAGE = 60  # images to show at first, and to add each time
CHOOSE = """element.addEventListener("click", (event) => {
  const button = event.target.closest("[data-id]");
  if (button) trigger("select", {id: button.dataset.id});
});"""


class GalleryTab:
    """The Gallery tab."""

    def __init__(self, gallery: Gallery, models: ModelManager):
        self.gallery, self.models = gallery, models

    def build(self, tab: gr.Tab) -> None:
        """Add the tab's components and events to the page."""
        favorites = gr.Checkbox(label="Only favorites", elem_id="rd-only-favorites")
        with gr.Row():
            with gr.Column(scale=2, min_width=300):
                images = create_html(id="rd-gallery", js_on_load=CHOOSE)
                more = gr.Button("Show more", elem_id="rd-more-images")
            with gr.Column(scale=1, min_width=260):
                shown = create_html(id="rd-kept")
                with gr.Row():
                    favorite = gr.Button("★ Favorite", elem_id="rd-favorite", min_width=100)
                    delete = gr.Button("Delete", elem_id="rd-delete", min_width=100)
        chosen, most = gr.State(None), gr.State(PAGE)
        state, outputs = [chosen, favorites, most], [images, shown, chosen]
        gr.on([tab.select, favorites.input], self._show, state, outputs, **PRIVATE_EVENT)
        for changed in (
            images.select(_chosen, None, chosen, **PRIVATE_EVENT),
            more.click(lambda most: most + PAGE, most, most, **PRIVATE_EVENT),
            favorite.click(self.gallery.toggle_favorite, chosen, None, **PRIVATE_EVENT),
            delete.click(self.gallery.delete, chosen, chosen, **PRIVATE_EVENT),
        ):
            changed.then(self._show, state, outputs, **PRIVATE_EVENT)

    def _show(self, chosen: str | None, favorites: bool, most: int) -> tuple[str, str, str | None]:
        listed = self.gallery.newest(most, favorites=favorites)
        chosen = chosen or next((image.id for image in listed), None)
        try:
            shown = self._render(chosen) if chosen else ""
        except RaftdiffError as error:
            chosen, shown = None, pages.render_status(str(error), "error")
        return pages.render("gallery", images=listed, chosen=chosen), shown, chosen

    def _render(self, chosen: str) -> str:
        image, data = self.gallery.open(chosen)
        try:
            if asked := ComparisonSettings.from_query(image.query):
                asked.check(self.models)
        except RaftdiffError as error:  # such as a LoRA that this app has not loaded
            return pages.render_gallery_image(image, data, problem=str(error))
        return pages.render_gallery_image(image, data)


def _chosen(event: gr.EventData) -> str | None:
    """The image that was clicked. None for a call that did not come from the page."""
    try:
        return str(event.id)
    except (AttributeError, TypeError):
        return None
