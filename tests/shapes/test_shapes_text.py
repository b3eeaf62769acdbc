"""The language tasks of the toy domain, their exact scores, and the model that ships for them."""

from __future__ import annotations

import math

import numpy as np
import pytest

from raftdiff.core.errors import ConfigError, DataError
from raftdiff.core.reward import Reward
from raftdiff.core.types import Prompt, Sample
from raftdiff.data.prompts import load_prompts
from raftdiff.shapes import texts
from raftdiff.shapes.captions import Caption, fraction_satisfied, parse_caption, random_caption
from raftdiff.shapes.reviews import polarity, random_continuation, random_prefix
from raftdiff.shapes.rewards import ShapesTranslationReward

FRENCH = {
    "a red circle": "un cercle rouge",
    "a large red circle left of a blue square": "un grand cercle rouge à gauche d'un carré bleu",
    "a small purple cross in the center": "une petite croix violette au centre",
    "a large green cross at the bottom on a white background": "une grande croix verte en bas sur un fond blanc",
    "a small purple triangle at the top": "un petit triangle violet en haut",
    "an orange square on the left": "un carré orange à gauche",
    "two blue crosses": "deux croix bleues",
    "three purple crosses on a pink background": "trois croix violettes sur un fond rose",
    "three orange squares": "trois carrés orange",
    "two green circles on a gray background": "deux cercles verts sur un fond gris",
    "a yellow cross above a green cross": "une croix jaune au-dessus d'une croix verte",
    "a green circle below an orange triangle on a black background": (
        "un cercle vert au-dessous d'un triangle orange sur un fond noir"
    ),
    "a blue square right of a red cross": "un carré bleu à droite d'une croix rouge",
    "a yellow triangle on the right on a cyan background": "un triangle jaune à droite sur un fond cyan",
}


# ------------------------------------------------------------------------------------------------ French and English


def parse_french(text: str) -> Caption | None:
    return texts.parse_translation_prompt(f"French: {text}. English:")


@pytest.mark.parametrize(("english", "french"), FRENCH.items())
def test_french_agrees_in_gender_and_number_and_elides(english, french):
    assert texts.to_french(parse_caption(english)) == french
    assert str(parse_french(french)) == english


@pytest.mark.integration
def test_french_translations_are_unique():
    captions = list(texts.iter_captions())
    assert len(captions) == len(set(captions)) == len({texts.to_french(caption) for caption in captions})
    # single 24 x 3 sizes x 6 positions, count 24 x 3, relation 24 x 3 sizes x 4 x 24; each on 5 backgrounds or none
    assert len(captions) == 6 * 24 * (18 + 3 + 288)
    assert all(parse_caption(str(caption)) == caption for caption in captions[::50])
    rng = np.random.default_rng(0)
    assert {texts.random_translation_caption(rng) for _ in range(300)} <= set(captions)


@pytest.mark.parametrize("text", ["un croix rouge", "une cercle rouge", "two red circles", "", "deux cercles rouge"])
def test_invalid_french_caption_is_rejected(text):
    assert parse_french(text) is None


@pytest.mark.parametrize(
    ("english", "fraction"),
    [
        ("a large red circle left of a blue square", 1.0),
        ("A  large red circle left of a blue square ", 1.0),
        ("a large red circle right of a blue square", 5 / 6),
        ("a small red circle left of a blue cross", 4 / 6),
        ("a red circle left of a blue square", 5 / 6),  # the size is missing
        ("a large red circle left of a blue square on a gray background", 6 / 7),  # and here one too much is stated
        ("a blue square right of a red circle", 0.0),  # the same scene, but no translation
        ("two red circles", 2 / 7),  # color and shape; not count, size, relation, other color, other shape
        ("un grand cercle rouge à gauche d'un carré bleu", 0.0),
        ("", 0.0),
    ],
)
def test_translation_score_compares_attributes(english, fraction):
    verdict = texts.judge_translation(english, parse_french("un grand cercle rouge à gauche d'un carré bleu"))
    assert fraction_satisfied(verdict) == pytest.approx(fraction)
    assert fraction_satisfied(verdict, strict=True) == (fraction == 1)


# ------------------------------------------------------------------------------------------------ the corpus


@pytest.mark.integration
def test_noisy_translator_has_configured_error_rate():
    rng = np.random.default_rng(0)
    drawn = 2000

    def rate(caption: Caption, **expected) -> float:
        found = [texts.mistranslate(caption, rng) for _ in range(drawn)]
        return float(np.mean([all(getattr(f, name) == value for name, value in expected.items()) for f in found]))

    tolerance = 4 * math.sqrt(0.25 / drawn)
    red = parse_caption("a red circle above a green square")
    assert rate(red, color="red") == pytest.approx(0.9, abs=tolerance)
    # out of habit "below" in 60%; what is written then is replaced by one of the other three in 10%
    assert rate(red, relation="above") == pytest.approx(0.4 * 0.9 + 0.6 * 0.1 / 3, abs=tolerance)
    assert rate(red, relation="below") == pytest.approx(0.6 * 0.9 + 0.4 * 0.1 / 3, abs=tolerance)
    purple = parse_caption("a purple circle")
    assert rate(purple, color="blue") == pytest.approx(0.6 * 0.9 + 0.4 * 0.1 / 5, abs=tolerance)
    assert rate(purple, count=1, size=None, position=None) == 1


@pytest.mark.integration
def test_corpus_mixes_translation_quality_and_excludes_held_out():
    noisy, right = (texts.generate_corpus("translation", 200, 5, noisy=flag) for flag in (True, False))

    def score(text: texts.TextExample) -> float:
        caption = texts.parse_translation_prompt(text.prompt)
        return fraction_satisfied(texts.judge_translation(text.completion, caption), strict=True)

    assert all(score(text) == 1 for text in right)
    assert 0.4 < np.mean([score(text) for text in noisy]) < 0.7
    assert noisy == texts.generate_corpus("translation", 200, 5) != texts.generate_corpus("translation", 200, 6)
    seen = [texts.parse_translation_prompt(text.prompt) for text in noisy]
    assert not any(texts.is_held_out(caption) for caption in seen)
    rng = np.random.default_rng(0)
    assert all(texts.is_held_out(texts.random_translation_caption(rng, unseen=True)) for _ in range(20))
    assert np.mean([texts.is_held_out(caption) for caption in texts.iter_captions()]) == pytest.approx(0.1, abs=0.01)


def test_caption_contains_requested_words():
    rng = np.random.default_rng(1)
    asked = [texts.choose_keywords(caption, rng) for caption in (random_caption(rng) for _ in range(300))]
    assert {len(words) for words in asked} == {1, 2, 3}
    for text in texts.generate_corpus("caption", 100, 0):
        words = text.prompt.removeprefix("Words: ").removesuffix(". Caption:").split(", ")
        assert parse_caption(text.completion) and all(word in text.completion for word in words)
    assert sorted(texts.choose_keywords(parse_caption("two red circles"), np.random.default_rng(2)))[-1] in {
        "two",
        "red",
        "circle",
    }


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("is charming and witty. The lines look truly elegant.", 1.0),
        ("was a disaster for everyone. Shame on them.", -1.0),
        ("is dull, but the colors are lovely.", 0.0),
        ("is lovely and warm. Every line is dull.", pytest.approx(1 / 3)),
        ("is on the stairs.", 0.0),
    ],
)
def test_review_sentiment_follows_words(text, meant):
    assert polarity(text) == meant


def test_reviews_are_varied_with_neutral_prefixes():
    rng = np.random.default_rng(0)
    prefixes, ends = [random_prefix(rng) for _ in range(500)], [random_continuation(rng) for _ in range(500)]
    meant = np.array([polarity(text) for text in ends])
    assert 0.35 < (meant > 0).mean() < 0.55 and 0.35 < (meant < 0).mean() < 0.55
    assert all(polarity(text) == 0 for text in prefixes)
    assert len(set(prefixes)) > 490 and len(set(ends)) > 490
    assert len({word for text in [*prefixes, *ends] for word in text.split()}) > 400
    assert all(text[0].isupper() for text in prefixes)
    assert all(text[0].islower() and text[-1] == "." and "{" not in text and "  " not in text for text in ends)


# ------------------------------------------------------------------------------------------------ prompts and reward


@pytest.mark.parametrize("task", texts.TASKS)
def test_task_prompts_are_distinct_and_deterministic(task):
    prompts = load_prompts(f"shapes-text:{task}/50/1")
    assert len({prompt.text for prompt in prompts}) == 50
    assert all(prompt.metadata == {"task": task} and prompt.text == prompt.text.strip() for prompt in prompts)
    assert prompts == load_prompts(f"shapes-text:{task}/50/1") != load_prompts(f"shapes-text:{task}/50/2")
    assert prompts[:10] == load_prompts(f"shapes-text:{task}/10/1")


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("shapes-text:translations", "unknown kind 'translations'; did you mean 'translation'"),
        ("shapes-text:caption/4001", "there are 1 to 4000 prompts of the kind caption, not 4001"),
        ("shapes-text:caption/x", "write shapes-text:KIND/COUNT/SEED"),
    ],
)
def test_invalid_prompt_request_is_rejected(source, words):
    with pytest.raises(ConfigError, match=words):
        load_prompts(source)


def make_text_sample(prompt: str, text: str | None) -> Sample:
    return Sample(id="0000-00", prompt=Prompt(text=prompt), seed=0, text=text)


def test_translation_reward_is_exact_and_missing_for_other_tasks():
    samples = [
        make_text_sample("French: deux croix bleues. English:", "two blue crosses"),
        make_text_sample("French: deux croix bleues. English:", " three blue crosses"),
        make_text_sample("French: deux croix bleues. English: ", "blue"),
        make_text_sample("Words: blue. Caption:", "a blue cross"),
        make_text_sample("French: un chat noir. English:", "a black cat"),
    ]
    reward = ShapesTranslationReward()
    assert isinstance(reward, Reward) and reward.modality == "text"
    assert reward.score(samples).tolist() == pytest.approx([1, 2 / 3, 0, math.nan, math.nan], nan_ok=True)
    strict = ShapesTranslationReward(strict=True)
    assert strict.name == "shapes-translation-strict"
    assert strict.score(samples[:3]).tolist() == [1, 0, 0]
    with pytest.raises(DataError, match="0000-00 has no text"):
        reward.score([make_text_sample("French: deux croix bleues. English:", None)])
