"""Selects the minor version of Python."""

import operator
import re
import sys
from pathlib import Path

from ..errors import BuildError
from ..requirements import read_text, specifier

# The minor versions of Python 3 that have a base image and that uv can install packages for.
MINORS = range(7, max(16, sys.version_info.minor + 1))

# Each pattern captures a version or a constraint. Parsing TOML would slow every edit.
_DECLARATIONS = (
    (".python-version", r"^(?:c?python[-@]?)?(\d\.\d+)"),
    ("runtime.txt", r"^python-(\d\.\d+)"),
    ("Pipfile", r"""^python(?:_full)?_version\s*=\s*["'](\d\.\d+)"""),
    ("pyproject.toml", r"""^requires-python\s*=\s*["'](.+?)["']"""),
    ("pyproject.toml", r"""^python\s*=\s*["']([\^~<>=\d].*?)["']"""),
    ("Dockerfile", r"^FROM\s+(?:\S+\s+)?(?:\S+/)?python:(3\.\d+)"),
)
_COMPARISONS = {">=": operator.ge, ">": operator.ge, "<=": operator.le, "<": operator.lt}


def declared(root: Path) -> tuple[str, str] | None:
    """Returns the first file that constrains the version, and its constraint."""
    for name, pattern in _DECLARATIONS:
        if (root / name).is_file() and (match := re.search(pattern, read_text(root / name), re.MULTILINE)):
            return name, match[1]
    return None


def select(root: Path, host_minor: int = sys.version_info.minor) -> str:
    """Returns the version that satisfies the project and is closest to the host's."""
    file, constraint = declared(root) or ("", "")
    minors = [minor for minor in MINORS if satisfies(minor, constraint)]
    if not minors:
        supported = f"3.{MINORS[0]} to 3.{MINORS[-1]}"
        message = f"{file} requires Python {constraint}; put a version from {supported} in .python-version"
        raise BuildError(message, is_unsupported=True)
    return f"3.{min(minors, key=lambda minor: abs(minor - host_minor))}"


def satisfies(minor: int, constraint: str) -> bool:
    """Returns whether some release of the minor version satisfies a constraint of PEP 440 or Poetry."""
    alternatives = [specifier(alternative) for alternative in re.split(r"\|+", constraint)]
    return any(all(_matches(minor, clause) for clause in clauses.split(",") if clause) for clauses in alternatives)


def _matches(minor: int, clause: str) -> bool:
    comparison = clause[: len(clause) - len(clause.lstrip("<>=!~"))]
    numbers = tuple(int(number) for number in re.findall(r"\d+", clause))
    has_prefix = (3, minor)[: len(numbers)] == numbers[:2]

    if comparison == "!=":
        return not (has_prefix and clause.endswith("*"))
    if comparison == "~=" and len(numbers) == 2:
        return numbers[0] == 3 and minor >= numbers[1]
    if comparison == "<" and any(numbers[2:]):
        return (3, minor) <= numbers[:2]
    return _COMPARISONS[comparison]((3, minor), numbers[:2]) if comparison in _COMPARISONS else has_prefix
