"""Converts a timestamp from UTC to a time zone in SQL.

The zone's transitions become tables in string literals, with an entry for each year. A subquery would be shorter, but
cannot contain the outer query's aggregates, or be part of an index.
"""

import functools
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import _zoneinfo  # type: ignore[attr-defined]

# Later years have the transitions of this one.
_LAST_YEAR = 2100
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# The position of the month in `YYYY-MM-DD HH:MM:SS`, and a value that sorts after the rest of any timestamp.
_MONTH = 6
_NEVER = "99-99 99:99:99"


def offset_seconds(timestamp: str, name: str) -> str:
    """Returns an expression for the zone's offset at `timestamp`. Raises `LookupError` for an unknown zone."""
    first_year, rows = _years(name)
    if len(rows) == 1:
        return f"'{rows[0][0]}'"

    index = f"min(max(substr({timestamp}, 1, 4) - {first_year}, 0), {len(rows) - 1})"
    *columns, last = (
        f"substr('{''.join(column)}', {index} * {len(column[0])} + 1, {len(column[0])})"
        for column in zip(*rows, strict=True)
    )
    cases = zip(columns[::2], columns[1::2], strict=True)
    branches = " ".join(f"WHEN substr({timestamp}, {_MONTH}) < {end} THEN {offset}" for offset, end in cases)
    return f"CASE {branches} ELSE {last} END"


@functools.cache
def _years(name: str) -> tuple[int, list[list[str]]]:
    """Returns the first year, and a row for each: its first offset, then the time and offset of each transition."""
    # Only the Python implementation exposes the transitions.
    zone = _zoneinfo.ZoneInfo(name)
    transitions: dict[int, list[datetime]] = {}
    for seconds in _transitions(zone):
        moment = _EPOCH + timedelta(seconds=seconds)
        transitions.setdefault(moment.year, []).append(moment)

    def offset(moment: datetime) -> str:
        return f"{(moment.astimezone(zone).utcoffset() or timedelta()).total_seconds():+06.0f}"

    # The first and the last row also apply to the years beyond them.
    first_year = min(transitions, default=_LAST_YEAR + 1) - 1
    last_year = min(max(transitions, default=first_year) + 1, _LAST_YEAR)
    width = 1 + 2 * max(map(len, transitions.values()), default=0)
    rows = []
    for year in range(first_year, last_year + 1):
        row = [offset(datetime(year, 1, 1, tzinfo=UTC))]
        for moment in transitions.get(year, ()):
            row += [f"{moment:%m-%d %H:%M:%S}", offset(moment)]
        rows.append(row + [_NEVER, row[-1]] * ((width - len(row)) // 2))
    return first_year, rows


def _transitions(zone: Any) -> list[int]:
    """Returns Unix times. After the listed transitions, a zone with daylight saving time has a rule."""
    listed: list[int] = list(zone._trans_utc)
    rule = zone._tz_after
    if not listed or not hasattr(rule, "transitions"):
        return listed

    computed = []
    for year in range((_EPOCH + timedelta(seconds=listed[-1])).year, _LAST_YEAR + 1):
        start, end = rule.transitions(year)
        computed += [start - rule.std.utcoff.total_seconds(), end - rule.dst.utcoff.total_seconds()]
    return listed + sorted(int(seconds) for seconds in computed if seconds > listed[-1])
