"""The reward `generated-image`, which scores a text by the images that a frozen image model generates from it.

It is here and not with the reward models because it combines a model with rewards.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from raftdiff.config.loading import parse_config
from raftdiff.config.schema import Dtype
from raftdiff.core.errors import ConfigError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Modality, Prompt, Sample
from raftdiff.data.webui_syntax import strip_webui_syntax
from raftdiff.functional.seeds import derive_sample_seed
from raftdiff.reward_models.outputs import get_text
from raftdiff.reward_models.scoring import score_samples

from .build import build_sampler, load_model
from .rewards import build_reward


class GeneratedImageReward(Reward):
    """A text reward that generates images from the text with a frozen model, and scores them with image rewards.

    The score is the weighted sum of the rewards, averaged over the images of the text, which is also their prompt. The
    noise of an image depends on the id of the sample, so the same sample always has the same images.
    """

    modality: Modality = "text"

    def __init__(
        self,
        rewards: Sequence[Mapping[str, Any]],
        *,
        model: str = "shapes",
        steps: int = 25,
        guidance: float | None = None,
        size: int | None = None,
        images_per_text: int = 1,
        batch_size: int = 32,
        dtype: Dtype = "fp32",
        device: str = "cpu",
        name: str = "generated-image",
    ) -> None:
        """Load the image model and the rewards.

        Args:
            rewards: the image rewards, as in a run's configuration (`name`, `weight`, `options`). They are not
                standardized.
            model: `shapes`, a folder in diffusers format, or a Hub id.
            steps: number of denoising steps.
            guidance: guidance scale, 1 for none; None for the pipeline's default.
            size: height and width of the images in pixels; None for the pipeline's default.
            images_per_text: number of images to average over, 1 or more.
            batch_size: number of images generated at once.
            dtype: the dtype of the image model.
            device: the device of the image model and the rewards.
            name: the name that reports show.

        Raises:
            ConfigError: an option is out of range, or a reward is unknown or scores texts.
            WeightsError: the model cannot be loaded.
        """
        if images_per_text < 1:
            raise ConfigError(f"images_per_text of the reward {name} is {images_per_text}; it must be 1 or more")
        settings = {
            "model": {"path": model, "dtype": dtype, "height": size, "width": size},
            "sampling": {"num_inference_steps": steps, "guidance_scale": guidance, "batch_size": batch_size},
            "rewards": list(rewards),
        }
        config = parse_config(settings, where=f"options of the reward {name}")
        self.name = name
        self._images_per_text = images_per_text
        self._rewards = [build_reward(reward, device=device) for reward in config.rewards]
        for weighted in self._rewards:
            if weighted.reward.modality == "text":
                raise ConfigError(f"the reward {name} needs rewards of images, but {weighted.reward.name} scores texts")
        self._sampler = build_sampler(config, load_model(config.model, device))
        self.weights_from = f"pictures of {model}"  # recorded in checkpoints
        # The denoiser is not offloaded, because the sampler computes on its device.
        models = self._sampler.other_modules()
        for weighted in self._rewards:
            models.extend(weighted.reward.models)
        self.models = models

    def probe_server(self) -> None:
        """Probe the servers of the image rewards. See `Reward.probe_server`."""
        for weighted in self._rewards:
            weighted.reward.probe_server()

    def score(self, samples: Sequence[Sample]) -> torch.Tensor:
        """Score each text by its generated images.

        Returns:
            float32 [B], NaN if one of the text's images could not be generated or scored.

        Raises:
            DataError: a sample has no text.
        """
        prompts = []
        seeds = []
        for sample in samples:
            for index in range(self._images_per_text):
                prompts.append(Prompt(text=strip_webui_syntax(get_text(sample)).strip()))
                seeds.append(derive_sample_seed(0, 0, sample.id, index))
        images = self._sampler.sample(prompts, seeds)
        scored_images = score_samples(images, self._rewards, combine="sum", max_failed=1.0)
        values = [float("nan") if scored.reward is None else scored.reward for scored in scored_images]
        reward_BK = torch.tensor(values).view(len(samples), self._images_per_text)
        return reward_BK.mean(1)
