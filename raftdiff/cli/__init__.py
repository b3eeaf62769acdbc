"""The command line. Each command parses its arguments, calls the library, and prints the result."""

from raftdiff.runtime.processes.import_warnings import silence_import_warnings

silence_import_warnings()  # before any library is imported
