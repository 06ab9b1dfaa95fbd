"""Rejects code that works only in a single process. Each instance has its own memory, and runs the start-up code."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from .entry import Entry
from .errors import BuildError
from .project import Module, Project
from .requirements import read_text
from .source import DROP_TABLE

# Start-up code with one of these names probably checks whether its rows exist.
_GUARDS = {"IntegrityError", "count", "exists", "fetchall", "fetchone", "first", "one_or_none", "scalar", "scalars"}


@dataclass(frozen=True)
class Finding:
    # The entry of `build.cache_only` that accepts it.
    name: str
    problem: str
    fix: str


def check(project: Project, entry: Entry, modules: list[Module], cache_only: Collection[str]) -> None:
    lines = (
        f'{finding.problem}; {finding.fix}, or if this is only a cache, add "{finding.name}" to `build.cache_only` in '
        "coracle.toml"
        for finding in find(project, entry, modules)
        if finding.name not in cache_only
    )
    if message := "\n".join(lines):
        raise BuildError(message, is_unsupported=True)


def find(project: Project, entry: Entry, modules: list[Module]) -> list[Finding]:
    """Returns the first finding of each name."""
    startup = with_callees({"", (entry.expression or "").partition("(")[0], "lifespan"}, modules)
    in_requests = with_callees({name for module in modules for name in module.summary.state.handlers}, modules)

    findings: dict[str, Finding] = {}
    for finding in (
        *drops(project, startup, modules),
        # Calls are matched by name, so a function that requests also call may not run at start-up.
        *_row_changes(startup - in_requests, modules),
        *_random_secrets(startup - in_requests, modules),
        *_globals(startup, in_requests, modules),
        *_timers(modules),
    ):
        findings.setdefault(finding.name, finding)
    return list(findings.values())


def with_callees(called: set[str], modules: list[Module]) -> set[str]:
    """Follows calls by their last name only."""
    found: set[str] = set()
    while called:
        found |= called
        called = {name for module in modules for caller in called for name in module.summary.calls.get(caller, ())}
        called -= found | {""}
    return found


def drops(project: Project, startup: set[str], modules: list[Module]) -> Iterator[Finding]:
    def drops_tables(text: str) -> bool:
        files = (file for file in project.files if f"/{file}".endswith("/" + text.removeprefix("./")))
        return not text.endswith(".sql") or any(DROP_TABLE.search(read_text(project.root / file)) for file in files)

    for module in modules:
        for function, line, text in module.summary.drops:
            if function in startup and drops_tables(text):
                problem = f"{module.file}:{line}: start-up code drops tables, and runs again in every new instance"
                yield Finding(function or module.file, problem, "create the tables with migrations")


def _row_changes(startup: set[str], modules: list[Module]) -> Iterator[Finding]:
    is_guarded = not startup.isdisjoint(_GUARDS)
    for module in modules:
        for function, line, verb in module.summary.row_changes:
            if function in startup and not (is_guarded and verb == "inserts"):
                problem = f"{module.file}:{line}: start-up code {verb} rows, and runs again in every new instance"
                yield Finding(function or module.file, problem, "move that to a migration")


def _globals(startup: set[str], in_requests: set[str], modules: list[Module]) -> Iterator[Finding]:
    containers = {name for module in modules for owner, name in module.summary.state.containers if owner in startup}
    for module in modules:
        for mutation in module.summary.state.mutations:
            variable = mutation.variable
            is_state = variable.owner in startup and (mutation.is_assignment or variable.name in containers)
            if is_state and mutation.function in in_requests:
                problem = f"{module.file}:{mutation.line}: handlers keep state in {variable.path}"
                yield Finding(variable.path, f"{problem}, but instances share no memory", "use the database")


def _random_secrets(startup: set[str], modules: list[Module]) -> Iterator[Finding]:
    fix = 'run `coracle secret set SECRET_KEY`, and use os.environ["SECRET_KEY"]'
    for module in modules:
        for function, line, generator in module.summary.random_secrets:
            if function in startup:
                problem = f"{module.file}:{line}: a random secret key differs in each instance, which ends sessions"
                yield Finding(generator, problem, fix)


def _timers(modules: list[Module]) -> Iterator[Finding]:
    for module in modules:
        for call in module.summary.unsupported:
            if call.name == "threading.Timer":
                problem = f"{module.file}:{call.line}: a Timer fires only if its instance gets a later request"
                yield Finding(call.name, problem, "use a cron trigger")
