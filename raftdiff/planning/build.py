"""Build a run with the settings that suit the GPU of this machine."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from raftdiff.assembly import build as assembly
from raftdiff.assembly.checks import InputCounts
from raftdiff.config.schema import RunConfig
from raftdiff.core.algorithm import Algorithm
from raftdiff.core.reward import Reward
from raftdiff.loop.run import Run
from raftdiff.stages.context import Display

from .planner import fit_to_gpu


def build(
    config: RunConfig,
    *,
    pipeline: object = None,
    rewards: Mapping[str, Reward | Callable] | None = None,
    allow_code: bool = False,
    trains: bool = True,
    display: Display | None = None,
    before_loading: Callable[[RunConfig, Algorithm, InputCounts], None] = lambda config, algorithm, counts: None,
) -> Run:
    """Build everything that a run needs. Cheap checks come first, before any weights are loaded.

    On an NVIDIA GPU, the batch sizes and memory settings that `config` leaves open follow its free memory.

    Args:
        config: the settings of the run.
        pipeline: a loaded pipeline to align instead of `config.model.path`.
        rewards: Reward objects or functions by name, used instead of registered ones.
        allow_code: whether names like `module:Class` may be imported.
        trains: False for a run that is only evaluated, which needs no training prompts and no training adapter.
        display: receives progress and messages. By default, messages go to the log.
        before_loading: called with the resolved settings after prompts and data are checked, and before the model is
            loaded. Its exceptions propagate.

    Returns:
        The run, to pass to `run_rounds`. Its `config` has the resolved settings, with dtypes in place of `auto`.

    Raises:
        ConfigError: a setting is invalid, or incompatible with the model, the algorithm or the device.
        DataError: the prompts or the data cannot be used.
        WeightsError: a model cannot be loaded.
    """
    return assembly.build(
        config,
        pipeline=pipeline,
        rewards=rewards,
        allow_code=allow_code,
        trains=trains,
        display=display,
        before_loading=before_loading,
        fit=fit_to_gpu,
    )
