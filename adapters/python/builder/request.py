"""The client's request, which `adapters/README.md` describes."""

from typing import TypedDict


class Request(TypedDict):
    project: str
    cache: str
    output: str
    entry: str | None
    files: list[str]
    has_messages: bool
    crons: list[str]


class DescribeRequest(Request):
    command: str | None


class InstallRequest(Request):
    version: str
    architecture: str
    command: str
