"""Applies `TZ` to `time` and `datetime`. WASI's C library has only UTC, and no `tzset`."""

import functools
import gc
import logging
import math
import os
import sys
import time
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

_zone: tzinfo = UTC
# The original functions, whose local time is UTC. Bytecode may also cache borrowed references to them.
_utc_time = dict(vars(time))
_utc_datetime = dict(vars(datetime))


def install() -> None:
    vars(time).update(tzset=tzset)


def tzset() -> None:
    """Like the C library's, it falls back to UTC. An app that never leaves UTC keeps the original functions."""
    global _zone
    name = os.environ.get("TZ", "").removeprefix(":") or "UTC"
    try:
        _zone = UTC if name == "UTC" else ZoneInfo(name)
    except (LookupError, OSError, ValueError):
        print(f"failed to set the time zone {name!r}: TZ must be a name such as Europe/Berlin", file=sys.stderr)
        _zone = UTC
    if _zone is not UTC:
        _replace_functions()

    seasons = (datetime(date.today().year, month, 1, tzinfo=_zone) for month in (1, 7))
    standard, summer = sorted(seasons, key=_offset_seconds)
    vars(time).update(
        timezone=-_offset_seconds(standard),
        altzone=-_offset_seconds(summer),
        daylight=int(standard.utcoffset() != summer.utcoffset()),
        tzname=(standard.tzname(), summer.tzname()),
    )


@functools.cache
def _replace_functions() -> None:
    # Like built-in functions, these must not bind as methods.
    functions: dict[str, Callable[..., object]] = {
        "asctime": _asctime,
        "ctime": _ctime,
        "localtime": _localtime,
        "mktime": _mktime,
        "strftime": _strftime,
    }
    vars(time).update({name: staticmethod(function) for name, function in functions.items()})
    logging.Formatter.converter = time.localtime

    # The types are immutable, and subclasses in their place would not be the types that C code creates and checks.
    [date_members] = gc.get_referents(vars(date))
    [datetime_members] = gc.get_referents(vars(datetime))
    date_members.update(today=classmethod(_today), fromtimestamp=classmethod(_date_from_timestamp))
    datetime_members.update(now=classmethod(_now), fromtimestamp=classmethod(_from_timestamp))
    datetime_members.update(timestamp=_timestamp, astimezone=_astimezone)
    sys._clear_internal_caches()


def _offset_seconds(moment: datetime) -> int:
    return int((moment.utcoffset() or timedelta()).total_seconds())


def _localtime(seconds: float | None = None, /) -> time.struct_time:
    moment = datetime.fromtimestamp(math.floor(time.time() if seconds is None else seconds), _zone)
    return time.struct_time(
        (*moment.timetuple()[:8], int(bool(moment.dst())), moment.tzname(), _offset_seconds(moment))
    )


def _mktime(fields: tuple[int, ...], /) -> float:
    wall_seconds: float = _utc_time["mktime"]((*fields[:8], 0))
    moment = datetime.fromtimestamp(wall_seconds, UTC).replace(tzinfo=_zone)
    offset = _offset_seconds(moment)
    is_dst = fields[8]
    if is_dst >= 0 and bool(is_dst) != bool(moment.dst()):
        offset += (time.timezone - time.altzone) * (1 if is_dst else -1)
    return wall_seconds - offset


def _strftime(template: str, fields: tuple[int, ...] | None = None, /) -> Any:
    return _utc_time["strftime"](template, _localtime() if fields is None else fields)


def _asctime(fields: tuple[int, ...] | None = None, /) -> Any:
    return _utc_time["asctime"](_localtime() if fields is None else fields)


def _ctime(seconds: float | None = None, /) -> Any:
    return _asctime(_localtime(seconds))


def _today(cls: type[date]) -> date:
    return cls.fromtimestamp(time.time())


def _date_from_timestamp(cls: type[date], timestamp: float, /) -> date:
    return cls(*_localtime(timestamp)[:3])


def _now(cls: type[datetime], tz: tzinfo | None = None) -> Any:
    moment = _utc_datetime["now"](cls, _zone if tz is None else tz)
    return moment.replace(tzinfo=None) if tz is None else moment


def _from_timestamp(cls: type[datetime], timestamp: float, tz: tzinfo | None = None) -> Any:
    moment = _utc_datetime["fromtimestamp"](cls, timestamp, _zone if tz is None else tz)
    return moment.replace(tzinfo=None) if tz is None else moment


def _timestamp(self: datetime) -> Any:
    return _utc_datetime["timestamp"](self.replace(tzinfo=_zone) if self.tzinfo is None else self)


def _astimezone(self: datetime, tz: tzinfo | None = None) -> Any:
    convert = _utc_datetime["astimezone"]
    moment = convert(self.replace(tzinfo=_zone), UTC) if self.utcoffset() is None else self
    if tz is None:
        local = convert(convert(moment, UTC), _zone)
        tz = timezone(local.utcoffset(), local.tzname())
    return convert(moment, tz)
