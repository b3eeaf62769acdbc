"""Options and settings that an algorithm cannot be run with are rejected in one line, before any model loads."""

from __future__ import annotations

import math
from dataclasses import fields
from typing import Any, get_args

import pytest
from pydantic.dataclasses import dataclass

from raftdiff.algorithms.nft import Nft
from raftdiff.assembly.checks import build_algorithm
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import INCOMPATIBLE_SETTINGS, Algorithm, TrainsOn
from raftdiff.core.errors import ConfigError
from raftdiff.core.registry import ALGORITHMS


def build_from_settings(name: str, options: dict[str, Any] | None = None, **settings: Any) -> Algorithm:
    """The algorithm for a run with these settings."""
    settings["algorithm"] = {"name": name, "options": options or {}} | settings.get("algorithm", {})
    if name == "nft":  # it needs a moving average
        settings.setdefault("training", {"ema_decay": 0.9})
    return build_algorithm(RunConfig.model_validate(settings))


def get_error_message(name: str, options: dict[str, Any] | None = None, **settings: Any) -> str:
    with pytest.raises(ConfigError) as exc_info:
        build_from_settings(name, options, **settings)
    assert "\n" not in str(exc_info.value)
    return str(exc_info.value)


@pytest.mark.parametrize("name", ALGORITHMS.names())
def test_nan_option_is_rejected(name: str):
    for option in fields(ALGORITHMS.load(name)):
        assert f"option {option.name!r}" in get_error_message(name, {option.name: math.nan})


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("raft", {"selection": "locl"}, "option 'selection' is 'locl'; did you mean 'local'?"),
        ("raft", {"keep": 0}, "option 'keep': Input should be greater than or equal to 1, found 0"),
        ("raft", {"selection": "hybrid"}, "hybrid_keep is None"),
        ("raft", {"selection": "hybrid", "hybrid_keep": 4, "keep": 2}, "keep is 2"),
        ("raft", {"hybrid_keep": 4}, "remove it for the other selections"),
        ("raft", {"selection": "pareto", "keep": 2}, "pareto keeps whole fronts"),
        ("raft", {"selection": "pareto", "keep": 2}, "pareto keeps whole fronts"),
        ("raft", {"hybrid_keep": 0}, "option 'hybrid_keep': Input should be greater than or equal to 1"),
        ("raft", {"min_reward": math.inf}, "option 'min_reward': Input should be a finite number"),
        ("dpo", {"beta": 0.0}, "option 'beta': Input should be greater than 0"),
        ("dpo", {"beta": "large"}, "option 'beta': Input should be a valid number"),
        ("dpo", {"pairing": 3}, "option 'pairing' is 3 (choose from best-worst, quartiles, all)"),
        ("dpo", {"loss_type": "cdpo"}, "label_smoothing is None; set label_smoothing for cdpo"),
        ("dpo", {"label_smoothing": 0.1}, "remove it for the other losses"),
        ("dpo", {"loss_type": "cdpo", "label_smoothing": 0.5}, "Input should be less than 0.5"),
        ("rest", {"thresholds": []}, "option 'thresholds': Tuple should have at least 1 item"),
        ("rest", {"thresholds": 0.9}, "option 'thresholds': Input should be a valid tuple"),
        ("rest", {"thresholds": [70, 90]}, "Input should be less than or equal to 1, found 70"),
        ("rest", {"thresholds": [0.7, 0.7]}, "increasing"),
        ("rest", {"thresholds": [0.9, 1.0], "rule": "global"}, "no scaled reward is above 1"),
        ("policy-gradient", {"form": "divergence", "kl_weight": 0.1}, "kl_weight must be 0 with form: divergence"),
        ("ppo", {"gamma": 1.1}, "option 'gamma': Input should be less than or equal to 1"),
        ("reward-gradient", {"last_steps": 0}, "option 'last_steps': Input should be greater than or equal to 1"),
    ],
)
def test_invalid_options_are_rejected(name: str, options: dict[str, Any], words: str):
    settings = {"data": {"path": "x"}} if name == "rest" else {}
    assert words in get_error_message(name, options, **settings)


@pytest.mark.parametrize(("name", "fewest"), [("dpo", 2), ("rest", 2), ("policy-gradient", 2), ("nft", 2)])
def test_group_algorithms_require_several_samples(name: str, fewest: int):
    words = f"set sampling.samples_per_prompt >= {fewest}"
    assert words in get_error_message(name, sampling={"samples_per_prompt": fewest - 1})
    build_from_settings(name, sampling={"samples_per_prompt": fewest})
    build_from_settings("rest", {"rule": "global"}, sampling={"samples_per_prompt": 1})


@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in ("raft", "ppo", "nft", "rest", "sft", "reward-gradient")),
        ("dpo", {"source": "offline"}),
    ],
)
def test_extra_training_data_settings_are_rejected(name: str, options: dict[str, Any]):
    data = {"data": {"path": "x"}} if name in ("sft", "dpo") else {}
    exc_info = INCOMPATIBLE_SETTINGS[build_from_settings(name, options, **data).trains_on]
    given: dict[str, dict[str, Any]] = {
        "algorithm.teacher": {"algorithm": {"teacher": "other"}},
        "algorithm.replay": {"algorithm": {"replay": 0.5}},
        "data": {"data": {"path": "x"}},
    }
    for key, settings in given.items():
        if key in exc_info:
            assert get_error_message(name, options, **data | settings).endswith(f"remove {key}")
        else:
            build_from_settings(name, options, **data | settings)


def test_every_training_mode_declares_unsupported_settings():
    assert set(INCOMPATIBLE_SETTINGS) == set(get_args(TrainsOn))


def test_offline_algorithms_require_data():
    for name, options in (("sft", {}), ("dpo", {"source": "offline"})):
        assert "set data.path" in get_error_message(name, options)


@dataclass(frozen=True, kw_only=True)
class WithMargin(Nft):
    margin: float


def test_missing_option_error_links_existing_docs_page():
    config = RunConfig.model_validate({"algorithm": {"name": f"{__name__}:WithMargin"}})
    with pytest.raises(ConfigError, match=r"needs the option 'margin'; see docs/extending\.md#an-algorithm$"):
        build_algorithm(config, allow_code=True)
