"""Messages name the command or the call that can build their run."""

from __future__ import annotations

import pytest

from raftdiff.config.loading import dump_saved_config
from raftdiff.config.run_commands import format_resume
from raftdiff.config.schema import RunConfig
from raftdiff.core.errors import DataError, ResumeError
from raftdiff.loop.resume import check_unused
from raftdiff.storage.metrics import read_metrics


@pytest.mark.parametrize(
    ("has_user_objects", "command"),
    [(False, "raftdiff resume {folder} --allow-code"), (True, "align(..., name='run', resume=True)")],
)
def test_errors_that_know_only_the_folder_name_what_resumes_it(tmp_path, has_user_objects, command):
    config = RunConfig.model_validate({"output": str(tmp_path), "rewards": [{"name": "mine.py:score"}]})
    config.folder.mkdir()
    config.paths.config.write_text(dump_saved_config(config))
    config.paths.metrics.write_text("corrupt\n")
    if has_user_objects:
        config.paths.user_objects.touch()

    with pytest.raises(ResumeError) as used:
        check_unused(config.folder)
    with pytest.raises(DataError) as corrupt:
        read_metrics(config.paths.metrics)
    for error in (used.value, corrupt.value):
        assert f"`{command.format(folder=config.folder)}`" in str(error)


def test_folder_without_settings_gets_the_plain_command(tmp_path):
    assert format_resume(tmp_path) == f"raftdiff resume {tmp_path}"
