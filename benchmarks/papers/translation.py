"""ReST's experiment on machine translation (arXiv 2308.08998): t5-small, from English to German and French.

    python -m benchmarks.papers.translation

The reward is the semantic similarity of a translation to its source, so it needs no reference. The held-out metric is
chrF against references, which only supervised training uses. Each method is evaluated with sampling, with best-of-8
sampling by the reward, and with greedy decoding.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np

from raftdiff import CompareConfig, compare_methods, create_display, evaluate_lora
from raftdiff.config.overrides import override_config
from raftdiff.reporting.comparison import MethodResult, MetricValues, write_results
from raftdiff.reporting.outcomes import RunOutcome, group_by_method

from .experiment import console, print_results, run_experiment

# English, German and French. The last 2 subjects with the last 6 predicates are held out.
SUBJECTS = """
The old woman | Die alte Frau | La vieille femme
My little brother | Mein kleiner Bruder | Mon petit frère
The tired doctor | Der müde Arzt | Le médecin fatigué
A friendly farmer | Ein freundlicher Bauer | Un fermier sympathique
Our new teacher | Unser neuer Lehrer | Notre nouveau professeur
Her best friend | Ihre beste Freundin | Sa meilleure amie
The young lawyer | Der junge Anwalt | Le jeune avocat
My grandfather | Mein Großvater | Mon grand-père
"""
PREDICATES = """
sells a red bicycle to the baker | verkauft dem Bäcker ein rotes Fahrrad | vend un vélo rouge au boulanger
finds three keys under the bridge | findet drei Schlüssel unter der Brücke | trouve trois clés sous le pont
writes a long letter about the storm | schreibt einen langen Brief über den Sturm | écrit une longue lettre sur l'orage
cooks soup for the whole village | kocht Suppe für das ganze Dorf | prépare de la soupe pour tout le village
forgets the umbrella on the train | vergisst den Regenschirm im Zug | oublie le parapluie dans le train
paints the kitchen door green | streicht die Küchentür grün | peint la porte de la cuisine en vert
waits for the bus in the snow | wartet im Schnee auf den Bus | attend le bus dans la neige
feeds the ducks by the lake | füttert die Enten am See | nourrit les canards au bord du lac
washes the plates after dinner | wäscht nach dem Abendessen die Teller | lave les assiettes après le dîner
sings a sad song at the wedding | singt auf der Hochzeit ein trauriges Lied | chante une chanson triste au mariage
hides the money in a drawer | versteckt das Geld in einer Schublade | cache l'argent dans un tiroir
plants two trees behind the house | pflanzt zwei Bäume hinter dem Haus | plante deux arbres derrière la maison
buys a blue coat for the winter | kauft einen blauen Mantel für den Winter | achète un manteau bleu pour l'hiver
loses his glasses near the harbor | verliert seine Brille am Hafen | perd ses lunettes près du port
drinks cold tea in the garden | trinkt kalten Tee im Garten | boit du thé froid dans le jardin
repairs the roof before the rain | repariert das Dach vor dem Regen | répare le toit avant la pluie
borrows a book about birds | leiht sich ein Buch über Vögel | emprunte un livre sur les oiseaux
carries a heavy suitcase to the hotel | trägt einen schweren Koffer zum Hotel | porte une lourde valise à l'hôtel
"""
BEST_OF = 8
METRICS = ("similarity", "chrf")
THRESHOLDS = [0.5, 0.7, 0.85]


def _parse_table(text: str) -> list[list[str]]:
    return [line.split(" | ") for line in text.strip().splitlines()]


def write_prompts(path: Path, subjects: Sequence[Sequence[str]], predicates: Sequence[Sequence[str]]) -> None:
    """Write a prompt, with its source and reference, for each subject, predicate and target language.

    Args:
        path: the JSON Lines file to write.
        subjects: each subject in English, German and French.
        predicates: each predicate in the same languages.
    """
    lines = []
    for subject, predicate in product(subjects, predicates):
        source = f"{subject[0]} {predicate[0]}."
        for column, language in enumerate(("German", "French"), start=1):
            prompt = f"translate English to {language}: {source}"
            reference = f"{subject[column]} {predicate[column]}."
            lines.append(json.dumps({"prompt": prompt, "source": source, "completion": reference}))
    path.write_text("\n".join(lines), encoding="utf-8")


def build_config(output: str, seeds: Sequence[int]) -> CompareConfig:
    """Write the prompt files, and configure supervised training, three ReST schedules and PPO.

    Args:
        output: the parent folder of the experiment.
        seeds: the training seeds.

    Returns:
        The configuration of the comparison.
    """
    folder = Path(output) / "translation"
    folder.mkdir(parents=True, exist_ok=True)
    train_path = folder / "train.jsonl"
    held_out_path = folder / "held-out.jsonl"
    subjects = _parse_table(SUBJECTS)
    predicates = _parse_table(PREDICATES)
    write_prompts(train_path, subjects[:-2], predicates[:-6])
    write_prompts(held_out_path, subjects[-2:], predicates[-6:])

    rest = {"algorithm": {"name": "rest", "options": {"thresholds": THRESHOLDS, "gate": False}}}
    base = {
        "model": {"modality": "text", "path": "google-t5/t5-small"},
        "prompts": {"source": str(train_path), "per_round": 32},
        "rewards": [{"name": "text-similarity", "label": "similarity", "options": {"key": "source"}}],
        "sampling": {"samples_per_prompt": 8, "batch_size": 96, "max_new_tokens": 24},
        "evaluation": {
            "prompts": str(held_out_path),
            "seeds_per_prompt": BEST_OF,
            "every": 100,
            "held_out_rewards": [{"name": "chrf", "options": {"key": "completion"}}],
        },
        "tracker": "none",
    }
    methods = {
        "supervised": {"algorithm": "sft", "data": {"path": str(train_path), "eval_fraction": 0}, "rounds": 2},
        "grow-1-improve-1": rest | {"rounds": 1},
        "grow-1-improve-3": rest | {"rounds": 3},
        "grow-2-improve-3": rest | {"rounds": 6},
        "ppo": {  # samples as many translations as two Grow steps
            "algorithm": "ppo",
            "prompts": {"per_round": 16},
            "sampling": {"samples_per_prompt": 4},
            "rounds": 8,
        },
    }
    return CompareConfig(name="translation", output=output, budget=None, seeds=seeds, base=base, methods=methods)


def select_best_of_n(values: MetricValues) -> dict[str, np.ndarray]:
    """Select the sample with the highest reward for each of P prompts.

    Args:
        values: the values of each metric, [P * BEST_OF], ordered by prompt.

    Returns:
        The metrics of the selected samples, each [P].
    """
    reward_PK = np.reshape(values["similarity"], (-1, BEST_OF))
    best_P1 = np.nan_to_num(reward_PK, nan=-1).argmax(axis=1, keepdims=True)
    selected = {}
    for name in METRICS:
        value_PK = np.reshape(values[name], (-1, BEST_OF))
        selected[f"{name}, best of {BEST_OF}"] = np.take_along_axis(value_PK, best_P1, axis=1)[:, 0]
    return selected


def evaluate_decodings(run: RunOutcome) -> tuple[MetricValues, MetricValues]:
    """Evaluate best-of-N sampling and greedy decoding.

    Args:
        run: a finished run.

    Returns:
        The metrics of the base model and those of the aligned model, with one value per held-out prompt.
    """
    greedy_config = override_config(run.config, sampling={"top_p": 1e-6})  # keeps only the most likely token
    greedy = evaluate_lora(greedy_config, seeds_per_prompt=1)
    base = select_best_of_n(run.base.per_sample)
    aligned = select_best_of_n(run.last.per_sample)
    for name in METRICS:
        base[f"{name}, greedy"] = greedy.base[0].per_sample[name]
        aligned[f"{name}, greedy"] = greedy.aligned[0].per_sample[name]
    return base, aligned


def main(output: str, seeds: Sequence[int]) -> None:
    """Run the experiment under `output`, once for each training seed, and print the results."""
    config = build_config(output, seeds)
    comparison = compare_methods(config, make_display=create_display)
    runs_by_method = group_by_method(comparison.outcomes)

    methods = []
    for result, runs in zip(comparison.methods, runs_by_method.values(), strict=True):
        with console.status(f"{result.method}: greedy translations"):
            values_per_run = [evaluate_decodings(run) for run in runs]
        base_values, aligned_values = zip(*values_per_run, strict=True)
        decodings = MethodResult.from_values(result.method, base_values, aligned_values, prompts=runs[0].num_prompts)
        base = {**result.base, **decodings.base}
        gains = {**result.gains, **decodings.gains}
        methods.append(replace(result, base=base, gains=gains))
    write_results(config.folder, methods)
    print_results(methods, comparison.report_path)


if __name__ == "__main__":
    run_experiment(main, __doc__)
