"""Run raftdiff on the simulated GPU at the real sizes of its models, without their weights."""

from raftdiff.runtime.processes.import_warnings import silence_import_warnings

silence_import_warnings()  # before any module here imports diffusers
