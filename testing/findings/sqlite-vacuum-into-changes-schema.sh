#!/usr/bin/env bash
# SQLite 3.55.0: SQL can tell the copy that `VACUUM INTO` makes from its original. The rows of
# `sqlite_schema` come in another order, and `sqlite_sequence` is gone if no table uses it any more.
#
# So a statement that works on one replica can fail on another that was started from such a copy.
# Output seen:
#
#   original: sqlite_sequence,v,a,i,b; DELETE FROM sqlite_sequence: ok
#   copy: a,b,i,v; DELETE FROM sqlite_sequence: no such table: sqlite_sequence
#
# Needs Python with pip, for the build of SQLite in apsw. It exits with 1 if the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --target "$dir" apsw==3.55.0.0 >&2
PYTHONPATH=$dir python3 - "$dir/copy.db" <<'END'
import apsw, sys

original = apsw.Connection(":memory:")
original.execute("""CREATE TABLE gone (id INTEGER PRIMARY KEY AUTOINCREMENT); CREATE VIEW v AS SELECT 1;
    CREATE TABLE a (x); CREATE INDEX i ON a (x); CREATE TABLE b (x); DROP TABLE gone""")
original.execute("VACUUM INTO ?", (sys.argv[1],))

def describe(label, db):
    names = db.execute("SELECT group_concat(name) FROM sqlite_schema").get
    try:
        db.execute("DELETE FROM sqlite_sequence")
        result = "ok"
    except apsw.SQLError as error:
        result = str(error)
    print(f"{label}: {names}; DELETE FROM sqlite_sequence: {result}")
    return names, result == "ok"

seen = describe("original", original), describe("copy", apsw.Connection(sys.argv[1]))
raise SystemExit(seen != (("sqlite_sequence,v,a,i,b", True), ("a,b,i,v", False)))
END
