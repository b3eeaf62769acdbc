"""The gallery in the Compare tab: browse generated images, and choose favorites."""

from __future__ import annotations

from contextlib import suppress

import gradio as gr
from gradio.events import Dependency

from raftdiff.app.gallery import RESTORE_DAYS, Gallery, View
from raftdiff.app.records import ImageRecord
from raftdiff.core.errors import ConfigError, RaftdiffError

from . import pages
from .widgets import LATEST_EVENT, PRIVATE_EVENT, SELECT_JS, create_html, get_event_value

PAGE_SIZE = 60  # images to show at first, and to add each time
VIEWS = [("All", "all"), ("Favorites", "favorites"), ("Deleted", "deleted")]
# One refresh at a time, or a slow one would replace the newer view of a quick one.
REFRESH_EVENT = LATEST_EVENT | {"concurrency_id": "gallery", "concurrency_limit": 1}
# An image may have a star on the board and another in the gallery.
SHOW_STAR_JS = """(change) => {
  const [action, id] = change.split(" ");
  for (const star of document.querySelectorAll(`.rd .favorite[data-id="${CSS.escape(id)}"]`)) {
    star.ariaPressed = action === "star";
    star.dataset.action = action === "star" ? "unstar" : "star";
  }
}"""
# Scrolls to the details of a newly selected image before they are painted. Any later, they would move under a click.
SHOW_DETAILS_JS = """let selectedId;
new MutationObserver(() => {
  const id = element.querySelector(".thumbnail[aria-pressed=true]")?.dataset.id;
  if (id !== selectedId) document.getElementById("rd-gallery-image")?.scrollIntoView({block: "nearest"});
  selectedId = id;
}).observe(element, {subtree: true, childList: true, attributeFilter: ["aria-pressed"]});"""


class GallerySection:
    """The stored images, with the details of the selected one below its row."""

    def __init__(self, gallery: Gallery):
        self.gallery = gallery

    def build(self, board: gr.HTML) -> None:
        """Add the components. The stars of the images on `board` work like those in the gallery."""
        with gr.Accordion("Gallery of earlier images", open=False, elem_id="rd-gallery-section") as accordion:
            view = gr.Radio(VIEWS, value="all", label="Show", container=False, elem_id="rd-gallery-view")
            self.images = create_html(id="rd-gallery", js_on_load=SELECT_JS + SHOW_DETAILS_JS)
            self.more = gr.Button("Show more", visible=False, elem_id="rd-more-images")
        is_open = gr.State(False)
        selected_id = gr.State(None)
        limit = gr.State(PAGE_SIZE)
        change = gr.Textbox(visible=False)
        self._inputs = [is_open, selected_id, view, limit]
        accordion.collapse(lambda: False, None, is_open, **PRIVATE_EVENT)
        self.refresh_after(accordion.expand(lambda: True, None, is_open, **PRIVATE_EVENT))
        self.refresh_after(view.input(lambda: None, None, selected_id, **LATEST_EVENT))
        self.refresh_after(self.more.click(lambda limit: limit + PAGE_SIZE, limit, limit, **PRIVATE_EVENT))
        for html in (board, self.images):
            outputs = [selected_id, change]
            clicked = html.select(self._on_image_click, selected_id, outputs, trigger_mode="multiple", **PRIVATE_EVENT)
            clicked.success(None, change, None, js=SHOW_STAR_JS)
            self.refresh_after(clicked)

    def refresh_after(self, event: Dependency) -> Dependency:
        """Let an open gallery show what an event has changed."""
        return event.then(self._refresh, self._inputs, [self.images, self.more], **REFRESH_EVENT)

    def _on_image_click(self, selected_id: str | None, event: gr.EventData) -> tuple[str | None, str]:
        """Select an image, or change it. Returns the selected id, and its star for `SHOW_STAR_JS`."""
        image_id = get_event_value(event, "id")
        action = get_event_value(event, "action")
        if action in ("star", "unstar"):
            self.gallery.set_favorite(image_id, action == "star")
        elif action == "delete":
            self.gallery.delete(image_id)
        elif action == "restore":
            self.gallery.restore(image_id)
        else:
            selected_id = None if image_id == selected_id else image_id
        return selected_id, f"{'star' if self.gallery.has_star(image_id) else 'unstar'} {image_id}"

    def _refresh(self, is_open: bool, selected_id: str | None, view: View | None, limit: int) -> tuple[object, object]:
        if not is_open:
            return gr.skip(), gr.skip()
        if view is None:
            raise ConfigError("choose which images to show")
        # The selected image stays in place after Delete, with the button that restores it.
        images = self.gallery.list_newest(limit + 1, view, including=selected_id)
        selected = next((image for image in images if image.id == selected_id), None)
        record = None
        with suppress(RaftdiffError):  # the link says what is wrong with it
            record = ImageRecord.from_query(selected.query) if selected else None
        html = pages.render(
            "gallery",
            images=images[:limit],
            view=view,
            selected=selected,
            record=record,
            png=self.gallery.read_png(selected.id) if selected else None,
            restore_days=RESTORE_DAYS,
        )
        return html, gr.Button(visible=len(images) > limit)
