"""The package indexes that a project declares, in the notations of uv, Poetry, PDM and Pipenv."""

import os
import re
from dataclasses import dataclass
from typing import Any

from .errors import BuildError

PYPI = "https://pypi.org/simple"

Table = dict[str, Any]


@dataclass(frozen=True)
class Index:
    url: str
    # uv finds credentials by this name.
    name: str = ""
    # Whether it is a list of files, as for --find-links.
    is_flat: bool = False


def canonical(url: str) -> str:
    """Returns an index's URL as lock files and uv print it, without credentials. PyPI has one spelling."""
    url = re.sub(r"://[^/]*@", "://", url).rstrip("/")
    return PYPI if re.fullmatch(r"https?://(pypi\.org|pypi\.python\.org)/(simple|pypi)", url) else url


def named(tables: list[Table]) -> dict[str, Index]:
    return {table.get("name", "").lower(): _index(table) for table in tables}


def uv_options(settings: Table) -> list[str]:
    """Returns only the default index, which the host's would override. uv reads the other indexes itself."""
    defaults = [table["url"] for table in settings.get("index", []) if table.get("default")]
    defaults += [table["index-url"] for table in (settings, settings.get("pip", {})) if "index-url" in table]
    return _options([Index(url) for url in defaults[:1]])


def poetry_options(tables: list[Table]) -> list[str]:
    """A primary source replaces PyPI, and an explicit source serves only the packages that name it."""

    def priority(table: Table) -> str:
        return str(table.get("priority", "secondary" if table.get("secondary") else "primary"))

    primary = [_index(table) for table in tables if priority(table) in ("default", "primary")]
    supplemental = [_index(table) for table in tables if priority(table) in ("secondary", "supplemental")]
    return _options([*(primary or [Index(PYPI)]), *supplemental])


def pdm_options(tables: list[Table]) -> list[str]:
    """A source with the name `pypi` replaces PyPI."""
    for table in tables:
        if table.get("exclude_packages", ["*"]) != ["*"]:
            raise BuildError(f"exclude_packages of the source {table.get('name')} is not supported; use ['*']")

    searched = [table for table in tables if "exclude_packages" not in table]
    return private_first(searched if "pypi" in named(tables) else [*searched, {"url": PYPI}])


def private_first(tables: list[Table]) -> list[str]:
    """Searches PyPI last, where anybody can publish a package with the name of a private one."""
    return _options(sorted(map(_index, tables), key=lambda index: (index.url == PYPI, index.name == "pypi")))


def _index(table: Table) -> Index:
    name = table.get("name", "")
    if "url" not in table and name.lower() != "pypi":
        raise BuildError(f"the package source {name} has no URL; add it to the project")

    url = os.path.expandvars(table.get("url", PYPI))
    is_flat = table.get("format") == "flat" or table.get("type") == "find_links"
    return Index(PYPI if canonical(url) == PYPI else url, name, is_flat)


def _options(searched: list[Index]) -> list[str]:
    """Returns options of requirements.txt. uv takes a package from the first index that has its name."""
    urls = [index.url for index in searched if not index.is_flat]
    return [
        *(f"--find-links {index.url}" for index in searched if index.is_flat),
        *(f"--extra-index-url {url}" for url in urls[:-1]),
        *(f"--index-url {url}" for url in urls[-1:]),
    ]
