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
    cache_only: list[str]


class DescribeRequest(Request):
    command: str | None


class InstallRequest(Request):
    version: str
    architecture: str
    command: str


def trigger_handlers(request: Request) -> list[str]:
    triggers = {"on_message": request["has_messages"], "on_cron": bool(request["crons"])}
    return [name for name, is_configured in triggers.items() if is_configured]
