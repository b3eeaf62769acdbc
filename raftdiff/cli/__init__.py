"""The command line. It owns its process, and so do the scripts that import it."""

from raftdiff.runtime.import_warnings import silence_import_warnings

silence_import_warnings()  # before any library is imported
