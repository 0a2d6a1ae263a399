#!/usr/bin/env bash
# SQLite 3.55.0: `integrity_check` gives two different verdicts on the same file.
#
# A row violates a CHECK constraint. A read-write connection reports that, but a read-only connection,
# which is the natural choice for verifying a backup, says "ok". Output seen:
#
#   read-write: CHECK constraint failed in t
#   read-only: ok
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if that behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
output=$(PYTHONPATH="$dir" python3 - "$dir/db.sqlite" <<'END'
import apsw
import sys

db = apsw.Connection(sys.argv[1])
db.execute("CREATE TABLE t (n CHECK (n > 0)); PRAGMA ignore_check_constraints = ON")
db.execute("INSERT INTO t VALUES (0)")
db.close()
for name, flags in [("read-write", apsw.SQLITE_OPEN_READWRITE), ("read-only", apsw.SQLITE_OPEN_READONLY)]:
    db = apsw.Connection(sys.argv[1], flags)
    print(f"{name}: {db.execute('PRAGMA integrity_check').get}")
END
)
echo "$output"
[[ $output == "read-write: CHECK constraint failed in t
read-only: ok" ]]
