"""Work with runs and their data from Python: inspect, evaluate, compare, export and label.

Each workflow is a function that returns its result and prints nothing. The command line calls the same functions.
"""
