"""Work with runs from Python: evaluate, compare, export and label.

Each workflow is a function that returns its result and prints nothing. The command line calls the same functions.
"""
