"""One line for each metric that a report shows, for a reader who does not know the documentation."""

from __future__ import annotations

from raftdiff.config.schema import PROMPT_CHECK
from raftdiff.verdict.evaluation import CHANGE_WITHOUT_TRIGGER, HELD_OUT_PAIRS, KL, PREDICTION_NORM, TRUNCATED

EXPLANATIONS = {
    PROMPT_CHECK: "How well the images match their prompts, by a scorer that the run does not train on.",
    "diversity": "How much the samples of one prompt differ from each other.",
    PREDICTION_NORM: "The RMS of the velocity that the model predicts. A large rise can mean oversaturated images.",
    TRUNCATED: "The fraction of texts that reach the token limit.",
    KL: "How far the model's texts are from the base model's, as a KL divergence.",
    CHANGE_WITHOUT_TRIGGER: "How much images change if their prompt lacks the trigger.",
    HELD_OUT_PAIRS: "How often the model prefers the sample that you chose, in pairs that it was not trained on.",
    "loss": "What the optimizer minimizes. It need not fall, because each round has new samples.",
    "gradient_norm": "The size of the gradient. A sudden rise can mean that training is unstable.",
    "learning_rate": "The factor that scales each update.",
    "drift": "How much one round has changed the model's predictions. It sets the size of the next step.",
    "total_drift": "How far the model's predictions are from the base model's.",
    "kl_penalty": "How strongly the ranking pulls back to the base model, relative to the spread of the rewards.",
    "gain": "How far the scores of a round are above those of the first, in standard deviations.",
    "saturation": "How many times closer together the scores are than at first. It multiplies the KL penalty.",
    "correlation": "How much the LoRA already favors the better samples. A high one raises the KL penalty.",
    "extra_weight": "The largest extra weight that a reward has got, so that it does not fall for the sake of others.",
    "color_kept": "The fraction of the pairs' difference in color that is learned. It is high for a taste in color.",
}
