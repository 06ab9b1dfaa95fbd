"""SQLite's equivalents of the Python functions that Django registers on each connection.

Django stores timestamps as `YYYY-MM-DD HH:MM:SS[.ffffff]`, and durations as microseconds. SQLite's functions round
to milliseconds, so they get only whole seconds.
"""

import re

from .macros import Argument, Macro
from .time_zones import offset_seconds

_NULL = Argument("NULL", [])
_SECOND = 1_000_000
_DAY = 86_400 * _SECOND
# Counting from the year 1 keeps SQLite's division, which truncates, from rounding up.
_SECONDS_BEFORE_1970 = 62_135_596_800
# A zone's name can end in an offset, as in `UTC+05:30`.
_ZONE = re.compile(r"(?P<name>.*?)(?:(?P<sign>[+-])(?P<hours>\d\d|\d(?=:))(?::(?P<minutes>\d\d))?)?")

# An ISO week belongs to the year of its Thursday.
_THURSDAY = "'-3 days', 'weekday 4'"
_FIELDS: dict[object, str] = {
    "year": "strftime('%Y', {0}) + 0",
    "iso_year": f"strftime('%Y', {{0}}, {_THURSDAY}) + 0",
    "quarter": "(strftime('%m', {0}) + 2) / 3",
    "month": "strftime('%m', {0}) + 0",
    "week": f"(strftime('%j', {{0}}, {_THURSDAY}) + 6) / 7",
    "week_day": "strftime('%w', {0}) + 1",
    "iso_week_day": "(strftime('%w', {0}) + 6) % 7 + 1",
    "day": "strftime('%d', {0}) + 0",
    "hour": "strftime('%H', {0}) + 0",
    "minute": "strftime('%M', {0}) + 0",
    "second": "strftime('%S', {0}) + 0",
}
_DATE_STARTS: dict[object, str] = {
    "year": "date({0}, 'start of year')",
    "quarter": "date({0}, 'start of month', -((strftime('%m', {0}) - 1) % 3) || ' months')",
    "month": "date({0}, 'start of month')",
    "week": "date({0}, '-6 days', 'weekday 1')",
    "day": "date({0})",
}
_TIME_STARTS: dict[object, str] = {"hour": "%H:00:00", "minute": "%H:%M:00", "second": "%H:%M:%S"}


def _whole_seconds(timestamp: Argument) -> str:
    return f"substr({timestamp}, 1, 19)"


def _whole_seconds_of_time(time: Argument) -> str:
    """Also accepts a timestamp."""
    return f"substr({time}, 1, instr({time} || '.', '.') - 1)"


def _fraction(value: Argument, start: int = 20) -> str:
    """Returns the microseconds after the dot at `start`."""
    return f"CAST(round(substr({value}, {start}) * {_SECOND}) AS INTEGER)"


def _format_fraction(microseconds: str) -> str:
    return f"replace(printf('.%06d', {microseconds}), '.000000', '')"


def _microseconds(timestamp: Argument) -> str:
    return f"((unixepoch({_whole_seconds(timestamp)}) + {_SECONDS_BEFORE_1970}) * {_SECOND} + {_fraction(timestamp)})"


def _local(timestamp: Argument, zone: Argument, database_zone: Argument) -> str:
    """Returns the local time in whole seconds."""
    name = zone.constant()
    if name is None or name == database_zone.constant():
        return _whole_seconds(timestamp)
    parts = _ZONE.fullmatch(str(name))
    if not parts or database_zone.constant() != "UTC":
        raise LookupError(name)

    utc = _whole_seconds(timestamp)
    if parts["sign"]:
        utc = f"datetime({utc}, '{parts['sign']}{int(parts['hours']) * 60 + int(parts['minutes'] or 0)} minutes')"
    return f"datetime({utc}, ({offset_seconds(utc, parts['name'] or 'UTC')}) || ' seconds')"


def _extract(kind: Argument, timestamp: Argument, zone: Argument = _NULL, database_zone: Argument = _NULL) -> str:
    return _FIELDS[kind.constant()].format(_local(timestamp, zone, database_zone))


def _date_trunc(kind: Argument, timestamp: Argument, zone: Argument, database_zone: Argument) -> str:
    return _DATE_STARTS[kind.constant()].format(_local(timestamp, zone, database_zone))


def _time_trunc(kind: Argument, time: Argument, zone: Argument, database_zone: Argument) -> str:
    local = _whole_seconds_of_time(time) if zone.constant() is None else _local(time, zone, database_zone)
    return f"strftime('{_TIME_STARTS[kind.constant()]}', {local})"


def _datetime_trunc(kind: Argument, timestamp: Argument, zone: Argument, database_zone: Argument) -> str:
    if kind.constant() in _DATE_STARTS:
        return f"{_date_trunc(kind, timestamp, zone, database_zone)} || ' 00:00:00'"
    return f"strftime('%Y-%m-%d {_TIME_STARTS[kind.constant()]}', {_local(timestamp, zone, database_zone)})"


def _cast_time(timestamp: Argument, zone: Argument, database_zone: Argument) -> str:
    return f"time({_local(timestamp, zone, database_zone)}) || {_format_fraction(_fraction(timestamp))}"


def _time_diff(left: Argument, right: Argument) -> str:
    seconds = f"unixepoch(substr({left}, 1, 8)) - unixepoch(substr({right}, 1, 8))"
    return f"({seconds}) * {_SECOND} + {_fraction(left, 9)} - {_fraction(right, 9)}"


def _duration_arithmetic(connector: Argument, left: Argument, right: Argument) -> str:
    operator = connector.constant()
    if operator in ("*", "/"):
        return f"{left} * {right}" if operator == "*" else f"{left} * 1.0 / {right}"
    if operator not in ("+", "-"):
        raise LookupError(operator)

    # Either summand can be the duration. Integers sort before text.
    timestamp = left
    duration = right
    if operator == "+" and not right.is_integer():
        timestamp = Argument(f"max({left}, {right})", [])
        duration = Argument(f"min({left}, {right})", [])

    # As in Python, a date moves by whole days, rounded down.
    days = f"({duration} - ({duration} % {_DAY} + {_DAY}) % {_DAY}) / {_DAY}"
    date = f"date({timestamp}, ({operator}({days})) || ' days')"
    total = f"({_microseconds(timestamp)} {operator} {duration})"
    seconds = f"datetime({total} / {_SECOND} - {_SECONDS_BEFORE_1970}, 'unixepoch')"
    datetime = f"{seconds} || {_format_fraction(f'{total} % {_SECOND}')}"
    return f"CASE length({_whole_seconds(timestamp)}) WHEN 10 THEN {date} WHEN 19 THEN {datetime} END"


def _repeat(text: Argument, count: Argument) -> str:
    return f"iif({count} IS NULL, NULL, replace(hex(zeroblob({count})), '00', {text}))"


def _left_pad(text: Argument, length: Argument, fill: Argument) -> str:
    return f"substr({_repeat(fill, length)}, 1, max({length} - length({text}), 0)) || substr({text}, 1, {length})"


MACROS: dict[str, Macro] = {
    "DJANGO_DATE_EXTRACT": _extract,
    "DJANGO_DATETIME_EXTRACT": _extract,
    "DJANGO_TIME_EXTRACT": lambda kind, time: _FIELDS[kind.constant()].format(_whole_seconds_of_time(time)),
    "DJANGO_DATE_TRUNC": _date_trunc,
    "DJANGO_DATETIME_TRUNC": _datetime_trunc,
    "DJANGO_TIME_TRUNC": _time_trunc,
    "DJANGO_DATETIME_CAST_DATE": lambda timestamp, zone, database: f"date({_local(timestamp, zone, database)})",
    "DJANGO_DATETIME_CAST_TIME": _cast_time,
    "DJANGO_TIME_DIFF": _time_diff,
    "DJANGO_TIMESTAMP_DIFF": lambda left, right: f"{_microseconds(left)} - {_microseconds(right)}",
    "DJANGO_FORMAT_DTDELTA": _duration_arithmetic,
    "BITXOR": lambda left, right: f"({left} | {right}) & ~({left} & {right})",
    "COT": lambda angle: f"1 / tan({angle})",
    "LPAD": _left_pad,
    "RAND": lambda: f"(random() & {2**53 - 1}) / {2**53}.0",
    "REPEAT": _repeat,
    "RPAD": lambda text, length, fill: f"substr({text} || {_repeat(fill, length)}, 1, {length})",
}
