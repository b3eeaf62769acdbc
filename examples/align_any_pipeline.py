"""Align any diffusers text-to-image pipeline from Python, given as a folder or a Hub ID.

    python examples/align_any_pipeline.py stable-diffusion-v1-5/stable-diffusion-v1-5 \
        --prompts prompts.txt --held-out held-out.txt --reward clip --guidance 7.5 --dtype bf16
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

import torch
from diffusers import DiffusionPipeline

import raftdiff

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}


def parse_args(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse `argv`, or the command line if it is None."""
    parser = argparse.ArgumentParser(description="Align a diffusers text-to-image pipeline.")
    parser.add_argument("model", help="a folder with a model_index.json, or a Hub ID")
    parser.add_argument("--prompts", required=True, help="a file with one prompt per line")
    parser.add_argument("--held-out", help="another prompt file, for the evaluation")
    parser.add_argument("--reward", default="clip", help="a registered reward (see `raftdiff list`)")
    parser.add_argument("--rounds", default="auto")
    parser.add_argument("--per-round", default="auto", help="prompts in each round")
    parser.add_argument("--samples-per-prompt", default="auto", help="images to generate for each prompt")
    parser.add_argument("--steps", type=int, default=20, help="denoising steps")
    parser.add_argument("--guidance", type=float, default=1.0, help="guidance scale for sampling")
    parser.add_argument("--size", type=int, help="height and width of the images in pixels (default: the model's)")
    parser.add_argument("--dtype", choices=DTYPES, default="fp32", help="data type of the frozen weights and training")
    parser.add_argument("--output", default="runs")
    parser.add_argument("--name", default="any-pipeline")
    return parser.parse_args(argv)


def main(argv: Sequence[str] | None = None) -> raftdiff.Result:
    """Load the pipeline, align it, and print how to load the LoRA.

    Args:
        argv: the command-line arguments. Defaults to `sys.argv[1:]`.

    Returns:
        The result of the run.
    """
    args = parse_args(argv)
    pipeline = DiffusionPipeline.from_pretrained(args.model, dtype=DTYPES[args.dtype], use_safetensors=True)
    pipeline.to("cuda" if torch.cuda.is_available() else "cpu")
    result = raftdiff.align(
        pipeline,
        prompts=args.prompts,
        held_out=args.held_out,
        reward=args.reward,
        rounds=args.rounds,
        name=args.name,
        output=args.output,
        prompts_per_round=args.per_round,
        model={"height": args.size, "width": args.size},
        sampling={
            "samples_per_prompt": args.samples_per_prompt,
            "num_inference_steps": args.steps,
            "guidance_scale": args.guidance,
        },
        training={"precision": args.dtype},
    )
    print(result.verdict.message)
    print(f"pipe.load_lora_weights({str(result.lora_path)!r})")
    return result


if __name__ == "__main__":
    main()
