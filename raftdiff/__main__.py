"""`python -m raftdiff`: the same as `raftdiff`."""

from __future__ import annotations

import sys

from raftdiff.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
