"""The form of the Compare tab, which shows a record and gives the settings for a new one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import gradio as gr

from raftdiff.app.grid import AXES, DEFAULT_VALUES, NONE, ROUND, SEED, WEIGHT, suggest_values
from raftdiff.app.models import ModelManager
from raftdiff.app.records import ImageRecord
from raftdiff.app.runs import get_by_name
from raftdiff.app.settings import MAX_GUIDANCE, MAX_STEPS, ComparisonSettings, parse_integers
from raftdiff.app.training.form import split_lines
from raftdiff.app.training.templates import ConfigTemplates
from raftdiff.app.workspace import Workspace
from raftdiff.config.loading import validate_settings
from raftdiff.core.errors import ConfigError

from .widgets import LATEST_EVENT, EventOptions, Form, Updates, Value, create_action

Subject = tuple[str, str | None]
"""What the values of an axis are for: its setting and, for rounds, the LoRA whose run has saved them."""

MAX_SLIDERS = 8
TRIGGER_HINT = "Turn it off to see what a LoRA does to prompts without its trigger."


class CompareForm:
    """The fields and buttons. `fill` gives them their values."""

    def __init__(self, workspace: Workspace, templates: ConfigTemplates):
        self.workspace = workspace
        self.templates = templates

    def build_fields(self) -> None:
        """Add all components but the sliders of the LoRAs."""
        self.shown_model = gr.State(None)
        self.prompts = gr.Textbox(label="Prompts, one per line", lines=2, elem_id="rd-prompts", max_length=20_000)
        self.seeds = gr.Textbox(label="Seeds", elem_id="rd-seeds", max_length=200)
        self.loras = gr.CheckboxGroup([], label="LoRAs to compare with the base model", elem_id="rd-loras")
        self.trigger = gr.Checkbox(True, label="Use the trigger", info=TRIGGER_HINT, elem_id="rd-use-trigger")
        self.mix = gr.Checkbox(False, label="Also mix the LoRAs in one image", elem_id="rd-use-mix")
        self.lora_names = gr.State([])  # in the order of the sliders
        with gr.Row():
            self.generate_button = create_action("Generate", id="rd-draw", variant="primary")
            self.cancel_button = create_action("Cancel", id="rd-cancel")
        with gr.Accordion("Grid for the first prompt and LoRA", open=False, elem_id="rd-grid"):
            self.axes: list[Value] = [
                gr.Dropdown(list(AXES), value=WEIGHT, label="Columns", elem_id="rd-x"),
                gr.Textbox(DEFAULT_VALUES[WEIGHT], label="Column values", elem_id="rd-xs", max_length=200),
                gr.Dropdown([NONE, *AXES], value=SEED, label="Rows", elem_id="rd-y"),
                gr.Textbox(DEFAULT_VALUES[SEED], label="Row values", elem_id="rd-ys", max_length=200),
            ]
            self.axis_subjects = [gr.State((WEIGHT, None)), gr.State((SEED, None))]
            self.grid_button = create_action("Generate grid", id="rd-grid-draw")
        with gr.Accordion("Upload a LoRA", open=False, visible=self.workspace.config.can_train, elem_id="rd-add-lora"):
            self.file = gr.File(label="Drop a .safetensors file here", file_types=[".safetensors"], height=150)
        with gr.Accordion("Advanced settings", open=False, elem_id="rd-more"):
            self.steps = gr.Slider(1, MAX_STEPS, step=1, label="Steps", elem_id="rd-steps")
            self.guidance = gr.Slider(1, MAX_GUIDANCE, step=0.1, label="Guidance scale (1 = no guidance)")
            with gr.Row():
                self.width = gr.Number(label="Width", precision=0, min_width=100)
                self.height = gr.Number(label="Height", precision=0, min_width=100)
            rewards = list(self.templates.list_rewards(self.workspace.model))
            self.reward = gr.Dropdown(rewards, value=None, label="Score with another reward", elem_id="rd-reward")
            self.best_of = gr.Slider(1, 16, 1, step=1, label="Best of N", elem_id="rd-best-of")
            self.rank_by = gr.Dropdown([], label="Rank by")

    def build_sliders(self) -> None:
        """Add the sliders, and the events within the form. Call it after `build_fields`."""
        with gr.Row(elem_id="rd-mix"):
            # Gradio's reset button would go back to the first strength shown, and without new images.
            style: EventOptions = {"step": 0.05, "min_width": 260, "visible": False, "buttons": []}
            self.weights = [gr.Slider(-2, 2, 1, elem_id=f"rd-weight-{i}", **style) for i in range(MAX_SLIDERS)]
        self.fields: list[Value] = [self.prompts, self.seeds, self.loras, self.trigger, self.mix, *self.weights]
        self.fields += [self.steps, self.guidance, self.width, self.height, self.best_of, self.rank_by]
        self.inputs: set[Value] = {*self.fields, self.lora_names, self.shown_model}
        """What `read` needs."""
        options = [*self.weights, self.trigger, self.mix]
        self.loras.input(self._show_lora_options, self.inputs, options, **LATEST_EVENT)
        x, x_values, y, y_values = self.axes
        for axis, values, subject in zip((x, y), (x_values, y_values), self.axis_subjects, strict=True):
            inputs = [axis, subject, self.lora_names, self.loras]
            gr.on([axis.input, self.loras.input], self._suggest_values, inputs, [values, subject], **LATEST_EVENT)

    def fill(self, models: ModelManager, record: ImageRecord) -> Updates:
        """Show the settings of a record."""
        settings = record.settings
        rewards = models.reward_names
        if settings.rank_by in self.templates.list_rewards(models.model):  # it is loaded with the first images
            rewards = list(dict.fromkeys([*rewards, settings.rank_by]))
        rank_by = settings.rank_by if settings.rank_by in rewards else next(iter(rewards), None)
        selected = settings.lora_names
        guidance = settings.guidance or models.guidance.default
        updates = self._list_loras(models, selected, settings.strengths | settings.mix)
        updates.update(zip(self.axes, record.axes, strict=False))
        for subject, axis in zip(self.axis_subjects, record.axes[::2], strict=False):
            updates[subject] = _get_subject(axis, selected)
        return updates | {
            self.trigger: gr.Checkbox(settings.trigger, visible=_has_trigger(models, selected)),
            self.mix: gr.Checkbox(len(settings.mix) > 1, visible=len(selected) > 1),
            self.shown_model: models.model.path,
            self.prompts: "\n".join(settings.prompts),
            self.seeds: ", ".join(map(str, settings.seeds)),
            self.steps: settings.steps,
            self.guidance: gr.Slider(value=guidance, visible=models.guidance.exists),
            self.width: settings.width,
            self.height: settings.height,
            self.best_of: settings.best_of,
            self.rank_by: gr.Dropdown(rewards, value=rank_by),
        }

    def tick(self, models: ModelManager, form: Form, names: Sequence[str]) -> Updates:
        """Tick further LoRAs. The others keep their strengths."""
        sliders = zip(form[self.lora_names], self.weights, strict=False)
        strengths = {name: form[slider] for name, slider in sliders}
        return self._list_loras(models, [*_sort_ticked(form[self.lora_names], form[self.loras]), *names], strengths)

    def read(self, form: Form) -> ComparisonSettings:
        """Return the settings. Raises ConfigError if one is invalid, or if the form is for another model."""
        if form[self.shown_model] != self.workspace.model.path:
            raise ConfigError("the model has changed; open Compare again")
        sliders = dict(zip(form[self.lora_names], self.weights, strict=False))
        ticked = _sort_ticked(form[self.lora_names], form[self.loras])
        strengths = {name: form[sliders[name]] if name in sliders else 1 for name in ticked}
        fields: dict[str, object] = {
            "prompts": split_lines(form[self.prompts]) or [""],
            "seeds": parse_integers(form[self.seeds] or "0", "seeds"),
            "steps": form[self.steps],
            "loras": list(strengths),
            "strengths": {name: strength for name, strength in strengths.items() if strength != 1},
            "mix": strengths if form[self.mix] and len(strengths) > 1 else {},
            "trigger": form[self.trigger],
            "guidance": form[self.guidance] if self.workspace.has_guidance else None,
            "width": form[self.width] or None,
            "height": form[self.height] or None,
        }
        if form[self.best_of] > 1:
            fields |= {"best_of": form[self.best_of], "rank_by": form[self.rank_by]}
        return validate_settings(ComparisonSettings, fields, where="settings")

    def _list_loras(self, models: ModelManager, selected: Sequence[str], strengths: Mapping[str, float]) -> Updates:
        """List the LoRAs. Those in use come first, so that they get a slider."""
        names = [name for name in dict.fromkeys([*selected, *models.loras]) if name in models.loras]
        ticked = [name for name in names if name in selected]
        updates: Updates = {slider: gr.Slider(value=1, visible=False) for slider in self.weights}
        for slider, name in zip(self.weights, names, strict=False):
            updates[slider] = gr.Slider(
                value=strengths.get(name, 1), label=f"Strength of {name}", visible=name in ticked
            )
        choices = gr.CheckboxGroup(names, value=ticked, visible=bool(names))
        return updates | self._show_switches(models, ticked) | {self.lora_names: names, self.loras: choices}

    def _show_lora_options(self, form: Form) -> Updates:
        """Show the sliders of the ticked LoRAs, and the switches that apply to them."""
        ticked = form[self.loras]
        sliders = zip(form[self.lora_names], self.weights, strict=False)
        updates: Updates = {slider: gr.Slider(visible=name in ticked) for name, slider in sliders}
        return updates | self._show_switches(self.workspace.load(), ticked)

    def _show_switches(self, models: ModelManager, ticked: Sequence[str]) -> Updates:
        return {
            self.trigger: gr.Checkbox(visible=_has_trigger(models, ticked)),
            self.mix: gr.Checkbox(visible=len(ticked) > 1),
        }

    def _suggest_values(self, axis: str, previous: Subject, listed: list[str], ticked: list[str]) -> Value:
        """Replace the values of an axis if they are for something else. The focus leaving a menu is an input too."""
        subject = _get_subject(axis, _sort_ticked(listed, ticked))
        if subject == previous:
            return gr.skip(), subject
        _, name = subject
        lora = get_by_name("LoRA", name, self.workspace.load().loras) if name else None
        return suggest_values(axis, lora.path if lora else None), subject


def _get_subject(axis: str, loras: Sequence[str]) -> Subject:
    return axis, next(iter(loras), None) if axis == ROUND else None


def _sort_ticked(listed: Sequence[str], ticked: Sequence[str] | None) -> list[str]:
    """Return the ticked LoRAs in the order of the list. Gradio has them in the order of the clicks."""
    return [name for name in listed if name in (ticked or [])]


def _has_trigger(models: ModelManager, loras: Sequence[str]) -> bool:
    return bool(models.list_triggers([name for name in loras if name in models.loras]))
