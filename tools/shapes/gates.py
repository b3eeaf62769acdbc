"""Quality gates for the toy models, measured on new scenes and texts: `python -m tools.shapes check`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Literal

import numpy as np
import open_clip
import torch
from diffusers import DiffusionPipeline, StableDiffusionInstructPix2PixPipeline
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedModel, PreTrainedTokenizerBase, set_seed

from raftdiff.runtime.processes.terminal import Console, Table
from raftdiff.shapes import WEIGHTS_DIR, texts
from raftdiff.shapes.captions import (
    Caption,
    fraction_satisfied,
    parse_caption,
    random_caption,
    random_rich_caption,
    try_parse,
)
from raftdiff.shapes.edits import EDIT_KINDS, Edit, judge_edit
from raftdiff.shapes.oracle import ImageAnalysis, analyze_image, judge_caption
from raftdiff.shapes.reviews import polarity, random_prefix

from . import diffusion as shapes_training
from . import editing as shapes_editing
from . import language as shapes_text
from . import pipeline as shapes
from . import scorers as shapes_scorers

GUIDANCE = 1.5  # as in the demo
STEPS = 10
K = 8
PERPLEXITY = {"translation": 1.5, "continuation": 4.5, "caption": 2.2}  # maximum per token


class Gates:
    """A table of measurements, with their required ranges and whether they meet them."""

    def __init__(self) -> None:
        self.table = Table("gate", "measured", "wanted", "")
        self.passed = True

    def gate(self, name: str, value: float, low: float = 0.0, high: float = 1.0) -> None:
        """Add a fraction that must be between `low` and `high`."""
        wanted = f">= {low:.0%}" if high == 1 else f"<= {high:.0%}" if low == 0 else f"{low:.0%} to {high:.0%}"
        self._add_row(name, f"{value:.1%}", wanted, low <= value <= high)

    def at_most(self, name: str, value: float, high: float) -> None:
        """Add a number that must not exceed `high`."""
        self._add_row(name, f"{value:.2f}", f"<= {high:.2f}", value <= high)

    def note(self, name: str, fraction: float) -> None:
        """Add a fraction without a requirement."""
        self.table.add_row(name, f"{fraction:.1%}", "", "")

    def _add_row(self, name: str, measured: str, wanted: str, holds: bool) -> None:
        self.passed &= holds
        self.table.add_row(name, measured, wanted, "ok" if holds else "FAIL")


def check(
    *, stage: Literal["images", "edits", "text", "all"] = "all", count: int = 256, console: Console, seed: int = 1234
) -> bool:
    """Measure the gates of the image models, the edit model, the language model or all, and print them as a table.

    Returns:
        Whether all gates pass.
    """
    gates = Gates()
    if stage in ("images", "all"):
        check_images(gates, count=count, seed=seed)
    if stage in ("edits", "all"):
        check_edits(gates, count=count, seed=seed)
    if stage in ("text", "all"):
        check_text(gates, count=count, seed=seed)
    console.print(gates.table)
    return gates.passed


def check_images(gates: Gates, *, count: int, seed: int) -> None:
    pipeline = DiffusionPipeline.from_pretrained(WEIGHTS_DIR / "pipeline", use_safetensors=True)
    pipeline.set_progress_bar_config(disable=True)
    captions, scenes = shapes_training.generate_captioned_scenes(2000, seed)
    pixels = shapes_training.render_scenes(scenes)
    truth = [analyze_image(image) for image in pixels.permute(0, 2, 3, 1).numpy()]
    gates.gate("oracle accepts rendered truth", _strict_accuracy(truth, captions), 0.98)
    shuffled = [captions[i] for i in np.random.default_rng(seed).permutation(len(captions))]
    gates.gate("oracle accepts shuffled captions", _strict_accuracy(truth, shuffled), high=0.01)
    with torch.no_grad():
        latents = shapes_training.encode(pipeline.vae, pixels[:1000])
        decoded = torch.cat([pipeline.vae.decode(z).sample for z in latents.split(250)])
    images = decoded.clamp(-1, 1).add(1).mul(127.5).round().byte().permute(0, 2, 3, 1).numpy()
    reconstructed = [analyze_image(image) for image in images]
    gates.gate("oracle accepts VAE reconstructions", _strict_accuracy(reconstructed, captions[:1000]), 0.95)

    rng = np.random.default_rng(seed + 1)
    for kind in ("single", "count", "relation", "rich"):
        asked = [
            random_rich_caption(rng) if kind == "rich" else random_caption(rng, kind)
            for _ in range(count if kind == "single" else count // 4)
        ]
        readings = generate_and_analyze(pipeline, asked, K, guidance_scale=GUIDANCE, seed=seed)
        verdicts = [[judge_caption(r, c) for r in row] for row, c in zip(readings, asked, strict=True)]
        strict = np.array([[all(v.values()) for v in row] for row in verdicts])
        if kind == "single":
            objects = [r.objects[0] if r.objects else None for row in readings for r in row]
            gates.gate("base: some shape fits the object", float(np.mean([bool(o and o.shape) for o in objects])), 0.85)
            crisp = float(np.mean([r.crispness for row in readings for r in row]))
            gates.gate("base: pixels as in a rendering of the objects", crisp, 0.90)
            gates.gate("base: strict score, single objects", float(strict.mean()), 0.30, 0.65)
            gates.gate(f"base: best of {K} strict, single objects", float(strict.any(1).mean()), 0.80)
            for guidance in (1.0, 2.0, 3.0):
                again = generate_and_analyze(pipeline, asked, 2, guidance_scale=guidance, seed=seed)
                score = np.mean(
                    [all(judge_caption(r, c).values()) for row, c in zip(again, asked, strict=True) for r in row]
                )
                gates.note(f"  strict at guidance {guidance:g}", float(score))
        else:
            gates.note(f"base: strict score, {kind}", float(strict.mean()))
            gates.note(f"base: best of {K} strict, {kind}", float(strict.any(1).mean()))
        for name in ("count", "color", "shape", "size", "position", "relation", "background", "style", "clean"):
            values = [v[name] for row in verdicts for v in row if name in v]
            if values:
                gates.note(f"  {name}", float(np.mean(values)))

    clip = open_clip.create_model(f"local-dir:{WEIGHTS_DIR / 'clip'}", require_pretrained=True).eval()
    accuracy = shapes_scorers.two_way_accuracy(clip, shapes.build_tokenizer(), count=2000)
    gates.gate("CLIP: caption against one changed attribute", accuracy.pop("all"), 0.90)
    for name, value in accuracy.items():
        gates.note(f"  {name}", value)


def _strict_accuracy(readings: Sequence[ImageAnalysis], captions: Sequence[Caption]) -> float:
    return float(np.mean([all(judge_caption(r, c).values()) for r, c in zip(readings, captions, strict=True)]))


def generate_and_analyze(
    pipeline, captions: Sequence[Caption], k: int, *, guidance_scale: float, seed: int, batch: int = 64
) -> list[list[ImageAnalysis]]:
    """Generate `k` images for each caption, and let the oracle read them."""
    texts = [str(caption) for caption in captions for _ in range(k)]
    readings: list[ImageAnalysis] = []
    for start in range(0, len(texts), batch):
        chunk = texts[start : start + batch]
        generators = [torch.Generator().manual_seed(seed * 1_000_003 + start + i) for i in range(len(chunk))]
        images = pipeline(
            chunk, num_inference_steps=STEPS, guidance_scale=guidance_scale, generator=generators, output_type="np"
        ).images
        readings += [analyze_image((image * 255).round().astype(np.uint8)) for image in images]
    return [readings[i : i + k] for i in range(0, len(readings), k)]


def check_edits(gates: Gates, *, count: int, seed: int) -> None:
    """Check the edit model on `count` new images with an instruction."""
    pipeline = StableDiffusionInstructPix2PixPipeline.from_pretrained(WEIGHTS_DIR / "edit", use_safetensors=True)
    pipeline.set_progress_bar_config(disable=True)
    instructions, _, before, after = shapes_editing.generate_edits(count, seed)
    input_images = before.permute(0, 2, 3, 1).numpy()
    truth = [
        judge_edit(*row) for row in zip(input_images, after.permute(0, 2, 3, 1).numpy(), instructions, strict=True)
    ]
    gates.gate(
        "oracle accepts rendered edits", float(np.mean([v is not None and all(v.values()) for v in truth])), 0.98
    )
    edited = edit(pipeline, instructions, before, K, seed=seed)
    verdicts = [
        [judge_edit(input_image, image, instruction) for image in row]
        for input_image, row, instruction in zip(input_images, edited, instructions, strict=True)
    ]
    strict = np.array([[v is not None and all(v.values()) for v in row] for row in verdicts])
    gates.gate("edit: strict score", float(strict.mean()), 0.30, 0.65)
    gates.gate(f"edit: best of {K} strict", float(strict.any(1).mean()), 0.80)
    for kind in EDIT_KINDS:
        rows = [i for i, instruction in enumerate(instructions) if instruction.kind == kind]
        gates.note(f"  strict, {kind}", float(strict[rows].mean()))
    for name in ("followed", "object", "others", "background"):
        gates.note(f"  {name}", float(np.mean([v[name] for row in verdicts for v in row if v and name in v])))


def edit(
    pipeline, instructions: Sequence[Edit], before: torch.Tensor, k: int, *, seed: int, batch: int = 64
) -> np.ndarray:
    """Edit each image `k` times without guidance, uint8 [N, K, height, width, 3]."""
    rows = [i for i in range(len(instructions)) for _ in range(k)]
    images = []
    for start in range(0, len(rows), batch):
        chunk = rows[start : start + batch]
        generators = [torch.Generator().manual_seed(seed * 1_000_003 + start + i) for i in range(len(chunk))]
        images.append(
            pipeline(
                [str(instructions[i]) for i in chunk],
                image=before[chunk].float() / 255,
                num_inference_steps=STEPS,
                guidance_scale=1.0,
                generator=generators,
                output_type="np",
            ).images
        )
    pixels = (np.concatenate(images) * 255).round().astype(np.uint8)
    return pixels.reshape(len(instructions), k, *pixels.shape[1:])


def check_text(gates: Gates, *, count: int, seed: int) -> None:
    """Check the language model on `count` prompts of each task. Its French prompts were held out from training."""
    model = AutoModelForCausalLM.from_pretrained(WEIGHTS_DIR / "text").eval()
    tokenizer = AutoTokenizer.from_pretrained(WEIGHTS_DIR / "text")
    rng = np.random.default_rng(seed)
    for task, high in PERPLEXITY.items():
        gates.at_most(f"text: perplexity, {task}", perplexity(model, tokenizer, task, count, rng), high)

    captions = [texts.random_translation_caption(rng, unseen=True) for _ in range(count)]
    prompts = [texts.TASKS["translation"].format(texts.to_french(caption)) for caption in captions]
    sampled = complete(model, tokenizer, prompts, K, seed=seed)
    greedy = complete(model, tokenizer, prompts, 1, seed=seed, greedy=True)
    strict = translation_scores(sampled, captions, strict=True)
    gates.gate("text: strict translations, sampled", float(strict.mean()), 0.40, 0.70)
    gates.gate(f"text: best of {K} strict translations", float(strict.any(1).mean()), 0.90)
    right = translation_scores(greedy, captions, strict=True)
    gates.gate("text: strict translations, greedy", float(right.mean()), 0.55, 0.80)
    gates.note("  attributes right, sampled", float(translation_scores(sampled, captions, strict=False).mean()))

    asked = [texts.choose_keywords(random_caption(rng), rng) for _ in range(count)]
    written = complete(
        model, tokenizer, [texts.TASKS["caption"].format(", ".join(words)) for words in asked], 1, seed=seed
    )
    fitting = [try_parse(parse_caption, text) is not None for (text,) in written]
    gates.gate("text: captions that fit the grammar", float(np.mean(fitting)), 0.95)
    used = [all(word in text for word in words) for words, (text,) in zip(asked, written, strict=True)]
    gates.gate("text: captions with all requested words", float(np.mean(used)), 0.80)

    reviews = complete(
        model, tokenizer, [texts.TASKS["continuation"].format(random_prefix(rng)) for _ in range(count)], K, seed=seed
    )
    polarities = np.array([[polarity(text) for text in row] for row in reviews])
    gates.gate("text: positive reviews", float((polarities > 0).mean()), 0.35, 0.55)
    gates.gate("text: negative reviews", float((polarities < 0).mean()), 0.35, 0.55)
    both = (polarities > 0).any(1) & (polarities < 0).any(1)
    gates.gate("text: openings with reviews of both kinds", float(both.mean()), 0.90)


def translation_scores(rows: Sequence[Sequence[str]], captions: Sequence[Caption], *, strict: bool) -> np.ndarray:
    """Score rows of English translations of the captions' French, float64 [N, K], 0 to 1."""
    return np.array(
        [
            [fraction_satisfied(texts.judge_translation(english, caption), strict=strict) for english in row]
            for row, caption in zip(rows, captions, strict=True)
        ]
    )


@torch.no_grad()
def perplexity(
    model: PreTrainedModel, tokenizer: PreTrainedTokenizerBase, task: str, count: int, rng: np.random.Generator
) -> float:
    """Measure the perplexity per token on `count` new texts of the corpus."""
    inputs = shapes_text.encode(tokenizer, [texts.random_text(task, rng) for _ in range(count)])
    return math.exp(model(**inputs).loss)


@torch.no_grad()
def complete(
    model: PreTrainedModel,
    tokenizer: PreTrainedTokenizerBase,
    prompts: Sequence[str],
    k: int,
    *,
    seed: int,
    greedy: bool = False,
) -> list[list[str]]:
    """Generate `k` completions of each prompt, sampled at temperature 1 or `greedy`."""
    set_seed(seed)
    inputs = tokenizer(list(prompts), return_tensors="pt", padding=True, return_token_type_ids=False)
    ids = model.generate(**inputs, do_sample=not greedy, num_return_sequences=k)
    completions = tokenizer.batch_decode(ids[:, inputs.input_ids.shape[1] :], skip_special_tokens=True)
    return [completions[i : i + k] for i in range(0, len(completions), k)]
