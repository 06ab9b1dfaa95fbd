"""Builds a Python project into an engine and a layer that tells the engine what to load."""
