"""Move a CIFAR-10 model toward 20 example images of cars and trucks, without captions.

    python examples/reference_images.py

RAFT trains on the DINOv2 similarity to 16 of the examples. The judges are an ImageNet classifier, and the SigLIP
similarity to the other four. The baselines are random selection, and supervised fine-tuning on all 20.

No dataset is downloaded: the examples are the model's own best cars, by SigLIP, from seeds that no run uses. To use
real photographs, put them into runs/reference-images/cars first.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from experiment import console, print_results, run_experiment
from torchvision.transforms.v2.functional import to_pil_image

from raftdiff import CompareConfig, RunConfig, compare_methods, create_display
from raftdiff.assembly.build import build_sampler, load_model
from raftdiff.assembly.devices import get_default_device
from raftdiff.config.loading import PRESETS_DIR
from raftdiff.core.types import Prompt, Sample
from raftdiff.reward_models.clip import ClipReward
from raftdiff.storage.files import publish_folder
from raftdiff.workflows.compare import load_compare_config

NAME = "reference-images"
PHOTOS = load_compare_config(str(PRESETS_DIR / "demos" / "photos.yaml"))  # the same model, training and classifier
NUM_EXAMPLES = 20
NUM_CANDIDATES = 160  # a fifth of CIFAR-10 are cars and trucks


def _generate(seeds: Sequence[int], steps: int) -> Sequence[Sample]:
    config = RunConfig(model=PHOTOS.base["model"], sampling={"num_inference_steps": steps, "batch_size": 10})
    sampler = build_sampler(config, load_model(config.model, get_default_device()))
    return sampler.sample([Prompt(text="a photo of a car")] * len(seeds), seeds)


def write_examples(folder: Path) -> None:
    """Rank seeds by their drafts, and write the best `NUM_EXAMPLES` at full quality to a new folder."""
    drafts = _generate(range(NUM_CANDIDATES), steps=6)
    score_N = ClipReward("google/siglip-base-patch16-224").score(drafts)
    best_seeds = score_N.topk(NUM_EXAMPLES).indices.tolist()
    with publish_folder(folder, meta={}) as staging:
        for sample in _generate(best_seeds, steps=32):
            to_pil_image(sample.image).save(staging / f"{sample.seed:03d}.png")


def build_config(output: str, seeds: Sequence[int], examples_dir: Path) -> CompareConfig:
    """Configure RAFT and its two baselines, with the same number of updates.

    Args:
        output: the parent folder of the experiment.
        seeds: the training seeds.
        examples_dir: the folder of example images.

    Returns:
        The configuration of the comparison.
    """
    base = PHOTOS.base | {
        "references": str(examples_dir),
        "rewards": [{"name": "reference-similarity", "options": {"diversity": True}}],
        "prompts": ["a photo"],  # neither the model nor a reward reads it
    }
    sft = {"algorithm": {"name": "sft", "options": {}}, "data": {"path": str(examples_dir), "uncaptioned": "empty"}}
    methods = PHOTOS.methods | {"sft": sft}
    return CompareConfig(name=NAME, output=output, budget=None, seeds=seeds, base=base, methods=methods)


def main(output: str, seeds: Sequence[int]) -> None:
    """Run the experiment under `output`, once for each training seed, and print the results."""
    examples_dir = Path(output) / NAME / "cars"
    if not examples_dir.exists():
        with console.status("generating the examples"):
            write_examples(examples_dir)
    comparison = compare_methods(build_config(output, seeds, examples_dir), make_display=create_display)
    print_results(comparison.methods, comparison.report_path)


if __name__ == "__main__":
    run_experiment(main, __doc__)
