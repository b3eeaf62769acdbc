"""The options of each command: `add_NAME_options(parser)` adds those of `raftdiff NAME`.

Nothing large is imported here, so `--help` and usage errors are fast.
"""

from __future__ import annotations

import math
from argparse import ArgumentParser, ArgumentTypeError, BooleanOptionalAction
from os.path import expanduser
from pathlib import Path
from typing import get_args

from raftdiff.config.photo_classes import CAPTIONS
from raftdiff.core.errors import ConfigError

# The preset of each task of `raftdiff demo`
DEMOS = {"image": "demo", "bias": "demo-bias", "edit": "demo-edit", "text": "demo-text"}
PHOTO_DEMO = "photos"  # a comparison on a public model, and so no preset of a run
API_KEY_ENV = "RAFTDIFF_KEY"  # the environment variable with the key of `raftdiff serve-reward`


def local_path(text: str) -> Path:
    """Parse a path. Shells do not expand the `~` in `--output=~/images`."""
    return Path(expanduser(text))


def run_folder(text: str) -> Path:
    """Parse the path of a run folder, or of the LoRA in it."""
    from raftdiff.workflows.runs import resolve_run_folder

    try:
        return resolve_run_folder(text)
    except ConfigError as error:  # argparse would drop its message
        raise ArgumentTypeError(str(error)) from error


def positive_int(text: str) -> int:
    """Parse an integer of at least 1."""
    value = _parse_int(text)
    if value < 1:
        raise ArgumentTypeError(f"must be 1 or more, not {text}")
    return value


def seed(text: str) -> int:
    """Parse a seed that is valid for both torch and NumPy."""
    value = _parse_int(text)
    if not 0 <= value < 2**63:
        raise ArgumentTypeError(f"must be from 0 to 2^63 - 1, not {text}")
    return value


def finite_float(text: str) -> float:
    """Parse a number that is neither infinite nor NaN."""
    value = float(text)
    if not math.isfinite(value):
        raise ArgumentTypeError(f"must be finite, not {text}")
    return value


def _parse_int(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise ArgumentTypeError(f"invalid int value: {text!r}") from None  # argparse's own message for `type=int`


# -- shared by several commands


def add_run_folder(parser: ArgumentParser) -> None:
    """Add the run folder as a positional argument."""
    parser.add_argument("folder", type=run_folder, help="the run folder")


def add_size_and_steps(parser: ArgumentParser) -> None:
    """Add the options that override a run's image size and denoising steps."""
    parser.add_argument("--steps", type=positive_int, help="images: denoising steps (default: as in the run)")
    parser.add_argument("--height", type=positive_int, help="images: height in pixels (default: as in the run)")
    parser.add_argument("--width", type=positive_int, help="images: width in pixels (default: as in the run)")


def add_round(parser: ArgumentParser) -> None:
    """Add `--round`."""
    parser.add_argument("--round", type=positive_int, help="use the LoRA of this round (default: the exported one)")


def add_allow_code(parser: ArgumentParser) -> None:
    """Add `--allow-code`."""
    parser.add_argument("--allow-code", action="store_true", help="allow names like `file.py:function`, which run code")


def add_rewards(parser: ArgumentParser, *, required: bool = False) -> None:
    """Add `--reward` and `--option`, which `overrides.read_rewards` reads."""
    parser.add_argument(
        "--reward",
        action="append",
        default=[],
        required=required,
        help="a reward (see `raftdiff list`); can be repeated, and labeled as in age=balance",
    )
    add_reward_options(parser)


def add_reward_options(parser: ArgumentParser) -> None:
    """Add `--option`, for the options of rewards."""
    parser.add_argument(
        "--option",
        action="append",
        default=[],
        metavar="REWARD.NAME=VALUE",
        help="an option of a reward, such as clip.model=shapes",
    )


def add_settings(parser: ArgumentParser) -> None:
    """Add the options that `overrides.parse_config_arguments` reads. It parses the settings itself."""
    from raftdiff.config.loading import list_presets

    parser.usage = f"{parser.prog} [run.yaml] [options] [--SETTING=VALUE ...]"
    parser.add_argument("--preset", metavar="NAME", help=f"start from a preset: {', '.join(list_presets())}")
    add_allow_code(parser)
    parser.add_argument(
        "-h",
        "--help",
        nargs="?",
        const="",
        metavar="WORD",
        help="show this help, or explain settings: --help training, --help learning-rate",
    )


# -- runs


def add_demo_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff demo`."""
    parser.add_argument(
        "task",
        nargs="?",
        choices=[*DEMOS, PHOTO_DEMO],
        default="image",
        help="with a built-in toy model: image (text-to-image), bias (balance classes), edit (instruction-based image "
        "editing) or text (translation); with a downloaded model: photos (generate one class) (default: image)",
    )
    parser.add_argument(
        "--class",
        dest="photo_class",
        choices=list(CAPTIONS),
        metavar="NAME",
        help=f"with photos, the class to generate: {', '.join(CAPTIONS)} (default: car)",
    )
    parser.add_argument("--output", default="runs", help="parent folder of the run (default: runs)")
    parser.add_argument("--seed", type=seed, default=0, help="random seed of the run (default: 0)")


add_train_options = add_settings
add_show_config_options = add_settings
add_report_options = add_run_folder


def add_resume_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff resume`."""
    parser.add_argument("folder", help="the run folder, or the URI of its remote copy (`remote_uri`)")
    parser.add_argument(
        "--output", type=local_path, default=Path("runs"), help="folder to download a remote copy into (default: runs)"
    )
    parser.add_argument("--rounds", type=int, help="new total number of rounds")
    parser.add_argument("--minutes", type=float, help="time limit, or `inf` for none (default: that of the run)")
    add_allow_code(parser)


def add_evaluate_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff evaluate`."""
    parser.add_argument(
        "lora",
        nargs="*",
        type=local_path,
        help="a run folder, or the file or folder of any LoRA with --model, --reward, --prompts; several are mixed; "
        "without any, the model itself is evaluated",
    )
    parser.add_argument("--model", help="a model folder, a Hub id or a single file (default: the run's)")
    add_rewards(parser)
    parser.add_argument("--prompts", help="a prompt file or source (default: the run's held-out prompts)")
    add_round(parser)
    parser.add_argument(
        "--strength",
        type=finite_float,
        nargs="+",
        action="append",
        help="scale of the LoRA, or several to compare; for a mix, one for each LoRA, and repeat it to compare mixes",
    )
    parser.add_argument("--seeds", type=int, help="samples per prompt (default: more while the result is not clear)")
    parser.add_argument("--guidance", type=float, nargs="+", help="guidance scales (default: as in the run)")
    add_size_and_steps(parser)
    parser.add_argument("--max-new-tokens", type=positive_int, help="texts: maximum length in tokens")
    add_allow_code(parser)
    group = parser.add_argument_group("with --reward, which replaces the rewards of a run, and adds to those of a mix")
    group.add_argument("--modality", choices=["image", "text"], help="what the model generates (default: image)")
    group.add_argument("--quantization", choices=["nf4", "int8", "fp8"], help="quantize the model's weights")
    group.add_argument("--no-trigger", action="store_true", help="do not add the LoRA's trigger to the prompts")
    parser.add_argument("--output", type=local_path, help="folder of the report (default: a new one)")


def add_plan_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff plan`."""
    from raftdiff.planning.gpus import GPU_SPECS

    add_settings(parser)
    parser.add_argument("--gpu", metavar="NAME", help=f"plan for another GPU: {', '.join(GPU_SPECS)}")
    parser.add_argument(
        "--probe",
        action=BooleanOptionalAction,
        help="measure small rounds on this machine (default: only if the time cannot be computed)",
    )


def add_compare_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff compare`."""
    parser.add_argument("file", type=local_path, help="a YAML file with the methods (docs/algorithms.md)")
    add_allow_code(parser)


def add_export_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff export`."""
    parser.add_argument(
        "folder", nargs="+", type=local_path, help="a run folder or the folder of a round, or several LoRAs to mix"
    )
    add_round(parser)
    parser.add_argument(
        "--strength", type=finite_float, nargs="+", default=[1.0], help="scale of the LoRA, or of each in a mix"
    )
    parser.add_argument("--model", help="the checkpoint to convert for, or to merge into (default: the run's)")
    parser.add_argument(
        "--format",
        choices=["diffusers", "kohya"],
        default="diffusers",
        help="diffusers: a folder; kohya: one file for ComfyUI and web UIs (default: diffusers)",
    )
    parser.add_argument("--merged", action="store_true", help="export the whole model, with the LoRA merged into it")
    parser.add_argument(
        "--dtype", choices=["fp32", "bf16", "fp16"], default="fp32", help="precision of the weights (default: fp32)"
    )
    parser.add_argument(
        "--output", type=local_path, help="a new folder, or a file for kohya (default: in the run folder)"
    )
    parser.add_argument(
        "--push-to-hub", metavar="USER/NAME", help="upload the export and its model card to the Hugging Face Hub"
    )
    visibility = parser.add_mutually_exclusive_group()
    visibility.add_argument("--private", action="store_true", help="upload only to a private repository (the default)")
    visibility.add_argument("--public", action="store_true", help="upload to a public repository, or create one")


def add_feedback_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff feedback`."""
    add_run_folder(parser)
    parser.add_argument(
        "--principles",
        nargs="+",
        required=True,
        help="principles to compare by: sets (image, text, shapes), single ones (image/detail), or files",
    )
    parser.add_argument("--judge", required=True, help="the judge: endpoint, local, or oracle (simulated)")
    parser.add_argument(
        "--option",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="an option of the judge, such as model=NAME; can be repeated",
    )
    parser.add_argument(
        "--pairs-per-prompt", type=positive_int, default=4, help="pairs to compare per prompt and round (default: 4)"
    )
    parser.add_argument("--rounds", type=int, nargs="+", help="rounds to take samples from (default: all)")
    parser.add_argument("--name", default="labels", help="name of the label set (default: labels)")
    parser.add_argument("--seed", type=int, default=0, help="random seed for choosing pairs (default: 0)")


def add_preference_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff preference`."""
    from raftdiff.reward_models.preferences.config import PreferenceTrainingConfig

    commands = parser.add_subparsers(dest="action", required=True, metavar="COMMAND")
    train = commands.add_parser("train", help="train a preference model for each principle")
    weights = commands.add_parser("weights", help="fit the weight of each principle to the overall labels")
    for subparser in (train, weights):
        add_run_folder(subparser)
        subparser.add_argument("--name", default="labels", help="name of the label set (default: labels)")
    train.add_argument(
        "--principles",
        nargs="+",
        default=[],
        metavar="NAME",
        help="principles to train (default: all that have labels)",
    )
    for name, field in PreferenceTrainingConfig.model_fields.items():
        option = f"--{name.replace('_', '-')}"
        description = f"{field.description} (default: {field.default})"
        if field.default is None:
            value_type, _ = get_args(field.annotation)
            train.add_argument(option, type=value_type, help=field.description)
        elif field.annotation is bool:
            train.add_argument(option, action=BooleanOptionalAction, default=field.default, help=description)
        else:
            train.add_argument(option, type=type(field.default), default=field.default, help=description)
    weights.add_argument("--overall", default="overall", help="principle of the overall labels (default: overall)")


# -- samples and data


def add_sample_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff sample`."""
    parser.add_argument(
        "--model",
        help="`shapes`, a model folder, a Hub id or a single file (default: the base model of the run that trained "
        "--lora, or shapes)",
    )
    parser.add_argument(
        "--modality", choices=["image", "text"], help="what the model generates (default: as in the run, or image)"
    )
    parser.add_argument(
        "--lora",
        type=expanduser,
        help="a LoRA or a run folder, such as runs/demo; the run's settings are the defaults of the options below",
    )
    add_round(parser)
    parser.add_argument(
        "--strength", type=finite_float, default=1.0, help="scale of the LoRA; 0 is the base model (default: 1)"
    )
    parser.add_argument(
        "--quantization",
        choices=["nf4", "int8", "fp8", "none"],
        help="quantize the model's weights (default: on a GPU, as in the run)",
    )
    parser.add_argument("--prompts", required=True, help="a prompt, a prompt file, or a source such as shapes:bare/8")
    parser.add_argument("--seeds", type=positive_int, default=4, help="samples per prompt (default: 4)")
    parser.add_argument(
        "--first-seed", type=seed, default=0, help="the seed of each prompt's first sample (default: 0)"
    )
    parser.add_argument("--no-trigger", action="store_true", help="do not add the LoRA's trigger to the prompts")
    add_size_and_steps(parser)
    parser.add_argument("--guidance", type=float, help="images: guidance scale")
    parser.add_argument("--temperature", type=float, help="texts: temperature")
    parser.add_argument("--top-p", type=float, help="texts: cumulative probability for nucleus sampling")
    parser.add_argument("--max-new-tokens", type=int, help="texts: maximum length in tokens")
    parser.add_argument("--stop", action="append", metavar="STRING", help="texts: stop at this string; can be repeated")
    parser.add_argument("--batch-size", type=positive_int, help="samples per batch")
    parser.add_argument(
        "--best-of", type=int, metavar="N", help="generate N candidates for each sample, and keep the best by --reward"
    )
    add_rewards(parser)
    add_allow_code(parser)
    parser.add_argument("--output", type=local_path, help="folder to write to (default: images or texts)")


def add_score_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff score`."""
    parser.add_argument(
        "path",
        type=local_path,
        help="a folder of images with a metadata.jsonl (`file_name`, `text`), or a table of texts "
        "(`prompt`, `completion`)",
    )
    add_reader_settings(parser)
    add_rewards(parser, required=True)
    add_allow_code(parser)


def add_reader_settings(parser: ArgumentParser) -> None:
    """Add the settings that the errors of the readers advise, also under the names that they have in a run."""
    parser.add_argument(
        "--columns",
        "--data.columns",
        default="{}",
        metavar="YAML",
        help="column names, such as '{image: jpg, caption: title}'",
    )
    parser.add_argument(
        "--uncaptioned",
        "--data.uncaptioned",
        choices=["skip", "empty"],
        help="skip images without a caption, or use an empty one",
    )


def add_data_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff data`."""
    parser.add_argument("path", type=expanduser, help="your data, as in `data.path` of a run")
    add_reader_settings(parser)
    parser.add_argument(
        "--size", type=positive_int, default=1024, help="the model's resolution in pixels (default: 1024)"
    )
    parser.add_argument(
        "--aspect-ratio-buckets",
        action=BooleanOptionalAction,
        default=True,
        help="group images by aspect ratio (`data.aspect_ratio_buckets`)",
    )
    parser.add_argument(
        "--limit", type=positive_int, help="number of examples to inspect (default: all, or 100 if they are downloaded)"
    )
    parser.add_argument(
        "--contact-sheet", type=local_path, help="file for the contact sheet (default: runs/contact-sheets/NAME.html)"
    )


# -- servers, and this machine


def add_app_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff app`."""
    parser.add_argument(
        "--runs", type=local_path, default=Path("runs"), help="folder of the runs and votes (default: runs)"
    )
    parser.add_argument(
        "--base",
        help="`shapes`, a pipeline folder or a Hub id (default: the base model of the first --lora, or shapes)",
    )
    parser.add_argument(
        "--lora",
        dest="loras",
        type=expanduser,
        action="append",
        default=[],
        metavar="PATH",
        help="a run folder, a LoRA folder or a .safetensors file; can be repeated (default: the finished runs)",
    )
    add_round(parser)
    add_rewards(parser)
    parser.add_argument(
        "--prompts",
        help="prompts to vote on: a file or shapes:bare/8 (default: those of --lora's run, or of the preset)",
    )
    parser.add_argument(
        "--host",
        default="127.0.0.1",
        help="address to listen on; a non-local address requires a login (default: 127.0.0.1)",
    )
    parser.add_argument("--port", type=int, help="port to listen on (default: the first free one from 7860)")
    parser.add_argument(
        "--allow-host",
        dest="allow_hosts",
        action="append",
        default=[],
        metavar="NAME",
        help="another host name to accept, such as gpu.example.org, which requires a login; can be repeated",
    )
    parser.add_argument(
        "--config",
        dest="configs",
        type=local_path,
        action="append",
        default=[],
        metavar="FILE",
        help="a configuration for new LoRAs, which takes precedence over the presets; can be repeated",
    )
    parser.add_argument("--allow-training", action="store_true", help="allow runs even with --host or --allow-host")
    parser.add_argument(
        "--model-folder",
        dest="model_folders",
        type=local_path,
        action="append",
        default=[],
        metavar="FOLDER",
        help="a folder whose models can be chosen even from other machines; can be repeated",
    )


def add_serve_reward_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff serve-reward`."""
    parser.add_argument("reward", nargs="+", help="the rewards to serve (see `raftdiff list`)")
    add_reward_options(parser)
    add_allow_code(parser)
    parser.add_argument(
        "--host",
        default="127.0.0.1",
        help=f"address to listen on; a non-local address requires a key in {API_KEY_ENV} (default: 127.0.0.1)",
    )
    parser.add_argument("--port", type=int, default=8100, help="port to listen on (default: 8100)")


def add_cache_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff cache`."""
    parser.add_argument("--output", default="runs", help="the folder that contains the run folders (default: runs)")
    parser.add_argument("--clear", action="store_true", help="delete everything that no run is using")


def add_list_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff list`, of which there are none."""


def add_doctor_options(parser: ArgumentParser) -> None:
    """Add the options of `raftdiff doctor`."""
    parser.add_argument("--json", action="store_true", help="print JSON, for bug reports")
