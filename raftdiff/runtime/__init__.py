"""Infrastructure of a run: processes, memory, precision, signals, HTTP requests and terminal output."""
