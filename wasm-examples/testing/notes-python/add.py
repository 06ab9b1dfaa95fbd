"""The task that stores a note."""

import sys

from app import InvalidNoteError, insert

try:
    insert({"text": sys.argv[1]})
except InvalidNoteError:
    sys.exit(3)
