"""Modules that are copied into the image. They run on Python 3.7 and later."""
