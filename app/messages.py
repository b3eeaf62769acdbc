"""Word errors and advice for the page: with the names of its controls, and without the paths of the server."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

from raftdiff.app.training.form import SETTINGS
from raftdiff.core.errors import InvalidSettingsError, RaftdiffError, mask_passwords

LABELS = SETTINGS | {
    "rewards": "Rewards",
    "prompts.source": "Prompts",
    "evaluation.prompts": "Held-out prompts",
    "references.trigger": "Trigger word",
    # Those of a comparison.
    "prompts": "Prompts",
    "seeds": "Seeds",
    "loras": "LoRAs",
    "strengths": "Strength",
    "mix": "Mix",
    "steps": "Steps",
    "guidance": "Guidance scale",
    "width": "Width",
    "height": "Height",
    "best_of": "Best of N",
}
REMEDIES = {  # by the type of a validation error, with the values of its context
    "too_long": "enter at most {max_length}, not {actual_length}",
    "too_short": "enter at least {min_length}",
    "string_too_long": "enter at most {max_length:,} characters for each",
    "greater_than": "enter a number above {gt}",
    "greater_than_equal": "enter a number of {ge} or more",
    "less_than": "enter a number below {lt}",
    "less_than_equal": "enter a number of {le} or less",
    **dict.fromkeys(("int_parsing", "int_type", "int_from_float"), "enter a whole number"),
    "float_parsing": "enter a number, with a point before any decimals",
    **dict.fromkeys(("float_type", "finite_number"), "enter a number"),
    "string_type": "enter a text",
    "missing": "enter a value",
    "value_error": "{error}",
}
# The folders of an absolute path. All but the first may have single spaces in their names.
FOLDERS = re.compile(
    r"""(?<![^\s'"`(=\[])(?:[A-Za-z]:|~)?[/\\][^\s/\\]++[/\\](?:[^\s/\\:;,]++(?: [^\s/\\:;,]++)?[/\\])*"""
)
APP_FOLDERS = re.compile(r"""[^\s'"`(=\[]*\.(?:training|examples|loras)[/\\][^\s/\\]+[/\\]""")  # also if relative
# The manual is neither installed with the package nor online, so a page cannot link to it.
MANUAL_PAGE = r"docs/([\w-]+\.md)(?:#([\w-]+))?"
MANUAL = re.compile(rf" See {MANUAL_PAGE}\.| \({MANUAL_PAGE}\)")
SETTING = re.compile(r"`([\w.]+): ([^`]+)`")  # as `format_settings` writes it
DOTTED_KEY = re.compile(r"(?<![\w`.-])(`?)([a-z_]+(?:\.[a-z_]+)+)\b\1")
RESUME = re.compile(r"`raftdiff resume [^`]*`")
COMMANDS = {  # the controls that do the same
    RESUME: "“Keep improving”",
    re.compile(r"`raftdiff evaluate [^`]* --seeds (\d+)`"): r"a new run that has `evaluation.seeds_per_prompt: \1`",
    re.compile(r"`raftdiff score`"): "the scores in Compare",
    re.compile(r"`raftdiff app`"): "this app",
}
WHERE_TO_SET = "The fields are under New LoRA, in “Algorithm and other settings”."
RESUME_FIRST = "The run has not finished, so this may still change: click “Resume”."
VOTE_AGAIN = "Try a lower strength or another round, or click “Keep improving” to vote on more pairs and train again."


def hide_paths(text: str) -> str:
    """Shorten each absolute path in a text, and each in the app's own folders, to its last name.

    >>> hide_paths("cannot read /home/me/my runs/dog/config.yaml: see https://example.org/a/b")
    'cannot read config.yaml: see https://example.org/a/b'
    """
    return APP_FOLDERS.sub("", FOLDERS.sub("", text))


def cite_manual(text: str) -> str:
    """Replace the references to the manual, which look like broken links, by sentences at the end of a text.

    >>> cite_manual("it needs more memory (docs/gpu.md#host-memory)")
    'it needs more memory. To learn more, read “Host memory” in gpu.md, in the docs folder of raftdiff.'
    """
    references = dict.fromkeys(re.findall(MANUAL_PAGE, "".join(match[0] for match in MANUAL.finditer(text))))
    text = MANUAL.sub("", text)
    for page, anchor in references:
        section = f"“{anchor.replace('-', ' ').capitalize()}” in " if anchor else ""
        text = f"{text.removesuffix('.')}. To learn more, read {section}{page}, in the docs folder of raftdiff."
    return text


def reword(text: str) -> str:
    """Replace the settings in a message by the labels of their fields, hide its paths, and cite the manual in words.

    >>> reword("raise training.epochs, or start a new run with `seed: 1`")
    'raise “Epochs per round”, or start a new run with “Seed” set to 1'
    """

    def name_setting(match: re.Match[str]) -> str:
        key, value = match.groups()
        return f"“{LABELS[key]}” set to {value}" if key in LABELS else match[0]

    text = SETTING.sub(name_setting, cite_manual(text))
    return hide_paths(DOTTED_KEY.sub(lambda match: f"“{LABELS[match[2]]}”" if match[2] in LABELS else match[0], text))


def reword_advice(advice: str, *, is_from_votes: bool, buttons: Collection[str]) -> str:
    """Turn the advice of a verdict into steps on the page.

    Args:
        advice: the advice for the terminal.
        is_from_votes: whether the run is on votes, which have no form for its settings.
        buttons: the ids of the buttons that the page has for the run.
    """
    if advice and "resume" in buttons:
        return RESUME_FIRST
    if "improve" not in buttons:  # the run is active, or only the terminal can train it
        return "" if "stop" in buttons else hide_paths(cite_manual(advice))
    if is_from_votes and (SETTING.search(advice) or RESUME.search(advice)):
        return VOTE_AGAIN
    for command, control in COMMANDS.items():
        advice = command.sub(control, advice)
    keys = [key for key, _ in SETTING.findall(advice)]
    sentences = [reword(advice)]
    if any(key in LABELS for key in keys):
        sentences.append(WHERE_TO_SET)
    if missing := [key for key in keys if key not in LABELS]:
        sentences.append(f"The page has no field for {' or '.join(missing)}: put it in a file for the app's --config.")
    return " ".join(sentences)


def format_error(error: Exception) -> str:
    """Return a user-facing message for `error`. The details of unexpected errors are not sent to the browser."""
    if isinstance(error, InvalidSettingsError) and error.details[0]["type"] != "extra_forbidden":
        return reword(mask_passwords(_describe_invalid(error.details[0])))
    if isinstance(error, RaftdiffError):
        return reword(str(error))
    return f"internal error ({type(error).__name__}); see the app's terminal for details"


def _describe_invalid(details: Mapping[str, Any]) -> str:
    remedy = REMEDIES.get(details["type"], "this value is not valid").format(**details["ctx"])
    names = [str(name) for name in details["loc"]]
    keys = [".".join(names[:length]) for length in range(len(names), 0, -1)]
    if not keys:
        return remedy
    return f"{next((LABELS[key] for key in keys if key in LABELS), keys[0])}: {remedy}"
