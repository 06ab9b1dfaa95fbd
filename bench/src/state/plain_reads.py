"""Prints the rate of the guest's point reads in plain SQLite. Arguments: the database file and the seconds to run."""

import random
import sqlite3
import sys
import time

cursor = sqlite3.connect(sys.argv[1]).cursor()
seconds = float(sys.argv[2])
ids = cursor.execute("SELECT id FROM items").fetchall()
sample = random.Random(1).choices(ids, k=10_000)

reads = 0
started = time.monotonic()
while time.monotonic() - started < seconds:
    for row_id in sample:
        # Fetching all rows ends the transaction. The assignment fails unless there is exactly one.
        (_,) = cursor.execute("SELECT payload FROM items WHERE id = ?", row_id).fetchall()
    reads += len(sample)
print(reads / (time.monotonic() - started))
