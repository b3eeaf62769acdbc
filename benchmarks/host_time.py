"""Time the host's work in a run at 1024 pixels. A GPU waits for the main thread, and other threads work beside it.

As in `sdxl-taste`, two CLIP models score 4 images for each prompt, and a third judges 2 for each held-out prompt.
The networks are tiny. What a GPU would compute is not counted: the calls of the pipeline with the conversion of its
images to uint8, backward passes, and the rewards' networks. The first round is evaluated, and the second is timed.

    CUDA_VISIBLE_DEVICES= OMP_NUM_THREADS=1 python -m benchmarks.host_time --prompts 4 --held-out-prompts 4
"""

from __future__ import annotations

import functools
import json
import time
from collections import Counter, defaultdict
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import open_clip
import torch
import torch.nn.functional as F
from diffusers import AutoencoderKL, DDIMScheduler, StableDiffusionPipeline, UNet2DConditionModel
from safetensors.torch import save_file
from transformers import CLIPTextConfig, CLIPTextModel, CLIPTokenizer

from raftdiff.assembly.build import build
from raftdiff.config.loading import parse_config
from raftdiff.loop import rounds
from raftdiff.loop.folder import publishing
from raftdiff.pipelines.diffusion.runner import PipelineRunner
from raftdiff.reward_models.clip import ClipReward
from raftdiff.reward_models.encoders.models import OpenClipEncoder
from raftdiff.reward_models.encoders.preprocessing import Resize
from raftdiff.runtime.cost_tracker import TimeBudget
from raftdiff.shapes import WEIGHTS_DIR

from .common import parse_args, print_table

THREADS = ("main thread", "all threads")
SIDE = 1024
WIDTH = 8


class Stopwatch:
    """Adds CPU time to the part of the work that is running. Other threads never compute networks."""

    def __init__(self) -> None:
        self.seconds: dict[str, Counter[str]] = defaultdict(Counter)
        self._part = "round"
        self._in_network = False
        self._main, self._all = time.thread_time(), time.process_time()

    def lap(self) -> None:
        """Count the time since the last call. Only the main thread may call this."""
        main, all_threads = time.thread_time(), time.process_time()
        network = main - self._main if self._in_network else 0.0
        self.seconds[self._part].update(
            {"main thread": main - self._main - network, "all threads": all_threads - self._all - network}
        )
        self._main, self._all = main, all_threads

    def track(self, owner: object, name: str, part: str | None = None) -> None:
        """Count the calls of a function as `part` of the work, or by default as those of a network."""
        function = getattr(owner, name)

        @functools.wraps(function)
        def tracked(*args: Any, **kwargs: Any) -> Any:
            self.lap()
            outer = self._part, self._in_network
            self._part, self._in_network = part or self._part, part is None
            try:
                return function(*args, **kwargs)
            finally:
                self.lap()
                self._part, self._in_network = outer

        setattr(owner, name, tracked)


class TextureDecoder(torch.nn.Module):
    """Tints a grainy texture, whose PNG takes about 1.5 bytes for each pixel, as that of a photograph does."""

    def __init__(self) -> None:
        super().__init__()
        smooth = F.interpolate(0.3 * torch.randn(1, 3, 32, 32), size=SIDE, mode="bilinear")
        self.texture = torch.nn.Parameter(smooth + 0.015 * torch.randn_like(smooth))

    def forward(self, latents: torch.Tensor) -> torch.Tensor:
        return self.texture + 0.2 * F.normalize(latents[:, :3, :1, :1])


def make_pipeline(tokenizer: CLIPTokenizer) -> StableDiffusionPipeline:
    """Build a pipeline with latents of the size of SDXL's, and no attention."""
    vae = AutoencoderKL(
        down_block_types=("DownEncoderBlock2D",) * 4,
        up_block_types=("UpDecoderBlock2D",) * 4,
        block_out_channels=(WIDTH,) * 4,
        norm_num_groups=4,
        sample_size=SIDE,
    )
    vae.decoder = TextureDecoder()
    unet = UNet2DConditionModel(
        sample_size=SIDE // 8,
        block_out_channels=(4,),
        down_block_types=("DownBlock2D",),
        up_block_types=("UpBlock2D",),
        mid_block_type=None,
        layers_per_block=1,
        norm_num_groups=2,
        cross_attention_dim=WIDTH,
    )
    text_config = CLIPTextConfig(
        vocab_size=len(tokenizer),
        hidden_size=WIDTH,
        intermediate_size=WIDTH,
        num_hidden_layers=1,
        num_attention_heads=1,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    return StableDiffusionPipeline(
        vae=vae,
        text_encoder=CLIPTextModel(text_config),
        tokenizer=tokenizer,
        unet=unet,
        scheduler=DDIMScheduler(clip_sample=False, steps_offset=1),
        safety_checker=None,
        feature_extractor=None,
        requires_safety_checker=False,
    )


def make_reward(name: str, tokenizer: CLIPTokenizer, resize: Resize) -> ClipReward:
    """Build a CLIP with random weights that takes 224 pixels, as the published ones do."""
    text = {"context_length": 20, "vocab_size": len(tokenizer), "width": WIDTH, "heads": 1, "layers": 1}
    settings: dict[str, Any] = {
        "embed_dim": WIDTH,
        "vision_cfg": {"image_size": 224, "patch_size": 32, "width": WIDTH, "head_width": WIDTH, "layers": 1},
        "text_cfg": text | {"hf_tokenizer_name": "local"},
    }
    folder = Path(name).absolute()
    tokenizer.save_pretrained(folder)
    (folder / "open_clip_config.json").write_text(json.dumps({"model_cfg": settings}), encoding="utf-8")
    save_file(open_clip.model.CLIP(**settings).state_dict(), folder / "open_clip_model.safetensors")
    reward = ClipReward(folder, resize=resize)
    reward.name = name
    return reward


def make_settings(num_prompts: int, num_held_out_prompts: int) -> dict[str, Any]:
    return {
        "name": "run",
        "rounds": 48,
        "model": {"height": SIDE, "width": SIDE},
        "adapter": {"targets": ["conv1", "conv2"], "rank": 2},
        "prompts": {"source": [f"red {count}" for count in range(num_prompts)], "per_round": num_prompts},
        "rewards": [{"name": "first"}, {"name": "second"}],
        "sampling": {"samples_per_prompt": 4, "batch_size": 4, "num_inference_steps": 2, "guidance_scale": 1.0},
        "evaluation": {
            "prompts": [f"blue {count}" for count in range(num_held_out_prompts)],
            "seeds_per_prompt": 2,
            "every": 1,
            "early_stopping": False,
            "held_out_rewards": [{"name": "judge"}],
        },
    }


def stop_after_second_round(stopwatch: Stopwatch) -> None:
    """Patch the loop to evaluate only the first round, and to print the times and exit after the next."""
    publish_round = publishing.publish_round
    publish_base = publishing.publish_base
    seconds = {}

    def publish_and_reset(*arguments: Any) -> Any:
        report = publish_base(*arguments)
        stopwatch.lap()
        stopwatch.seconds.clear()
        return report

    def publish(*arguments: Any) -> None:
        publish_round(*arguments)
        report = arguments[-2]
        stopwatch.lap()
        parts = stopwatch.seconds
        if report.round == 1:
            seconds["evaluation"] = parts["evaluation"] + parts["tracker"]
            setattr(rounds, "evaluate_if_due", lambda run, context, report, earlier: report)  # noqa: B010
            parts.clear()
            return
        seconds.update(round=parts["round"] + parts["tracker"], report=parts["report"])
        rows = [[part, *(f"{times[threads]:.2f} s" for threads in THREADS)] for part, times in seconds.items()]
        print_table("CPU time outside the networks", ["work", *THREADS], rows)
        raise SystemExit

    vars(publishing).update(publish_base=publish_and_reset, publish_round=publish)


def time_run(num_prompts: int, num_held_out_prompts: int) -> None:
    """Train in the current folder, and print the times."""
    torch.manual_seed(0)
    tokenizer = CLIPTokenizer.from_pretrained(WEIGHTS_DIR / "pipeline" / "tokenizer")
    resizes: dict[str, Resize] = {"first": "shortest", "second": "shortest", "judge": "longest"}
    rewards = {name: make_reward(name, tokenizer, resize) for name, resize in resizes.items()}
    config = parse_config(make_settings(num_prompts, num_held_out_prompts), where="the benchmark")
    run = build(config, pipeline=make_pipeline(tokenizer), rewards=rewards)

    stopwatch = Stopwatch()
    stopwatch.track(PipelineRunner, "sample")
    stopwatch.track(PipelineRunner, "call")
    stopwatch.track(torch.Tensor, "backward")
    stopwatch.track(OpenClipEncoder, "_encode_images")
    stopwatch.track(OpenClipEncoder, "_encode_texts")
    stopwatch.track(rounds, "evaluate_if_due", "evaluation")
    stopwatch.track(publishing, "write_run_report", "report")
    stopwatch.track(publishing, "_log_to_tracker", "tracker")
    stop_after_second_round(stopwatch)
    # A round of SDXL takes minutes, which leaves time for a report after each.
    setattr(TimeBudget, "is_available", True)  # noqa: B010
    rounds.run_rounds(run)


def main() -> None:
    args = parse_args(__doc__ or "", prompts=16, held_out_prompts=24)
    with TemporaryDirectory() as folder, chdir(folder):
        time_run(args.prompts, args.held_out_prompts)


if __name__ == "__main__":
    main()
