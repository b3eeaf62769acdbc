"""The Vote tab: vote on the blind pairs of a project, and train on the votes."""

from __future__ import annotations

from collections.abc import Iterator

import gradio as gr

from raftdiff.app.arena.arena import Arena
from raftdiff.app.arena.projects import Project
from raftdiff.app.device import Cancelled, SessionRequests, StatusFn, ignore_status
from raftdiff.app.models import BASE, ModelVariant
from raftdiff.app.training.votes import describe_blind_test, find_missing_download, save_blind_test
from raftdiff.app.voting import MissingPromptsError, Voting
from raftdiff.app.workspace import DeviceBusyError, Workspace
from raftdiff.core.errors import ConfigError
from raftdiff.reward_models.preferences.votes import MIN_VOTES

from . import pages
from .widgets import (
    PRIVATE_EVENT,
    Updates,
    create_action,
    create_html,
    finish_action,
    get_browser_id,
    make_link,
    progress_options,
    run_js_after,
)

BUTTONS = {"left": "← Left", "tie": "↑ Tie", "bad": "↓ Both bad", "right": "Right →"}
MAX_RATER_LENGTH = 40
NOT_COUNTED = "That vote was not counted: the pair has expired, or you have voted on it in another tab."


class VoteTab:
    """The Vote tab. Its events get the project, the pair and the rater's name from what the page shows."""

    def __init__(self, workspace: Workspace, voting: Voting):
        self.workspace = workspace
        self.voting = voting
        self._missing_downloads: dict[str, str] = {}  # the result of `find_missing_download`, by the path of the model

    def build(self, page: gr.Blocks, opener: gr.Button) -> None:
        """Add the tab's components and events to the page."""
        can_train = self.workspace.config.can_train
        with gr.Row(elem_id="rd-who"):
            self.projects = create_html(id="rd-projects")
            create_html(pages.render("rater", max_length=MAX_RATER_LENGTH), id="rd-rater")
        self.download_warning = create_html(id="rd-vote-warning")
        self.pair = create_html(pages.render_placeholder("Loading the model"), id="rd-pair")
        buttons = {}
        with gr.Row(elem_id="rd-choices"):
            for choice, label in BUTTONS.items():
                variant = "primary" if choice in ("left", "right") else "secondary"
                buttons[choice] = create_action(label, id=f"rd-{choice}", variant=variant)
        with gr.Row(elem_id="rd-learning"):
            self.progress = create_html(id="rd-vote-progress")
            undo = create_action("Undo", id="rd-undo")
            self.train = create_action("Train on the votes", id="rd-train-votes", visible=can_train, interactive=False)
        with gr.Accordion("Results and export", open=False, elem_id="rd-vote-details"):
            self.results = create_html(id="rd-leaderboard")

        self.requests = SessionRequests(page)
        project, token, rater, link = (gr.Textbox(visible=False) for _ in range(4))
        inputs = [project, token, rater]
        outputs = [self.projects, self.download_warning, self.pair, self.progress, self.results, self.train]
        options = progress_options(self.pair)
        read_page = "() => raftdiff.readBallot()"
        events = [
            opener.click(
                self._open, inputs, outputs, js="() => raftdiff.readVoteLink()", trigger_mode="always_last", **options
            ),
            undo.click(self._undo, inputs, outputs, js=read_page, **options),
        ]
        for choice, button in buttons.items():
            js = "() => [null, ...raftdiff.readBallot()]"
            events.append(button.click(self._vote, [gr.State(choice), *inputs], outputs, js=js, **options))
        get_project = "() => raftdiff.readBallot()[0]"
        for event in events:
            run_js_after(event, "() => raftdiff.finishVote()")
            event.success(self._prefetch, project, None, js=get_project, **PRIVATE_EVENT)
        if can_train:
            trained = self.train.click(self._train, project, link, js=get_project, concurrency_limit=1, **PRIVATE_EVENT)
            finish_action(trained, link)

    def _open(self, project_id: str, token: str, rater: str, request: gr.Request) -> Iterator[Updates]:
        """Open a project, or the last one. `token` is the pair that this tab of the browser has shown last."""
        project = self.voting.projects.get(project_id) if project_id else self.voting.find_latest(any_model=True)
        yield {self.projects: self._render_projects(project), self.pair: pages.render_placeholder("Loading the model")}
        try:
            is_current = token in self.voting.open(project).issued_tokens
            is_untrained = self.voting.get_arena(project).current_model.name == BASE
            if self.workspace.config.can_train and is_untrained and project.base not in self._missing_downloads:
                self._check_downloads(project, self.requests.start(request))
        except (DeviceBusyError, MissingPromptsError, Cancelled):  # `_show_pair` reports the errors
            is_current = False
        yield from self._show_pair(project, token if is_current else "", rater, request)

    def _check_downloads(self, project: Project, on_status: StatusFn = ignore_status) -> str:
        problem = find_missing_download(self.voting.get_arena(project), self.voting.templates, on_status)
        self._missing_downloads[project.base] = problem
        return problem

    def _prefetch(self, project_id: str) -> None:
        if arena := self.workspace.arenas.get(project_id):
            arena.prefetch()

    def _vote(self, choice: str, project_id: str, token: str, rater: str, request: gr.Request) -> Iterator[Updates]:
        project = self.voting.projects.get(project_id)
        votes = self.voting.get_votes(project)
        notice = ""
        if votes.find_open_pair(token, _clean_name(rater), get_browser_id(request)):
            votes.record(token, choice, _clean_name(rater), get_browser_id(request))
        elif token:  # without a pair, as after a failed generation, a click only asks for the next one
            notice = NOT_COUNTED
        yield from self._show_pair(project, "", rater, request, notice)

    def _undo(self, project_id: str, token: str, rater: str, request: gr.Request) -> Iterator[Updates]:
        project = self.voting.projects.get(project_id)
        votes = self.voting.get_votes(project)
        notice = "You have no vote to undo."
        vote = votes.find_last_vote(get_browser_id(request))
        try:
            if vote and self.voting.open(project).is_new(vote):
                votes.delete(vote)
                token = vote.token
                notice = f"Your vote “{pages.CHOICE_LABELS[vote.choice]}” was undone."
            elif vote:
                notice = "Your other votes are from before the training, so they cannot be undone."
        except DeviceBusyError:
            notice = "You can undo votes again when the run has ended."
        yield from self._show_pair(project, token, rater, request, notice)

    def _render_projects(self, current: Project) -> str:
        projects = sorted(self.voting.projects.all(), key=lambda project: (project.name, project.base))
        return pages.render("projects", projects=projects, current=current)

    def _show_progress(self, project: Project, arena: Arena, request: gr.Request, notice: str) -> Updates:
        votes = arena.votes.all()
        if arena.is_blind_test:
            results = pages.render_status("The results are hidden until the blind test ends.")
        else:
            last_vote = arena.votes.find_last_vote(get_browser_id(request))
            results = pages.render_vote_result(last_vote, arena.models.penalties) if last_vote else ""
            base_id = arena.models.compute_id(ModelVariant(name=BASE))
            results += pages.render_leaderboard(votes, base_id, arena.models.penalties)
        if any(vote.has_winner for vote in votes):
            results += pages.render("export", project=project)
        count = len(arena.list_new_votes())
        is_ready = count >= MIN_VOTES
        blind_test = describe_blind_test(arena)
        values = {"count": count, "needed": MIN_VOTES, "blind_test": blind_test, "notice": notice}
        missing_download = self._missing_downloads.get(project.base)
        return {
            self.projects: self._render_projects(project),
            self.download_warning: pages.render_status(missing_download, "warning") if missing_download else "",
            self.progress: pages.render("votes", **values, setup=_describe_setup(arena)),
            self.results: results,
            self.train: gr.Button(interactive=is_ready, variant="primary" if is_ready else "secondary"),
        }

    def _show_pair(
        self, project: Project, token: str, rater: str, request: gr.Request, notice: str = ""
    ) -> Iterator[Updates]:
        """Show the pair of `token` if the rater can vote on it, or else the next one."""
        try:
            arena = self.voting.get_arena(project)
        except (DeviceBusyError, MissingPromptsError) as error:
            yield {
                self.projects: self._render_projects(project),
                self.pair: pages.render_placeholder(str(error)),
                self.progress: pages.render_status(notice) if notice else "",
            }
            return
        save_blind_test(arena)
        # Every step repeats this, because Gradio can lose the properties of a step that another follows at once.
        progress = self._show_progress(project, arena, request, notice)
        rater = _clean_name(rater)
        browser = get_browser_id(request)
        pair = arena.votes.find_open_pair(token, rater, browser) or arena.next_pair(rater, browser)
        if pair is None:
            hint = "If generation fails, click any vote button to retry."
            yield progress | {self.pair: pages.render_placeholder("Generating the next pair", hint)}
            try:
                pair = arena.generate_pair(self.requests.start(request))
            except Cancelled:
                return
            except ConfigError as error:  # typically out of memory, if a run shares the device
                if not self.workspace.queue.list_active():
                    raise
                hint = "When the run has finished, click any vote button to continue."
                yield progress | {self.pair: pages.render_placeholder("Waiting for the training run", str(error), hint)}
                return
        yield progress | {self.pair: pages.render_pair(pair, arena.build_prompt(pair.prompt))}

    def _train(self, project_id: str) -> str:
        project = self.voting.projects.get(project_id)
        if self._missing_downloads.get(project.base) and (problem := self._check_downloads(project)):
            raise ConfigError(problem)
        name = self.voting.train(project_id)
        self.workspace.make_room_for_training()
        return make_link("lora", run=name)


def _describe_setup(arena: Arena) -> str:
    """Describe how the images of an arena are generated, without naming a model."""
    settings = arena.settings
    models = arena.models
    parts = []
    if not models.is_unconditional:
        parts.append(f"{len(arena.prompts):,} prompt{'s' if len(arena.prompts) > 1 else ''}")
    parts.append(f"{settings.steps} step{'s' if settings.steps > 1 else ''}")
    if models.guidance.exists and (guidance := settings.guidance or models.guidance.default):
        parts.append(f"guidance scale {guidance:g}")
    if settings.width and settings.height:
        parts.append(f"{settings.width} \N{MULTIPLICATION SIGN} {settings.height} pixels")
    if arena.ranks_loras and arena.current_model.name == BASE and models.loras:
        parts.append("some pairs compare your LoRAs")
    return " · ".join(parts)


def _clean_name(rater: str) -> str:
    return rater.strip()[:MAX_RATER_LENGTH]
