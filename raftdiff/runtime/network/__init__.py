"""Servers and downloads."""
