from raftdiff.runtime.processes.import_warnings import silence_import_warnings

silence_import_warnings()  # before any benchmark imports diffusers
