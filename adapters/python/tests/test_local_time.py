"""Compares the adapter's local time with that of the host's C library."""

import subprocess
import sys
import unittest
from pathlib import Path

LOCAL_TIME = Path(__file__).resolve().parent.parent / "guest/coracle_adapter/stdlib/local_time.py"
# The C library stays in UTC, because only the adapter's `tzset` runs after TZ has changed.
ADAPTER = f"""
import os, runpy, sys
os.putenv = lambda *_: None
vars(sys).setdefault("_clear_internal_caches", sys._clear_type_cache)
adapter = runpy.run_path({str(LOCAL_TIME)!r})
adapter["install"]()
"""
SCRIPT = """
import logging, os, sys, time
from datetime import UTC, date, datetime

os.environ["TZ"] = sys.argv[1]
time.tzset()
print(time.timezone, time.altzone, time.daylight, time.tzname)
print(round((datetime.now() - datetime.now(UTC).replace(tzinfo=None)).total_seconds() / 60), time.strftime("%Z %z"))
print(round((datetime.today() - datetime.now()).total_seconds() / 60))

# Every half hour around the transitions of 2026 in Europe.
for seconds in (start + step * 1800.5 for start in (1774738800, 1792882800) for step in range(8)):
    local = datetime.fromtimestamp(seconds)
    fields = time.localtime(seconds)
    print(repr(local), local.timestamp(), repr(local.astimezone()), local.astimezone(UTC), date.fromtimestamp(seconds))
    print(fields, fields.tm_zone, fields.tm_gmtoff, time.mktime(fields), time.ctime(seconds))
    print(logging.Formatter().formatTime(logging.makeLogRecord({"created": seconds, "msecs": 0})))
print(datetime(2026, 3, 29, 2, 30).timestamp(), time.mktime((2026, 14, 40, 0, 0, 0, 0, 0, -1)))
"""


def run(code: str, zone: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-SB", "-c", code, zone]
    return subprocess.run(command, env={"TZ": "UTC"}, capture_output=True, check=True, text=True)


class LocalTimeTest(unittest.TestCase):
    def test_matches_the_c_library(self) -> None:
        for zone in ("UTC", "Europe/Berlin", ":Australia/Sydney", "Asia/Kolkata"):
            with self.subTest(zone):
                self.assertEqual(run(ADAPTER + SCRIPT, zone).stdout, run(SCRIPT, zone).stdout)

    def test_unknown_zone_is_reported_and_is_utc(self) -> None:
        result = run(ADAPTER + SCRIPT, "Mars/Olympus")

        self.assertIn("failed to set the time zone 'Mars/Olympus'", result.stderr)
        self.assertEqual(result.stdout, run(SCRIPT, "UTC").stdout)
