"""Runs a task's command as a shell would: the interpreter, a script, or the console script of a dependency."""

import code
import importlib.metadata
import os
import re
import runpy
import sys
import traceback
from types import ModuleType
from typing import NoReturn

_INTERPRETER = re.compile(r"python[\d.]*")
_USAGE_ERROR = 2
_NOT_FOUND = 127


def run(command: list[str]) -> int:
    """Returns the exit code, and prints any uncaught exception."""
    try:
        _dispatch(command)
    except SystemExit as error:
        if error.code is None or isinstance(error.code, int):
            return (error.code or 0) & 0xFF
        print(error.code, file=sys.stderr)
        return 1
    except BaseException as error:
        frames = error.__traceback__
        while frames and frames.tb_frame.f_globals.get("__name__") in (__name__, "runpy"):
            frames = frames.tb_next
        traceback.print_exception(error.with_traceback(frames))
        return 1
    return 0


def _dispatch(command: list[str]) -> None:
    name = command[0]
    if _INTERPRETER.fullmatch(name):
        _interpret(command[1:])
    elif name.endswith(".py"):
        _interpret(command)
    else:
        _run_console_script(command)


def _interpret(arguments: list[str]) -> None:
    match arguments:
        # Each line of output is flushed anyway.
        case ["-u", *rest]:
            _interpret(rest)
        case [] if sys.stdin.isatty():
            code.interact(f"Python {sys.version}", local=_new_main([""]), exitmsg="")
        case [] | ["-", *_]:
            exec(compile(sys.stdin.read(), "<stdin>", "exec"), _new_main(arguments or [""]))
        case ["-c", source, *rest]:
            exec(compile(source, "<string>", "exec"), _new_main(["-c", *rest]))
        case ["-m", module, *rest]:
            sys.argv[:] = ["-m", *rest]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case [option, *_] if option.startswith("-"):
            _fail(_USAGE_ERROR, f"failed to run python {option}: use a script, -m MODULE, -c CODE, or no arguments")
        case [script, *_] if not os.path.exists(script):
            _fail(_USAGE_ERROR, f"failed to run {script}: the deployed project has no such file")
        case [script, *_]:
            sys.argv[:] = arguments
            path = os.path.abspath(script)
            sys.path.insert(0, os.path.dirname(path))
            runpy.run_path(path, run_name="__main__")


def _run_console_script(command: list[str]) -> None:
    scripts = importlib.metadata.entry_points(group="console_scripts")
    if command[0] not in scripts.names:
        known = ", ".join(["python", *sorted(scripts.names)])
        _fail(_NOT_FOUND, f"failed to run {command[0]}: the app has only the commands {known}")

    _new_main(command)
    sys.exit(scripts[command[0]].load()())


def _new_main(argv: list[str]) -> dict[str, object]:
    """Returns the globals of a new `__main__` module."""
    sys.argv[:] = argv
    module = sys.modules["__main__"] = ModuleType("__main__")
    return vars(module)


def _fail(exit_code: int, message: str) -> NoReturn:
    print(message, file=sys.stderr)
    sys.exit(exit_code)
