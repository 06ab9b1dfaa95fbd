"""The project's files, and the graph of their imports."""

import ast
import contextlib
import importlib.util
import pickle
import posixpath
import sys
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from .cache import builder_digest, digest, write_atomically
from .errors import BuildError
from .source import Certainty, Import, Summary, parse_leniently, summarize


@dataclass(frozen=True)
class Module:
    """A file that the entry imports, directly or not."""

    file: str
    summary: Summary
    certainty: Certainty
    # Its imports of modules that are not the project's.
    external: list[Import]


class Project:
    """Paths are relative to `root`, with slashes. The root directory is ""."""

    def __init__(self, root: Path, files: list[str], confirm_syntax_error: Callable[[str], bool]) -> None:
        self.root = root
        self.files = frozenset(files)
        self.sources = sorted((file for file in files if file.endswith(".py")), key=lambda file: file.count("/"))
        self._confirm_syntax_error = confirm_syntax_error
        self._version = builder_digest("source", "mutations") + sys.version
        self._previous: dict[str, Summary] = {}
        self._summaries: dict[str, Summary] = {}

    def load_summaries(self, output: Path) -> None:
        """Loads the previous build's summaries, so that only edited files are parsed."""
        with contextlib.suppress(OSError, EOFError, AttributeError, ImportError, pickle.UnpicklingError):
            self._previous = pickle.loads((output / "summaries.pickle").read_bytes())

    def save_summaries(self, output: Path) -> None:
        write_atomically(output / "summaries.pickle", pickle.dumps(self._summaries))

    def summary(self, file: str) -> Summary:
        content = (self.root / file).read_bytes()
        key = digest([self._version, content])
        if key not in self._summaries:
            self._summaries[key] = self._previous.get(key) or summarize(self._parse(file, content))
        return self._summaries[key]

    def module_file(self, directory: str, module: str) -> str | None:
        path = posixpath.join(directory, *filter(None, module.split(".")))
        return next((file for file in (posixpath.join(path, "__init__.py"), f"{path}.py") if file in self.files), None)

    def top_level_modules(self, roots: list[str]) -> list[str]:
        paths = (file.removesuffix("/__init__.py").removesuffix(".py") for file in self.sources)
        return sorted({posixpath.basename(path) for path in paths if posixpath.dirname(path) in roots})

    def reachable(self, entry: str, roots: list[str]) -> list[Module]:
        modules: dict[str, Module] = {}
        pending = [(entry, Certainty.CERTAIN)]
        while pending:
            file, certainty = pending.pop()
            if file in modules and modules[file].certainty >= certainty:
                continue

            module = modules[file] = Module(file, self.summary(file), certainty, [])
            package = posixpath.join(posixpath.dirname(file), "__init__.py")
            if package in self.files and posixpath.dirname(file) not in roots:
                pending.append((package, certainty))
            for statement in module.summary.imports:
                files = list(self._resolve(file, statement, roots))
                # A guarded or dynamic import of the project's own module probably succeeds.
                pending += [(found, min(certainty, max(statement.certainty, Certainty.POSSIBLE))) for found in files]
                if not files and not statement.module.startswith(".") and not self._is_namespace(statement, roots):
                    module.external.append(statement)
        return list(modules.values())

    def _resolve(self, importer: str, statement: Import, roots: list[str]) -> Iterator[str]:
        name = statement.module.lstrip(".")
        if level := len(statement.module) - len(name):
            roots = ["/".join(importer.split("/")[:-level])]

        parts = name.split(".")
        modules = [".".join(parts[: index + 1]) for index in range(len(parts))]
        modules += [f"{name}.{attribute}" for attribute in statement.names]
        for root in roots:
            if files := [file for module in modules if (file := self.module_file(root, module))]:
                yield from files
                return

    def _is_namespace(self, statement: Import, roots: list[str]) -> bool:
        """Returns whether the import names a directory of sources that has no `__init__.py`."""
        prefixes = tuple(posixpath.join(root, *statement.module.split("."), "") for root in roots)
        return any(file.startswith(prefixes) for file in self.sources)

    def _parse(self, file: str, content: bytes) -> ast.Module:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            try:
                source = importlib.util.decode_source(content)
            except (SyntaxError, ValueError):
                raise BuildError(f"{file} is not valid UTF-8") from None

            try:
                tree = ast.parse(source)
            except (SyntaxError, ValueError) as error:
                if not self._confirm_syntax_error(source):
                    return parse_leniently(source)
                line = getattr(error, "lineno", None) or 1
                is_python_2 = error.args[0].startswith("Missing parentheses in call to")
                cause = "this is Python 2 code, and apps run on Python 3" if is_python_2 else "syntax error"
                raise BuildError(f"{file}:{line}: {cause}: {error.args[0]}") from None
        return tree
