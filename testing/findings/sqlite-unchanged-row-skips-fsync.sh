#!/usr/bin/env bash
# SQLite 3.55.0: in WAL mode with `synchronous = FULL`, a transaction that stores the value which a
# row has already makes no fsync, although it reports a changed row. Earlier commits that were made
# with `synchronous = NORMAL` therefore stay in the page cache.
#
# So "write my position again, durably" is no way to flush a database. Output seen:
#
#   the same value: 1 row changed, 0 syncs
#   another value: 1 row changed, 1 syncs
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
PYTHONPATH=$dir python3 - "$dir/test.db" <<'END'
import apsw, sys

syncs = 0

class File(apsw.VFSFile):
    def xSync(self, flags):
        global syncs
        syncs += 1
        super().xSync(flags)

class Counting(apsw.VFS):
    def xOpen(self, name, flags):
        return File("", name, flags)

vfs = Counting("counting", "")
db = apsw.Connection(sys.argv[1], vfs="counting")
db.execute("PRAGMA journal_mode = WAL").get
db.execute("CREATE TABLE t AS SELECT 0 AS position")

def store_durably(label, position):
    global syncs
    db.execute("PRAGMA synchronous = NORMAL; UPDATE t SET position = 7; PRAGMA synchronous = FULL")
    syncs = 0
    db.execute("UPDATE t SET position = ?", (position,))
    print(f"{label}: {db.changes()} row changed, {syncs} syncs")
    return syncs

same = store_durably("the same value", 7)
other = store_durably("another value", 8)
raise SystemExit(same != 0 or other == 0)
END
