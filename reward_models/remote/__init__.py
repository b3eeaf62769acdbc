"""The client and the server for rewards that are computed over HTTP."""
