"""Measure raftdiff on a GPU: `make gpu-check`. Each kind of part is a module with a function `measure(part)`."""
