"""The actions for the Linux target, whose base image is `python:VERSION-slim`."""
