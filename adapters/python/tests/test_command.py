"""The commands of tasks."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

GUEST = Path(__file__).resolve().parent.parent / "guest"
RUN = f"""
import sys
sys.path.append({str(GUEST)!r})
from coracle_adapter import command
sys.exit(command.run(sys.argv[1:]))
"""
FILES = {
    "tools/seed.py": "import sys, sibling; print(__name__, sys.argv[1:])",
    "tools/sibling.py": "",
    "report.py": "import sys\ndef main(): print(sys.argv); return 4\nif __name__ == '__main__': print(sys.argv[1:])",
    "report-1.dist-info/METADATA": "Name: report\nVersion: 1",
    "report-1.dist-info/entry_points.txt": "[console_scripts]\nreport = report:main",
}


def run(*command: str, stdin: str = "") -> tuple[int, str, str]:
    """Uses a process of its own, because a command replaces `__main__`."""
    with tempfile.TemporaryDirectory() as project:
        for name, content in FILES.items():
            Path(project, name).parent.mkdir(exist_ok=True)
            Path(project, name).write_text(content)
        arguments = [sys.executable, "-SB", "-c", RUN, *command]
        result = subprocess.run(arguments, cwd=project, input=stdin, capture_output=True, check=False, text=True)
    return result.returncode, result.stdout.strip(), result.stderr.strip()


class CommandTest(unittest.TestCase):
    def test_script_is_main_and_imports_its_siblings(self) -> None:
        self.assertEqual(run("python", "tools/seed.py", "-n"), (0, "__main__ ['-n']", ""))
        self.assertEqual(run("./tools/seed.py"), (0, "__main__ []", ""))

    def test_module_code_and_stdin_get_their_arguments(self) -> None:
        self.assertEqual(run("python3", "-u", "-m", "report", "a")[1], "['a']")
        self.assertEqual(run("python", "-c", "import sys; print(sys.argv)", "a")[1], "['-c', 'a']")
        self.assertEqual(run("python", stdin="print(__name__)")[1], "__main__")

    def test_console_script_returns_the_exit_code(self) -> None:
        self.assertEqual(run("report", "a"), (4, "['report', 'a']", ""))

    def test_exit_with_a_message_fails(self) -> None:
        self.assertEqual(run("python", "-c", "raise SystemExit('no')"), (1, "", "no"))

    def test_traceback_has_no_frames_of_the_adapter(self) -> None:
        exit_code, _, stderr = run("python", "-c", "1 / 0")
        self.assertEqual(exit_code, 1)
        self.assertIn("ZeroDivisionError", stderr)
        self.assertNotIn("command.py", stderr)

    def test_unknown_command_lists_the_known_ones(self) -> None:
        self.assertEqual(run("sh"), (127, "", "failed to run sh: the app has only the commands python, report"))

    def test_unknown_option_and_missing_script_are_usage_errors(self) -> None:
        self.assertEqual(run("python", "-X", "dev")[0], 2)
        self.assertEqual(run("python", "missing.py")[0], 2)
